//! Keyspaces: named partitions of the key range in API mode v2.
//!
//! A client looks up a keyspace by name and prefixes all its keys with the keyspace ID. Keyspace 0,
//! DEFAULT, always exists and is not persisted. Other keyspaces are never deleted. The keys of a
//! deleted keyspace could still exist, and would show up in any new keyspace that reused the ID.
//!
//! tinykv 0.5.0 rejects a record for DEFAULT. The only config entry of that keyspace, its default
//! key mode, is therefore stored as a setting.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    convert::Infallible,
    sync::Arc,
};

use types::{
    KeyMode, KeyspaceState,
    keyspace::DEFAULT_KEY_MODE,
    limits::{KEYSPACE_CONFIG_BYTES_MAX, KEYSPACES_MAX},
};

use crate::{
    Error, KeyspaceGc, Now, Record, Result, cluster::Cluster, extension::Extension, gc::Gc,
};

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
    /// Client-defined configuration. The scheduler interprets only `gc_management_type`, and
    /// validates `default_key_mode`.
    pub config: BTreeMap<String, String>,
}

impl Keyspace {
    /// Returns whether the config asks for keyspace-level GC.
    pub(crate) fn has_own_gc(&self) -> bool {
        has_entry(&self.config, KEYSPACE_LEVEL_GC)
    }
}

/// The config entry `default_key_mode` of the keyspace DEFAULT.
pub(crate) struct DefaultKeyMode;

impl Extension for DefaultKeyMode {
    const NAME: &'static str = "default-key-mode";
    type Stored = String;
    type Value = Option<KeyMode>;
    type Error = Infallible;

    fn encode(mode: &Option<KeyMode>) -> String {
        mode.map_or("", KeyMode::short_name).to_owned()
    }

    fn decode(text: &String) -> Result<Option<KeyMode>, Infallible> {
        Ok(KeyMode::from_short_name(text))
    }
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

    /// Validates a request for a new keyspace, and chooses its ID.
    pub(crate) fn prepare(
        &self,
        cluster: &Cluster,
        gc: &Gc,
        now: Now,
        name: &str,
        id: Option<u32>,
        mut config: BTreeMap<String, String>,
    ) -> Result<Keyspace> {
        cluster.check_bootstrapped()?;
        check_name(name)?;
        if let Some(id) = id.filter(|id| !(1..=ID_MAX).contains(id)) {
            // The error starts with the same words as PD's.
            return Err(Error::invalid(format!(
                "illegal keyspace id {id}, it should be from 1 to {ID_MAX}"
            )));
        }

        config.retain(|name, _| !IGNORED_CONFIG_KEYS.contains(&name.as_str()));
        check_config(&config)?;
        if self.id_by_name.contains_key(name) || id.is_some_and(|id| self.by_id.contains_key(&id)) {
            return Err(Error::KeyspaceExists);
        }
        if self.by_id.len() >= KEYSPACES_MAX {
            return Err(Error::Exhausted { what: "keyspaces" });
        }
        let id = id.or_else(|| self.next_id(gc.safe_points().keyspaces()));
        let id = id.ok_or(Error::Exhausted { what: "keyspaces" })?;

        let seconds = now.wall_ms / 1000;
        Ok(Keyspace {
            id,
            name: name.to_owned(),
            state: KeyspaceState::Enabled,
            created_at: seconds,
            state_changed_at: seconds,
            config,
        })
    }

    /// Returns the keyspace with the given name.
    pub(crate) fn by_name(&self, name: &str) -> Result<Arc<Keyspace>> {
        self.by_id(*self.id_by_name.get(name).ok_or(Error::KeyspaceNotFound)?)
    }

    /// Returns the keyspace with the given ID.
    pub(crate) fn by_id(&self, id: u32) -> Result<Arc<Keyspace>> {
        let found = self.by_id.get(&id).ok_or(Error::KeyspaceNotFound)?;
        Ok(Arc::clone(found))
    }

    /// Returns up to `limit` keyspaces in ID order, starting at ID `from`.
    pub(crate) fn list(&self, from: u32, limit: usize) -> Vec<Arc<Keyspace>> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let found = self.by_id.range(from..).take(limit);
        found.map(|(_, keyspace)| Arc::clone(keyspace)).collect()
    }

    /// Evaluates a call of [`crate::Scheduler::update_keyspace_config`].
    pub(crate) fn update_config(
        &self,
        name: &str,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<Record> {
        let known = self.by_name(name)?;
        let rejected = |reason| {
            Error::invalid(format!("cannot change the config of keyspace {name}: {reason}"))
        };
        if known.id == 0 {
            return match changes.get(DEFAULT_KEY_MODE) {
                Some(value) if changes.len() == 1 => {
                    Ok(DefaultKeyMode.put(&value.as_deref().map(parse_key_mode).transpose()?))
                }
                _ => Err(rejected("the keyspace is built in, and has only default_key_mode")),
            };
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

        Ok(Record::KeyspacePut(Keyspace { config, ..(*known).clone() }))
    }

    /// Evaluates a call of [`crate::Scheduler::set_keyspace_state`].
    pub(crate) fn set_state(
        &self,
        now: Now,
        id: u32,
        state: KeyspaceState,
    ) -> Result<Option<Record>> {
        let known = self.by_id(id)?;
        if known.state == state {
            return Ok(None);
        }
        if id == 0 {
            return Err(Error::invalid("cannot modify default keyspace's state"));
        }
        if !known.state.may_become(state) {
            let old = known.state.name();
            let new = state.name();
            return Err(Error::invalid(format!(
                "cannot change keyspace state from {old} to {new}"
            )));
        }

        let state_changed_at = now.wall_ms / 1000;
        let changed = Keyspace { state, state_changed_at, ..(*known).clone() };
        Ok(Some(Record::KeyspacePut(changed)))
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

fn parse_key_mode(value: &str) -> Result<KeyMode> {
    KeyMode::from_short_name(value).ok_or_else(|| {
        let value: String = value.chars().take(32).collect();
        Error::invalid(format!("invalid {DEFAULT_KEY_MODE} {value:?}: expected txn or raw"))
    })
}

fn check_config(config: &BTreeMap<String, String>) -> Result<()> {
    if let Some(value) = config.get(DEFAULT_KEY_MODE) {
        parse_key_mode(value)?;
    }
    if has_entry(config, OLD_KEYSPACE_LEVEL_GC) && !has_entry(config, KEYSPACE_LEVEL_GC) {
        return Err(Error::invalid(
            "safe_point_version = v2 is not supported: for keyspace-level GC, set \
             gc_management_type = keyspace_level in the keyspace config",
        ));
    }

    // A copy adds the default key mode to its source's config, which may be at the limit.
    let counted = config.iter().filter(|(name, _)| *name != DEFAULT_KEY_MODE);
    let bytes: usize = counted.map(|(name, value)| name.len() + value.len()).sum();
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
    use crate::{Scheduler, Store};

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
    fn names_and_ids_stay_unique_across_restart() {
        let mut scheduler = cluster();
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

    fn default_key_mode(scheduler: &Scheduler, id: u32) -> Option<String> {
        let keyspace = scheduler.keyspace_by_id(id).unwrap().value;
        assert_eq!(scheduler.keyspace(&keyspace.name).unwrap().value, keyspace);
        assert_eq!(scheduler.all_keyspaces(id, 1).value, [Arc::clone(&keyspace)]);
        keyspace.config.get(DEFAULT_KEY_MODE).cloned()
    }

    #[test]
    fn new_keyspaces_default_to_transactional_keys() {
        let waiting = Scheduler::new(ClusterId(7), ApiMode::V2);
        assert_eq!(default_key_mode(&waiting, 0).as_deref(), Some("txn"));

        let mut scheduler = cluster();
        create(&mut scheduler, "a", None).unwrap();
        let raw = BTreeMap::from([(DEFAULT_KEY_MODE.to_owned(), "raw".to_owned())]);
        let _ = scheduler.create_keyspace(NOW, "b", None, raw).unwrap();

        let restarted = Scheduler::recover(scheduler.snapshot(), scheduler.position()).unwrap();
        let modes = [0, 1, 2].map(|id| default_key_mode(&restarted, id).unwrap());
        assert_eq!(modes, ["txn", "txn", "raw"]);
    }

    #[test]
    fn upgraded_and_restored_keyspaces_get_no_default() {
        let created = Record::Created { cluster_id: ClusterId(7), api_mode: ApiMode::V2 };
        let old_log = [created, Record::Bootstrapped];
        let mut upgraded = Scheduler::recover(old_log, crate::LogPosition(2)).unwrap();
        upgraded.become_leader();
        assert_eq!(default_key_mode(&upgraded, 0), None);

        let mut scheduler = cluster();
        for (id, name) in [(0, DEFAULT), (4, "a")] {
            let keyspace = Keyspace { id, name: name.into(), ..Keyspace::default() };
            scheduler.restore_keyspace(NOW, keyspace).unwrap();
            assert_eq!(default_key_mode(&scheduler, id), None);
        }
    }

    #[test]
    fn default_key_mode_can_be_changed_to_valid_values() {
        let mut scheduler = cluster();
        create(&mut scheduler, "a", None).unwrap();
        for (id, name) in [(0, DEFAULT), (1, "a")] {
            for (value, expected) in [
                (Some("raw"), Some("raw")),
                (Some("both"), Some("raw")),
                (None, None),
                (Some("txn"), Some("txn")),
            ] {
                let changes = [(DEFAULT_KEY_MODE.to_owned(), value.map(str::to_owned))];
                let result = scheduler.update_keyspace_config(name, changes.into());
                assert_eq!(result.is_ok(), value == expected, "{name} {value:?}");
                assert_eq!(default_key_mode(&scheduler, id).as_deref(), expected);
            }
        }
    }

    #[test]
    fn invalid_keyspace_requests_are_rejected() {
        let mut scheduler = cluster();

        let long = "x".repeat(NAME_BYTES_MAX + 1);
        for (name, id) in
            [("", None), ("a b", None), (&long[..], None), ("DEFAULT", None), ("a", Some(0))]
        {
            let rejected = create(&mut scheduler, name, id);
            assert!(matches!(rejected, Err(Error::Invalid { .. })), "{name} {id:?} {rejected:?}");
        }

        let large = "v".repeat(KEYSPACE_CONFIG_BYTES_MAX);
        for (name, value) in [OLD_KEYSPACE_LEVEL_GC, ("k", &large[..]), (DEFAULT_KEY_MODE, "")] {
            let config = BTreeMap::from([(name.to_owned(), value.to_owned())]);
            let rejected = scheduler.create_keyspace(NOW, "a", None, config);
            assert!(matches!(rejected, Err(Error::Invalid { .. })), "{name} {rejected:?}");
        }

        let disabled = scheduler.set_keyspace_state(NOW, 0, KeyspaceState::Disabled);
        assert!(matches!(disabled, Err(Error::Invalid { .. })), "{disabled:?}");
    }
}
