//! Keyspaces: names for parts of the keys of a cluster in API mode v2.
//!
//! A client that names one is told its id, which then stands in each of its keys. Id 0 is DEFAULT, which is always there
//! and not recorded. No other one is ever forgotten: its keys may still be there, and would be those of the next one
//! with its id.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

use types::{
    FeatureLevel, KeyspaceState,
    limits::{KEYSPACE_CONFIG_BYTES_MAX, KEYSPACES_MAX},
};

use crate::{Answer, Error, Now, Record, Result, Scheduler};

/// The name of keyspace 0.
const DEFAULT: &str = "DEFAULT";

/// Ids have three bytes in a key.
const ID_MAX: u32 = (1 << 24) - 1;

/// Bytes of a name.
const NAME_BYTES_MAX: usize = 20;

/// Settings that PD makes up itself: whoever names them is not heard.
const NOT_TAKEN: [&str; 3] =
    ["tso_keyspace_group_id", "meta_service_group_id", "meta_service_group_addrs"];

/// Settings by which a client would collect garbage in a keyspace alone.
const OWN_GC: [(&str, &str); 2] =
    [("gc_management_type", "keyspace_level"), ("safe_point_version", "v2")];

/// A keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keyspace {
    /// What its keys begin with, behind one letter.
    pub id: u32,
    /// What people call it. No other one has the same name.
    pub name: String,
    /// Whether clients may use it.
    pub state: KeyspaceState,
    /// When it was made, in seconds since 1970.
    pub created_at: u64,
    /// When its state changed last, in seconds since 1970.
    pub state_changed_at: u64,
    /// What clients want to know of it. It means nothing here.
    pub config: BTreeMap<String, String>,
}

impl Keyspace {
    /// The level of a cluster from which on it may have more than DEFAULT.
    pub const RECORDED_SINCE: FeatureLevel = FeatureLevel(3);
}

/// All keyspaces.
#[derive(Debug)]
pub(crate) struct Keyspaces {
    by_id: BTreeMap<u32, Arc<Keyspace>>,
    ids: BTreeMap<String, u32>,
}

impl Default for Keyspaces {
    fn default() -> Keyspaces {
        let default = Keyspace { name: DEFAULT.to_owned(), ..Keyspace::default() };
        Keyspaces {
            by_id: BTreeMap::from([(0, Arc::new(default))]),
            ids: BTreeMap::from([(DEFAULT.to_owned(), 0)]),
        }
    }
}

impl Keyspaces {
    /// Those that a snapshot has.
    pub(crate) fn recorded(&self) -> impl Iterator<Item = &Keyspace> {
        self.by_id.range(1..).map(|(_, keyspace)| &**keyspace)
    }

    /// Takes over a new keyspace, or what has become of one.
    pub(crate) fn put(&mut self, keyspace: &Keyspace) -> Result<(), &'static str> {
        match self.ids.entry(keyspace.name.clone()) {
            Entry::Occupied(known) if *known.get() != keyspace.id || keyspace.id == 0 => {
                return Err("two keyspaces have one name");
            }
            Entry::Vacant(_) if self.by_id.contains_key(&keyspace.id) => {
                return Err("a keyspace has a new name");
            }
            entry => entry.or_insert(keyspace.id),
        };
        self.by_id.insert(keyspace.id, Arc::new(keyspace.clone()));
        Ok(())
    }

    /// The id of the next one: behind all others, and if there is nothing, the first one that is free.
    fn next_id(&self) -> Option<u32> {
        let last = self.by_id.last_key_value().map_or(0, |(id, _)| *id);
        if last < ID_MAX {
            return Some(last + 1);
        }
        (1..ID_MAX).find(|id| !self.by_id.contains_key(id))
    }
}

impl Scheduler {
    /// Makes a keyspace, with the id that is named or the next one.
    ///
    /// # Errors
    /// `NotBootstrapped`, `KeyspaceExists`, `Exhausted`; `Invalid` for names, ids and settings that can't be, and if the
    /// cluster's feature level is too low.
    pub fn create_keyspace(
        &mut self,
        now: Now,
        name: &str,
        id: Option<u32>,
        mut config: BTreeMap<String, String>,
    ) -> Result<Answer<Arc<Keyspace>>> {
        self.cluster.check_bootstrapped()?;
        check_name(name)?;
        if let Some(id) = id.filter(|id| !(1..=ID_MAX).contains(id)) {
            return Err(Error::invalid(format!(
                "illegal keyspace id {id}, it should be from 1 to {ID_MAX}"
            )));
        }
        let level = self.level();
        if level < Keyspace::RECORDED_SINCE {
            return Err(Error::invalid(format!(
                "new keyspaces need feature level {}, and the cluster has {level}: once all programs are new enough, \
                 `tinykv level raise`",
                Keyspace::RECORDED_SINCE,
            )));
        }
        config.retain(|name, _| !NOT_TAKEN.contains(&name.as_str()));
        check_config(&config)?;
        let known = &self.keyspaces;
        if known.ids.contains_key(name) || id.is_some_and(|id| known.by_id.contains_key(&id)) {
            return Err(Error::KeyspaceExists);
        }
        let id = id.or_else(|| known.next_id()).filter(|_| known.by_id.len() < KEYSPACES_MAX);
        let id = id.ok_or(Error::Exhausted { what: "keyspaces" })?;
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

    /// The keyspace with that name.
    ///
    /// # Errors
    /// `KeyspaceNotFound`.
    pub fn keyspace(&self, name: &str) -> Result<Answer<Arc<Keyspace>>> {
        self.keyspace_by_id(*self.keyspaces.ids.get(name).ok_or(Error::KeyspaceNotFound)?)
    }

    /// The keyspace with that id.
    ///
    /// # Errors
    /// `KeyspaceNotFound`.
    pub fn keyspace_by_id(&self, id: u32) -> Result<Answer<Arc<Keyspace>>> {
        let found = self.keyspaces.by_id.get(&id).ok_or(Error::KeyspaceNotFound)?;
        Ok(self.cluster_answer(Arc::clone(found)))
    }

    /// The first `limit` (0: all) keyspaces from an id on.
    pub fn all_keyspaces(&self, from: u32, limit: usize) -> Answer<Vec<Arc<Keyspace>>> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let found = self.keyspaces.by_id.range(from..).take(limit);
        self.cluster_answer(found.map(|(_, keyspace)| Arc::clone(keyspace)).collect())
    }

    /// Says whether clients may use a keyspace.
    ///
    /// # Errors
    /// `KeyspaceNotFound`; `Invalid` for DEFAULT, and if there is no way from its state to this one.
    pub fn set_keyspace_state(
        &mut self,
        now: Now,
        id: u32,
        state: KeyspaceState,
    ) -> Result<Answer<Arc<Keyspace>>> {
        let known = self.keyspace_by_id(id)?;
        if known.value.state == state {
            return Ok(known);
        }
        if id == 0 {
            return Err(Error::invalid("cannot modify default keyspace's state"));
        }
        if !known.value.state.may_become(state) {
            let (old, new) = (known.value.state.name(), state.name());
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

fn check_name(name: &str) -> Result<()> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let why = match name {
        DEFAULT => "is there from the beginning".to_owned(),
        _ if is_plain && (1..=NAME_BYTES_MAX).contains(&name.len()) => return Ok(()),
        _ => format!("should have 1 to {NAME_BYTES_MAX} letters, digits, - and _"),
    };
    let shown: String = name.chars().take(NAME_BYTES_MAX + 1).collect();
    Err(Error::invalid(format!("illegal keyspace name {shown:?}, it {why}")))
}

fn check_config(config: &BTreeMap<String, String>) -> Result<()> {
    let own = OWN_GC.iter().find(|(name, value)| config.get(*name).is_some_and(|is| is == value));
    if let Some((name, value)) = own {
        return Err(Error::invalid(format!(
            "no keyspace has garbage collection of its own: leave out {name} = {value}"
        )));
    }
    let bytes: usize = config.iter().map(|(name, value)| name.len() + value.len()).sum();
    if KEYSPACE_CONFIG_BYTES_MAX < bytes {
        return Err(Error::invalid(format!(
            "the config of a keyspace has {bytes} bytes, at most {KEYSPACE_CONFIG_BYTES_MAX} are allowed"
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
        let made = scheduler.create_keyspace(NOW, name, id, BTreeMap::new())?;
        assert_eq!(made.after, scheduler.position(), "it rests on its own record");
        Ok(made.value.id)
    }

    #[test]
    fn nothing_is_recorded_before_all_programs_can_read_it() {
        let mut scheduler = cluster();
        let position = scheduler.position();
        let error = create(&mut scheduler, "a", None).unwrap_err();
        assert!(error.to_string().contains("`tinykv level raise`"), "{error}");
        assert_eq!(scheduler.position(), position);
        assert_eq!(scheduler.keyspace("DEFAULT").unwrap().value.id, 0);
        scheduler.reach_level(Keyspace::RECORDED_SINCE);
        assert_eq!(create(&mut scheduler, "a", None).unwrap(), 1);
    }

    #[test]
    fn names_and_ids_are_given_once_and_outlive_a_restart() {
        let mut scheduler = cluster();
        scheduler.reach_level(Keyspace::RECORDED_SINCE);
        assert_eq!(create(&mut scheduler, "a", None).unwrap(), 1);
        assert_eq!(create(&mut scheduler, "b", Some(ID_MAX)).unwrap(), ID_MAX);
        assert_eq!(create(&mut scheduler, "c", None).unwrap(), 2, "there is none behind the last");
        let config = BTreeMap::from([("k".to_owned(), "v".to_owned())]);
        let _ = scheduler.create_keyspace(NOW, "d", None, config).unwrap();
        let _ = scheduler.set_keyspace_state(NOW, 1, KeyspaceState::Disabled).unwrap();
        let _ = scheduler.set_keyspace_state(NOW, 1, KeyspaceState::Archived).unwrap();

        let all = scheduler.all_keyspaces(0, 0).value;
        let mut again = Scheduler::recover(scheduler.snapshot(), scheduler.position()).unwrap();
        assert_eq!(again.all_keyspaces(0, 0).value, all);
        assert_eq!(again.all_keyspaces(2, 1).value, all[2..3]);
        for (name, id) in [("a", None), ("a", Some(9)), ("new", Some(1)), ("new", Some(ID_MAX))] {
            let refused = create(&mut again, name, id);
            assert!(matches!(refused, Err(Error::KeyspaceExists)), "{name} {id:?} {refused:?}");
        }
        let back = again.set_keyspace_state(NOW, 1, KeyspaceState::Enabled);
        assert!(matches!(back, Err(Error::Invalid { .. })), "{back:?}");
    }

    #[test]
    fn what_can_not_be_is_refused() {
        let mut scheduler = cluster();
        scheduler.reach_level(Keyspace::RECORDED_SINCE);
        let long = "x".repeat(NAME_BYTES_MAX + 1);
        for (name, id) in
            [("", None), ("a b", None), (&long[..], None), ("DEFAULT", None), ("a", Some(0))]
        {
            let refused = create(&mut scheduler, name, id);
            assert!(matches!(refused, Err(Error::Invalid { .. })), "{name} {id:?} {refused:?}");
        }
        let large = "v".repeat(KEYSPACE_CONFIG_BYTES_MAX);
        for (name, value) in [OWN_GC[0], OWN_GC[1], ("k", &large[..])] {
            let config = BTreeMap::from([(name.to_owned(), value.to_owned())]);
            let refused = scheduler.create_keyspace(NOW, "a", None, config);
            assert!(matches!(refused, Err(Error::Invalid { .. })), "{name} {refused:?}");
        }
        let disabled = scheduler.set_keyspace_state(NOW, 0, KeyspaceState::Disabled);
        assert!(matches!(disabled, Err(Error::Invalid { .. })), "{disabled:?}");
    }
}
