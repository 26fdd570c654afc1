//! Maps the key ranges of a backup to their destinations in a cluster.
//!
//! Keyspaces are matched by name, because clients address them by name. If the cluster lacks a
//! keyspace, the restore creates it, and reuses the original ID if that ID is free. A restore never
//! touches a keyspace that is not listed in the backup.

use std::collections::{BTreeMap, BTreeSet};

use client::{
    KeyLayout, Keyspace,
    key_mode::DEFAULT_KEYSPACE,
    keyspace::{DEFAULT_NAME, ID_MAX},
};
use types::{ApiMode, Bytes, Code, KeyMode, KeyRange};

use crate::{Error, KeyForm, Manifest, Result, Target, manifest::subtract};

const KEY_MODES: [KeyMode; 2] = [KeyMode::Txn, KeyMode::Raw];

/// A key range of a backup, with the rewrite rule for its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) key_mode: KeyMode,
    pub(crate) source: KeyRange,
    pub(crate) target: Target,
}

/// A range of a backup that has no destination. The restore fails if the range holds a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Blocked {
    pub(crate) key_mode: KeyMode,
    pub(crate) source: KeyRange,
    /// The explanation that follows "cannot restore KEY: " in the error message.
    pub(crate) reason: String,
}

/// A restore plan. For a v2 cluster, destination keys include their keyspace prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Routes {
    pub(crate) routes: Vec<Route>,
    pub(crate) blocked: Vec<Blocked>,
    /// The keyspaces to create.
    pub(crate) create: Vec<Keyspace>,
    /// The cluster's keyspaces that a full restore skips because they are not in the backup.
    pub(crate) skipped: Vec<String>,
}

/// Plans a restore. `cluster` lists the cluster's keyspaces, and is `None` unless the cluster's API
/// mode is v2.
///
/// A `target` with a prefix selects keys within one keyspace. That keyspace is `keyspace` if given,
/// or `DEFAULT` if not.
pub(crate) fn plan(
    manifest: &Manifest,
    target: &Target,
    keyspace: Option<&str>,
    cluster: Option<&[Keyspace]>,
) -> Result<Routes> {
    let is_full_restore =
        manifest.header.keys == KeyForm::Full && keyspace.is_none() && *target == Target::all();
    if is_full_restore && let Some(cluster) = cluster {
        return whole_cluster(manifest, cluster);
    }

    let mut plan = one_keyspace(manifest, target, keyspace.unwrap_or(DEFAULT_NAME), cluster)?;
    if is_full_restore {
        let reason =
            "the key is outside the keyspace DEFAULT, and the cluster's API mode is not v2";
        for route in &plan.routes {
            let key_mode = route.key_mode;
            for source in subtract(&manifest.header.ranges(key_mode), [&route.source]) {
                plan.blocked.push(Blocked { key_mode, source, reason: reason.to_owned() });
            }
        }
    }
    Ok(plan)
}

fn one_keyspace(
    manifest: &Manifest,
    target: &Target,
    name: &str,
    cluster: Option<&[Keyspace]>,
) -> Result<Routes> {
    let source = manifest.keyspaces.iter().find(|keyspace| keyspace.name == name);
    // Keys from a v1 cluster belong to no keyspace, so they may move into any keyspace that exists.
    let is_migration = manifest.header.api != ApiMode::V2 && cluster.is_some();
    if source.is_none() && name != DEFAULT_NAME && !is_migration {
        let backup = manifest.header.name();
        return Err(Error::NotFound(format!("backup {backup} does not contain keyspace {name}")));
    }

    let mut plan = Routes::default();
    let destination = match (cluster, source) {
        (None, _) => None,
        (Some(cluster), Some(source)) => {
            Some(KeyspaceIds::new(manifest, cluster).resolve(source, &mut plan)?)
        }
        (Some(cluster), None) => {
            let found = cluster.iter().find(|keyspace| keyspace.name == name);
            let message = format!("keyspace {name} does not exist");
            Some(found.ok_or(client::Error::refused(Code::InvalidRequest, message))?.id)
        }
    };

    let source = (manifest.header.keys == KeyForm::Full)
        .then(|| source.map_or(DEFAULT_KEYSPACE, |source| source.id));
    plan.routes.extend(KEY_MODES.map(|key_mode| route(key_mode, target, source, destination)));
    Ok(plan)
}

fn whole_cluster(manifest: &Manifest, cluster: &[Keyspace]) -> Result<Routes> {
    let mut plan = Routes::default();
    let mut ids = KeyspaceIds::new(manifest, cluster);

    // The keyspace IDs that are remapped or skipped. Keys under all other IDs keep their prefix.
    let mut exceptions = BTreeSet::new();
    let mut destinations: BTreeMap<u32, &str> = BTreeMap::new();
    destinations.extend(cluster.iter().map(|keyspace| (keyspace.id, keyspace.name.as_str())));
    for source in &manifest.keyspaces {
        let id = ids.resolve(source, &mut plan)?;
        destinations.insert(id, &source.name);
        if id != source.id {
            exceptions.extend([source.id, id]);
            let moved = |key_mode| route(key_mode, &Target::all(), Some(source.id), Some(id));
            plan.routes.extend(KEY_MODES.map(moved));
        }
    }

    // Skip the cluster's keyspaces that are not in the backup.
    let mut names: BTreeSet<&str> = BTreeSet::new();
    names.extend(manifest.keyspaces.iter().map(|listed| &*listed.name));
    for keyspace in cluster.iter().filter(|keyspace| !names.contains(&*keyspace.name)) {
        exceptions.insert(keyspace.id);
        plan.skipped.push(keyspace.name.clone());
    }

    let mut registered: BTreeSet<u32> = BTreeSet::new();
    registered.extend(manifest.keyspaces.iter().map(|listed| listed.id));
    for key_mode in KEY_MODES {
        let range = |id: &u32| KeyLayout::in_keyspace(key_mode, *id).request_range(KeyRange::all());
        let excepted: Vec<KeyRange> = exceptions.iter().map(range).collect();
        for source in subtract(&manifest.header.ranges(key_mode), &excepted) {
            plan.routes.push(Route { key_mode, source, target: Target::all() });
        }

        plan.blocked.extend(exceptions.difference(&registered).map(|id| Blocked {
            key_mode,
            source: range(id),
            reason: format!(
                "the backup does not list a keyspace with ID {id}, and the cluster uses that ID \
                 for keyspace {}",
                destinations[id]
            ),
        }));
    }

    Ok(plan)
}

/// Builds the route for `target` from one keyspace ID to another. `None` means that keys have no
/// keyspace prefix.
fn route(key_mode: KeyMode, target: &Target, from: Option<u32>, to: Option<u32>) -> Route {
    let prefixed = |keyspace: Option<u32>, key: &Bytes| match keyspace {
        Some(id) => KeyLayout::in_keyspace(key_mode, id).request_key(key.clone()),
        None => key.clone(),
    };
    let target = Target { from: prefixed(from, &target.from), to: prefixed(to, &target.to) };
    Route { key_mode, source: target.source(), target }
}

/// Finds or assigns the destination cluster's ID for each keyspace of a backup.
struct KeyspaceIds<'a> {
    by_name: BTreeMap<&'a str, u32>,
    in_cluster: BTreeSet<u32>,
    /// The IDs in use in the backup or the cluster, plus those assigned so far.
    used: BTreeSet<u32>,
}

impl<'a> KeyspaceIds<'a> {
    fn new(manifest: &Manifest, cluster: &'a [Keyspace]) -> KeyspaceIds<'a> {
        KeyspaceIds {
            by_name: cluster.iter().map(|keyspace| (&*keyspace.name, keyspace.id)).collect(),
            in_cluster: cluster.iter().map(|keyspace| keyspace.id).collect(),
            used: cluster.iter().chain(&manifest.keyspaces).map(|keyspace| keyspace.id).collect(),
        }
    }

    /// Returns the ID of the keyspace `source` in the cluster. Adds the keyspace to the plan if the
    /// cluster lacks it.
    fn resolve(&mut self, source: &Keyspace, plan: &mut Routes) -> Result<u32> {
        if let Some(&id) = self.by_name.get(&*source.name) {
            return Ok(id);
        }
        let mut created = source.clone();
        if self.in_cluster.contains(&source.id) {
            let message = format!("cannot create keyspace {}: no id is free", source.name);
            let free = (1..=ID_MAX).find(|id| !self.used.contains(id));
            created.id = free.ok_or(Error::NoDestination(message))?;
            self.used.insert(created.id);
        }
        let id = created.id;
        plan.create.push(created);
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use types::{ClusterId, TimeStamp};

    use super::*;
    use crate::Header;

    fn keyspaces(named: &[(u32, &str)]) -> Vec<Keyspace> {
        let all = [(0, DEFAULT_NAME)].iter().chain(named);
        all.map(|&(id, name)| Keyspace::new(id, name)).collect()
    }

    fn backup(api: ApiMode, named: &[(u32, &str)]) -> Manifest {
        let manifest = Manifest::new(Header::new(ClusterId(1), api, TimeStamp(1)));
        let keyspaces = if api == ApiMode::V2 { keyspaces(named) } else { Vec::new() };
        Manifest { keyspaces, ..manifest }
    }

    /// Returns the destination of a transactional key, `Ok(None)` if the key is not selected, or
    /// `Err` if it is blocked.
    fn destination(plan: &Routes, key: &'static [u8]) -> Result<Option<Bytes>, ()> {
        let contains_key =
            |key_mode, source: &KeyRange| key_mode == KeyMode::Txn && source.contains(key);
        if plan.blocked.iter().any(|blocked| contains_key(blocked.key_mode, &blocked.source)) {
            return Err(());
        }
        let mut routes =
            plan.routes.iter().filter(|route| contains_key(route.key_mode, &route.source));
        let found = routes.next().and_then(|route| route.target.key(&Bytes::from_static(key)));
        assert_eq!(routes.next(), None, "routes overlap");
        Ok(found)
    }

    fn to(key: &'static [u8]) -> Result<Option<Bytes>, ()> {
        Ok(Some(Bytes::from_static(key)))
    }

    #[test]
    fn empty_cluster_gets_keys_and_keyspaces_unchanged() {
        let manifest = backup(ApiMode::V2, &[(1, "a"), (7, "b")]);
        let plan = plan(&manifest, &Target::all(), None, Some(&keyspaces(&[]))).unwrap();
        assert_eq!(plan.create, manifest.keyspaces[1..]);
        for key in [&b"m"[..], b"t1", b"x\0\0\0k", b"x\0\0\x07k", b"x\xff\xff\xffunregistered"] {
            assert_eq!(destination(&plan, key), to(key));
        }
    }

    #[test]
    fn keyspaces_match_by_name_and_others_are_skipped() {
        let manifest = backup(ApiMode::V2, &[(1, "a"), (2, "b")]);
        let cluster = keyspaces(&[(1, "b"), (3, "foreign")]);
        let plan = plan(&manifest, &Target::all(), None, Some(&cluster)).unwrap();
        assert_eq!(plan.create, [Keyspace::new(4, "a")]);
        assert_eq!(plan.skipped, ["foreign"]);
        assert_eq!(destination(&plan, b"x\0\0\x01k"), to(b"x\0\0\x04k"));
        assert_eq!(destination(&plan, b"x\0\0\x02k"), to(b"x\0\0\x01k"));
        assert_eq!(destination(&plan, b"x\0\0\x03k"), Err(()));
        assert_eq!(destination(&plan, b"x\0\0\x04k"), Err(()));
        assert_eq!(destination(&plan, b"x\0\0\x05k"), to(b"x\0\0\x05k"));
    }

    #[test]
    fn v1_cluster_restores_one_keyspace_and_blocks_others() {
        let manifest = backup(ApiMode::V2, &[(1, "a")]);
        let everything = plan(&manifest, &Target::all(), None, None).unwrap();
        assert_eq!(destination(&everything, b"x\0\0\0k"), to(b"k"));
        assert_eq!(destination(&everything, b"x\0\0\x01k"), Err(()));
        assert_eq!(destination(&everything, b"t1"), Err(()));
        let selected = plan(&manifest, &Target::all(), Some("a"), None).unwrap();
        assert_eq!(destination(&selected, b"x\0\0\x01k"), to(b"k"));
        assert_eq!(destination(&selected, b"x\0\0\0k"), Ok(None));
    }

    #[test]
    fn v1_backup_restores_into_existing_keyspace() {
        let manifest = backup(ApiMode::V1, &[]);
        let cluster = keyspaces(&[(9, "a")]);
        let plan = |name| plan(&manifest, &Target::all(), name, Some(&cluster));
        assert_eq!(destination(&plan(None).unwrap(), b"k"), to(b"x\0\0\0k"));
        assert_eq!(destination(&plan(Some("a")).unwrap(), b"k"), to(b"x\0\0\x09k"));
        assert!(plan(Some("typo")).is_err());
    }

    #[test]
    fn partial_backup_restores_only_into_default_keyspace() {
        let header = Header { keys: KeyForm::User, ..backup(ApiMode::V2, &[]).header };
        let manifest = Manifest::new(header);
        let cluster = keyspaces(&[(1, "a")]);
        let plan = |name| plan(&manifest, &Target::all(), name, Some(&cluster));
        assert_eq!(destination(&plan(None).unwrap(), b"k"), to(b"x\0\0\0k"));
        assert!(matches!(plan(Some("a")), Err(Error::NotFound(_))));
    }
}
