//! Typed access to state that is stored in the settings or the global configuration.
//!
//! An older version cannot read a log with a new record kind, so a new kind needs a feature level
//! and prevents a rollback. That version does replicate and keep a setting or a configuration item
//! that it does not know. State that it may safely ignore is therefore stored as such an entry.
//!
//! Each component defines its own extensions. Their names and encodings are on disk, and must not
//! change. The tests of this module pin them all.

use std::{collections::BTreeMap, convert::Infallible, fmt::Display, str::FromStr};

use types::Bytes;

use crate::{MetadataChange, Record};

/// The persisted settings, by name. The server interprets those that are not extensions.
pub(crate) type Settings = BTreeMap<String, String>;

/// The key of a typed entry in the settings or the global configuration.
pub(crate) trait Extension {
    /// The stored key, or the common prefix if the extension has many entries.
    const NAME: &'static str;

    /// The stored form, which selects the table.
    type Stored: Stored;
    type Value;
    /// Settings skip unreadable list items, so they cannot fail. A skipped record of lost history
    /// would hide that loss, so configuration items return an error.
    type Error;

    fn encode(value: &Self::Value) -> Self::Stored;

    fn decode(stored: &Self::Stored) -> Result<Self::Value, Self::Error>;

    /// Returns the stored key, which must start with [`NAME`](Extension::NAME).
    fn key(&self) -> String {
        Self::NAME.to_owned()
    }

    /// Returns the entry's value, or the default if there is no entry.
    fn get(&self, table: &BTreeMap<String, Self::Stored>) -> Self::Value
    where
        Self: Extension<Error = Infallible, Value: Default>,
    {
        let Ok(value) = self.try_get(table);
        value.unwrap_or_default()
    }

    /// Returns the entry's value, or `None` if there is no entry.
    fn try_get(
        &self,
        table: &BTreeMap<String, Self::Stored>,
    ) -> Result<Option<Self::Value>, Self::Error> {
        table.get(&self.key()).map(Self::decode).transpose()
    }

    /// Returns all entries of this extension, ordered by their stored keys.
    fn scan(
        table: &BTreeMap<String, Self::Stored>,
    ) -> impl Iterator<Item = Result<(&String, Self::Value), Self::Error>> {
        let entries = table.iter().filter(|(key, _)| key.starts_with(Self::NAME));
        entries.map(|(key, stored)| Ok((key, Self::decode(stored)?)))
    }

    /// Returns the record that sets the entry.
    #[must_use = "the entry changes only when the record is committed"]
    fn put(&self, value: &Self::Value) -> Record {
        let key = self.key();
        assert!(key.starts_with(Self::NAME), "key {key} is outside its extension");
        Self::encode(value).into_record(key)
    }
}

/// The value type of a table that can hold extensions.
pub(crate) trait Stored {
    fn into_record(self, key: String) -> Record;
}

/// A setting.
impl Stored for String {
    fn into_record(self, name: String) -> Record {
        Record::SettingPut { name, value: self }
    }
}

/// An item of the global configuration.
impl Stored for Bytes {
    fn into_record(self, key: String) -> Record {
        assert!(key.starts_with("/tinykv/"), "PD's clients could overwrite the item {key}");
        Record::Metadata(MetadataChange::ConfigPut { key, value: self })
    }
}

/// Encodes a list, as in `1,4`.
pub(crate) fn encode_list(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

/// Returns the readable items of a list.
pub(crate) fn decode_list<T: FromStr>(text: &str) -> impl Iterator<Item = T> {
    text.split(',').filter_map(|item| item.parse().ok())
}

/// Returns the readable items of a list of pairs, as in `1:30,4:120`.
pub(crate) fn decode_pairs<K: FromStr, V: FromStr>(
    text: &str,
    separator: char,
) -> impl Iterator<Item = (K, V)> {
    text.split(',').filter_map(move |item| {
        let (key, value) = item.split_once(separator)?;
        Some((key.parse().ok()?, value.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use std::{fmt::Debug, time::Duration};

    use types::{KeyMode, KeyRange, StoreId, TimeStamp, codec::Writer};

    use super::*;
    use crate::{
        History, TimeStep,
        gc::{DefaultLifeTimeApplies, TidbAbsentSince, TimeSteps},
        member::LeaderPriorities,
        metadata::{
            DefaultKeyMode,
            deletions::DeletedRange,
            restores::{HistoryGap, RestoredRange},
        },
        recovery::PendingRecovery,
        scheduler::migration::LocksInMemory,
        stores::{
            eviction::{AutomaticEvictions, ManualEvictions},
            labels::{AssignedLabels, ExclusiveStoreIds},
        },
    };

    /// Checks both directions of an entry's encoding.
    fn check<E>(entry: E, value: E::Value, key: &str, stored: impl Into<E::Stored> + Clone)
    where
        E: Extension<Value: PartialEq + Debug, Error: Debug>,
    {
        assert_eq!(entry.put(&value), stored.clone().into().into_record(key.into()));
        let table = BTreeMap::from([(key.to_owned(), stored.into())]);
        assert_eq!(entry.try_get(&table).unwrap(), Some(value));
    }

    #[test]
    fn settings_keep_their_stored_form() {
        let stores = [StoreId(1), StoreId(4)];
        let probations = stores.map(|id| (id, Duration::from_secs(30 * id.0)));
        let labels = vec![("zone".into(), "a".into()), ("rack".into(), "2".into())];

        check(ManualEvictions, stores.into(), "evict-leader-stores", "1,4");
        check(ManualEvictions, [].into(), "evict-leader-stores", "");
        check(AutomaticEvictions, probations.into(), "evict-slow-stores", "1:30,4:120");
        check(PendingRecovery, true, "unsafe-recovery", "true");
        check(PendingRecovery, false, "unsafe-recovery", "false");
        check(ExclusiveStoreIds, stores.into(), "exclusive-stores", "1,4");
        check(AssignedLabels(StoreId(7)), labels, "store-labels-7", "zone=a,rack=2");
        check(TimeSteps, vec![TimeStep { end_ms: 900, skipped_ms: 50 }], "tso-steps", "900:50");
        check(DefaultLifeTimeApplies, true, "gc-by-default", "true");
        check(DefaultKeyMode, Some(KeyMode::Txn), "default-key-mode", "txn");
        check(DefaultKeyMode, None, "default-key-mode", "");
        check(LocksInMemory, false, "pessimistic-txn.in-memory", "false");
        check(TidbAbsentSince, Some(900), "tidb-absent-since", "900");
        check(TidbAbsentSince, None, "tidb-absent-since", "");
        check(LeaderPriorities, vec![(4001, -1), (1, 5)], "leader-priorities", "4001:-1,1:5");
    }

    #[test]
    fn configuration_items_keep_their_stored_form() {
        let range = KeyRange::new("a", "z");
        let ts = TimeStamp(7);
        check(HistoryGap, ts, "/tinykv/history-gap", Writer::new().u64(7).finish());

        let history = History { source_ts: TimeStamp(5), start_ts: ts };
        let stored = Writer::new().bytes(b"a").bytes(b"z").u64(5).u64(7).finish();
        check(RestoredRange(&range), (range.clone(), history), "/tinykv/history/61-7a", stored);

        for (entry, key) in [
            (DeletedRange::StartedAt(TimeStamp(3)), "/tinykv/deletions/3"),
            (DeletedRange::Evicted, "/tinykv/deletions/evicted"),
        ] {
            let stored = Writer::new().bytes(b"a").bytes(b"z").u64(7).finish();
            check(entry, (range.clone(), ts), key, stored);
        }
    }

    #[test]
    fn only_settings_skip_unreadable_values() {
        let settings = Settings::from([(LeaderPriorities.key(), "1:x,2:5,3".into())]);
        assert_eq!(LeaderPriorities.get(&settings), [(2, 5)]);

        let config = BTreeMap::from([(HistoryGap.key(), Bytes::from_static(b"short"))]);
        assert!(HistoryGap.try_get(&config).is_err());
        assert_eq!(RestoredRange::scan(&config).count(), 0);
    }
}
