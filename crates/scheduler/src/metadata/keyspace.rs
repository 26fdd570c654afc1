//! Keyspaces: named partitions of the key range in API mode v2.
//!
//! A client looks up a keyspace by name and prefixes all its keys with the keyspace ID. Keyspace 0,
//! DEFAULT, always exists and is not persisted. Other keyspaces are never deleted. The keys of a
//! deleted keyspace could still exist, and would show up in any new keyspace that reused the ID.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

use types::{
    FeatureLevel, KeyspaceState,
    limits::{KEYSPACE_CONFIG_BYTES_MAX, KEYSPACES_MAX},
};

use crate::{Error, KeyspaceGc, Now, Record, Response, Result, Scheduler};

/// The name of keyspace 0.
const DEFAULT: &str = "DEFAULT";

/// The highest keyspace ID. The ID takes three bytes in a key.
const ID_MAX: u32 = (1 << 24) - 1;

/// The maximum length of a keyspace name in bytes. Newer versions of PD allow 20, but PD 8.5 has no
/// limit, and its keyspaces must keep their names in a copy. A name may be as large as a config.
const NAME_BYTES_MAX: usize = KEYSPACE_CONFIG_BYTES_MAX;

/// Config keys that PD manages internally. They are dropped from create requests.
const IGNORED_CONFIG_KEYS: [&str; 3] =
    ["tso_keyspace_group_id", "meta_service_group_id", "meta_service_group_addrs"];

/// The config entry that gives a keyspace its own safe points (see `gc/keyspace.rs`).
const KEYSPACE_LEVEL_GC: (&str, &str) = ("gc_management_type", "keyspace_level");

/// The config entry with which clients select PD's deprecated RPCs for keyspace-level GC.
const OLD_KEYSPACE_LEVEL_GC: (&str, &str) = ("safe_point_version", "v2");

/// The metadata of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keyspace {
    /// The keyspace ID, which follows the one-byte mode prefix in every key.
    pub id: u32,
    /// The unique name of the keyspace.
    pub name: String,
    /// The lifecycle state, which determines whether clients may use the keyspace.
    pub state: KeyspaceState,
    /// The creation time in Unix seconds.
    pub created_at: u64,
    /// The time of the last state change in Unix seconds.
    pub state_changed_at: u64,
    /// Client-defined configuration. The scheduler interprets only `gc_management_type`.
    pub config: BTreeMap<String, String>,
}

/// All keyspaces, indexed by ID and by name.
#[derive(Debug)]
pub(crate) struct Keyspaces {
    by_id: BTreeMap<u32, Arc<Keyspace>>,
    id_by_name: BTreeMap<String, u32>,
}

impl Default for Keyspaces {
    fn default() -> Keyspaces {
        let default = Keyspace { name: DEFAULT.to_owned(), ..Keyspace::default() };
        Keyspaces {
            by_id: BTreeMap::from([(0, Arc::new(default))]),
            id_by_name: BTreeMap::from([(DEFAULT.to_owned(), 0)]),
        }
    }
}

impl Keyspaces {
    /// Returns the keyspaces to include in a snapshot, i.e. all except DEFAULT.
    pub(crate) fn persisted(&self) -> impl Iterator<Item = &Keyspace> {
        self.by_id.range(1..).map(|(_, keyspace)| &**keyspace)
    }

    /// Inserts a new keyspace or updates an existing one.
    pub(crate) fn put(&mut self, keyspace: &Keyspace) -> Result<(), &'static str> {
        match self.id_by_name.entry(keyspace.name.clone()) {
            Entry::Occupied(known) if *known.get() != keyspace.id || keyspace.id == 0 => {
                return Err("duplicate keyspace name");
            }
            Entry::Vacant(_) if self.by_id.contains_key(&keyspace.id) => {
                return Err("existing keyspace was renamed");
            }
            entry => entry.or_insert(keyspace.id),
        };
        self.by_id.insert(keyspace.id, Arc::new(keyspace.clone()));
        Ok(())
    }

    /// Returns the ID for a new keyspace. This is the highest ID in use plus one. If `ID_MAX` is
    /// already taken, it is the lowest free ID. The IDs in `with_gc` are in use too.
    fn next_id(&self, with_gc: &BTreeMap<u32, KeyspaceGc>) -> Option<u32> {
        let last =
            self.by_id.keys().next_back().max(with_gc.keys().next_back()).map_or(0, |id| *id);
        if last < ID_MAX {
            return Some(last + 1);
        }
        (1..ID_MAX).find(|id| !self.by_id.contains_key(id) && !with_gc.contains_key(id))
    }
}

impl Scheduler {
    /// Creates a keyspace with the given ID, or with the next available ID.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `KeyspaceExists` if the name or ID is taken, and
    /// `Exhausted` if the keyspace limit is reached. Returns `Invalid` if the name, ID or config is
    /// invalid, or the cluster's feature level is too low.
    pub fn create_keyspace(
        &mut self,
        now: Now,
        name: &str,
        id: Option<u32>,
        mut config: BTreeMap<String, String>,
    ) -> Result<Response<Arc<Keyspace>>> {
        self.cluster.check_bootstrapped()?;
        check_name(name)?;
        if let Some(id) = id.filter(|id| !(1..=ID_MAX).contains(id)) {
            // The error starts with the same words as PD's.
            return Err(Error::invalid(format!(
                "illegal keyspace id {id}, it should be from 1 to {ID_MAX}"
            )));
        }

        let level = self.level();
        if level < FeatureLevel::KEYSPACES {
            return Err(Error::invalid(format!(
                "cannot create keyspace {name}: feature level {} is required but the cluster is \
                 at level {level}; upgrade all nodes, then run `tinykv level raise`",
                FeatureLevel::KEYSPACES,
            )));
        }

        config.retain(|name, _| !IGNORED_CONFIG_KEYS.contains(&name.as_str()));
        check_config(&config)?;
        let known = &self.keyspaces;
        if known.id_by_name.contains_key(name) || id.is_some_and(|id| known.by_id.contains_key(&id))
        {
            return Err(Error::KeyspaceExists);
        }
        if known.by_id.len() >= KEYSPACES_MAX {
            return Err(Error::Exhausted { what: "keyspaces" });
        }
        let id = id.or_else(|| known.next_id(self.safe_points.keyspaces()));
        let id = id.ok_or(Error::Exhausted { what: "keyspaces" })?;

        self.start_keyspace_gc(id, has_entry(&config, KEYSPACE_LEVEL_GC))?;
        let seconds = now.wall_ms / 1000;
        self.commit(Record::KeyspacePut(Keyspace {
            id,
            name: name.to_owned(),
            state: KeyspaceState::Enabled,
            created_at: seconds,
            state_changed_at: seconds,
            config,
        }));
        self.keyspace_by_id(id)
    }

    /// Adds a keyspace from the cluster's backup to a rebuilt scheduler.
    ///
    /// # Errors
    /// Returns the same errors as [`create_keyspace`](Scheduler::create_keyspace). The caller must
    /// then discard the scheduler.
    pub fn restore_keyspace(&mut self, now: Now, keyspace: Keyspace) -> Result<()> {
        let Keyspace { id, name, state, config, .. } = keyspace;
        self.restore_level(now, FeatureLevel::KEYSPACES);
        if has_entry(&config, KEYSPACE_LEVEL_GC) {
            // A new keyspace would inherit the cluster's safe point, and GC would remove versions
            // that this keyspace still needs. The stores report its real safe point.
            self.restore_level(now, FeatureLevel::SCHEDULER_METADATA);
            self.commit(Record::KeyspaceGc { id, state: KeyspaceGc::default() });
        }

        let created = self.create_keyspace(now, &name, Some(id), config)?.value;
        self.commit(Record::KeyspacePut(Keyspace { state, ..(*created).clone() }));
        Ok(())
    }

    /// Returns the keyspace with the given name.
    ///
    /// # Errors
    /// Returns `KeyspaceNotFound` if it does not exist.
    pub fn keyspace(&self, name: &str) -> Result<Response<Arc<Keyspace>>> {
        self.keyspace_by_id(*self.keyspaces.id_by_name.get(name).ok_or(Error::KeyspaceNotFound)?)
    }

    /// Returns the keyspace with the given ID.
    ///
    /// # Errors
    /// Returns `KeyspaceNotFound` if it does not exist.
    pub fn keyspace_by_id(&self, id: u32) -> Result<Response<Arc<Keyspace>>> {
        let found = self.keyspaces.by_id.get(&id).ok_or(Error::KeyspaceNotFound)?;
        Ok(self.cluster_response(Arc::clone(found)))
    }

    /// Returns up to `limit` keyspaces in ID order, starting at ID `from`. A limit of 0 means no
    /// limit.
    pub fn all_keyspaces(&self, from: u32, limit: usize) -> Response<Vec<Arc<Keyspace>>> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let found = self.keyspaces.by_id.range(from..).take(limit);
        self.cluster_response(found.map(|(_, keyspace)| Arc::clone(keyspace)).collect())
    }

    /// Sets entries of a keyspace's config, and removes the entries whose value is `None`.
    ///
    /// # Errors
    /// Returns `KeyspaceNotFound` if the keyspace does not exist. Returns `Invalid` if the keyspace
    /// is DEFAULT or archived, or if the new config is invalid or selects another kind of GC.
    pub fn update_keyspace_config(
        &mut self,
        name: &str,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<Response<Arc<Keyspace>>> {
        let known = self.keyspace(name)?.value;
        let rejected = |reason| {
            Error::invalid(format!("cannot change the config of keyspace {name}: {reason}"))
        };
        if known.id == 0 {
            return Err(rejected("the keyspace is built in"));
        }
        if known.state >= KeyspaceState::Archived {
            return Err(rejected("the keyspace is archived"));
        }

        let mut config = known.config.clone();
        for (key, value) in changes {
            match value {
                Some(value) => config.insert(key, value),
                None => config.remove(&key),
            };
        }
        config.retain(|key, _| !IGNORED_CONFIG_KEYS.contains(&key.as_str()));
        if has_entry(&config, KEYSPACE_LEVEL_GC) != has_entry(&known.config, KEYSPACE_LEVEL_GC) {
            return Err(rejected("gc_management_type is fixed at creation"));
        }
        check_config(&config)?;

        self.commit(Record::KeyspacePut(Keyspace { config, ..(*known).clone() }));
        self.keyspace(name)
    }

    /// Changes the lifecycle state of a keyspace.
    ///
    /// # Errors
    /// Returns `KeyspaceNotFound` if the keyspace does not exist. Returns `Invalid`, with PD's
    /// error text, if the keyspace is DEFAULT or the state transition is not allowed.
    pub fn set_keyspace_state(
        &mut self,
        now: Now,
        id: u32,
        state: KeyspaceState,
    ) -> Result<Response<Arc<Keyspace>>> {
        let known = self.keyspace_by_id(id)?;
        if known.value.state == state {
            return Ok(known);
        }
        if id == 0 {
            return Err(Error::invalid("cannot modify default keyspace's state"));
        }
        if !known.value.state.may_become(state) {
            let old = known.value.state.name();
            let new = state.name();
            return Err(Error::invalid(format!(
                "cannot change keyspace state from {old} to {new}"
            )));
        }

        let state_changed_at = now.wall_ms / 1000;
        let changed = Keyspace { state, state_changed_at, ..(*known.value).clone() };
        self.commit(Record::KeyspacePut(changed));
        self.keyspace_by_id(id)
    }
}

/// Validates a keyspace name. The error starts with the same words as PD's.
fn check_name(name: &str) -> Result<()> {
    let has_valid_chars =
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let reason = match name {
        DEFAULT => "is reserved".to_owned(),
        _ if has_valid_chars && (1..=NAME_BYTES_MAX).contains(&name.len()) => return Ok(()),
        _ => format!("should consist of 1 to {NAME_BYTES_MAX} letters, digits, - or _"),
    };
    let truncated_name: String = name.chars().take(NAME_BYTES_MAX + 1).collect();
    Err(Error::invalid(format!("illegal keyspace name {truncated_name:?}, it {reason}")))
}

fn has_entry(config: &BTreeMap<String, String>, (name, value): (&str, &str)) -> bool {
    config.get(name).is_some_and(|actual| actual == value)
}

fn check_config(config: &BTreeMap<String, String>) -> Result<()> {
    if has_entry(config, OLD_KEYSPACE_LEVEL_GC) && !has_entry(config, KEYSPACE_LEVEL_GC) {
        return Err(Error::invalid(
            "safe_point_version = v2 is not supported: for keyspace-level GC, set \
             gc_management_type = keyspace_level in the keyspace config",
        ));
    }
    let bytes: usize = config.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > KEYSPACE_CONFIG_BYTES_MAX {
        return Err(Error::invalid(format!(
            "keyspace config is too large: {bytes} bytes, the limit is {KEYSPACE_CONFIG_BYTES_MAX}"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId};

    use super::*;
    use crate::Store;

    const NOW: Now = Now { monotonic: std::time::Duration::ZERO, wall_ms: 7000 };

    fn cluster() -> Scheduler {
        let mut scheduler = Scheduler::new(ClusterId(7), ApiMode::V2);
        let store = Store { id: types::StoreId(1), address: "a".into(), ..Store::default() };
        let _ = scheduler.bootstrap(store, Vec::new(), ApiMode::V2).unwrap();
        scheduler
    }

    fn create(scheduler: &mut Scheduler, name: &str, id: Option<u32>) -> Result<u32> {
        let created = scheduler.create_keyspace(NOW, name, id, BTreeMap::new())?;
        assert_eq!(
            created.after,
            scheduler.position(),
            "the response should depend on the new keyspace's record"
        );
        Ok(created.value.id)
    }

    #[test]
    fn create_requires_feature_level() {
        let mut scheduler = cluster();
        let position = scheduler.position();
        let error = create(&mut scheduler, "a", None).unwrap_err();
        assert!(error.to_string().contains("`tinykv level raise`"), "{error}");
        assert_eq!(scheduler.position(), position);
        assert_eq!(scheduler.keyspace("DEFAULT").unwrap().value.id, 0);
        scheduler.advance_level(FeatureLevel::KEYSPACES);
        assert_eq!(create(&mut scheduler, "a", None).unwrap(), 1);
    }

    #[test]
    fn names_and_ids_stay_unique_across_restart() {
        let mut scheduler = cluster();
        scheduler.advance_level(FeatureLevel::KEYSPACES);
        assert_eq!(create(&mut scheduler, "a", None).unwrap(), 1);
        assert_eq!(create(&mut scheduler, "b", Some(ID_MAX)).unwrap(), ID_MAX);
        assert_eq!(
            create(&mut scheduler, "c", None).unwrap(),
            2,
            "should use the lowest free id once ID_MAX is taken"
        );
        let config = BTreeMap::from([("k".to_owned(), "v".to_owned())]);
        let _ = scheduler.create_keyspace(NOW, "d", None, config).unwrap();
        let _ = scheduler.set_keyspace_state(NOW, 1, KeyspaceState::Disabled).unwrap();
        let _ = scheduler.set_keyspace_state(NOW, 1, KeyspaceState::Archived).unwrap();

        let all = scheduler.all_keyspaces(0, 0).value;
        let mut restarted = Scheduler::recover(scheduler.snapshot(), scheduler.position()).unwrap();
        assert_eq!(restarted.all_keyspaces(0, 0).value, all);
        assert_eq!(restarted.all_keyspaces(2, 1).value, all[2..3]);
        for (name, id) in [("a", None), ("a", Some(9)), ("new", Some(1)), ("new", Some(ID_MAX))] {
            let rejected = create(&mut restarted, name, id);
            assert!(matches!(rejected, Err(Error::KeyspaceExists)), "{name} {id:?} {rejected:?}");
        }
        let reenabled = restarted.set_keyspace_state(NOW, 1, KeyspaceState::Enabled);
        assert!(matches!(reenabled, Err(Error::Invalid { .. })), "{reenabled:?}");
    }

    #[test]
    fn restored_keyspace_does_not_inherit_the_safe_point() {
        let mut scheduler = cluster();
        scheduler.commit(Record::GcSafePoint(types::TimeStamp(77)));
        let config = BTreeMap::from([(KEYSPACE_LEVEL_GC.0.into(), KEYSPACE_LEVEL_GC.1.into())]);
        let keyspace = Keyspace { id: 4, name: "a".into(), config, ..Keyspace::default() };
        scheduler.restore_keyspace(NOW, keyspace).unwrap();
        assert_eq!(scheduler.keyspace_gc(4).value, Some(KeyspaceGc::default()));
    }

    #[test]
    fn invalid_keyspace_requests_are_rejected() {
        let mut scheduler = cluster();
        scheduler.advance_level(FeatureLevel::KEYSPACES);

        let long = "x".repeat(NAME_BYTES_MAX + 1);
        for (name, id) in
            [("", None), ("a b", None), (&long[..], None), ("DEFAULT", None), ("a", Some(0))]
        {
            let rejected = create(&mut scheduler, name, id);
            assert!(matches!(rejected, Err(Error::Invalid { .. })), "{name} {id:?} {rejected:?}");
        }

        // Keyspace-level GC needs a higher feature level.
        let large = "v".repeat(KEYSPACE_CONFIG_BYTES_MAX);
        for (name, value) in [KEYSPACE_LEVEL_GC, OLD_KEYSPACE_LEVEL_GC, ("k", &large[..])] {
            let config = BTreeMap::from([(name.to_owned(), value.to_owned())]);
            let rejected = scheduler.create_keyspace(NOW, "a", None, config);
            assert!(matches!(rejected, Err(Error::Invalid { .. })), "{name} {rejected:?}");
        }

        let disabled = scheduler.set_keyspace_state(NOW, 0, KeyspaceState::Disabled);
        assert!(matches!(disabled, Err(Error::Invalid { .. })), "{disabled:?}");
    }
}
