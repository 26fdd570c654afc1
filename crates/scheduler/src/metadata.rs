//! Small values that the scheduler stores for clients: the external timestamp, the global
//! configuration and the standby state. Submodules hold keyspaces and the records of lost history.

pub(crate) mod deletions;
mod keyspace;
pub(crate) mod restores;

use std::{collections::BTreeMap, sync::Arc};

use types::{
    Bytes, TimeStamp,
    codec::{DecodeError, Reader, Writer},
    standby::Standby,
};

use crate::{
    Error, PlacementRule, Record, Result, RuleGroup, Selector,
    cluster::Cluster,
    rules::{Rules, decode_override},
};
pub use keyspace::Keyspace;
pub(crate) use keyspace::{DefaultKeyMode, Keyspaces};
pub use restores::History;

/// The limits of the global configuration. TiDB stores a few short items. All items together fit
/// in one gRPC response of the default size, 4 MiB.
const CONFIG_ITEMS_MAX: usize = 4096;
const CONFIG_BYTES_MAX: usize = 2 << 20;

/// A change to the metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataChange {
    /// Sets the external timestamp.
    ExternalTs(TimeStamp),
    /// Sets an item of the global configuration.
    ConfigPut {
        /// The full path of the item.
        key: String,
        /// The new value.
        value: Bytes,
    },
    /// Deletes an item of the global configuration.
    ConfigRemoved {
        /// The full path of the item.
        key: String,
    },
    /// Sets the settings of a rule group. Default settings delete the entry.
    RuleGroupPut {
        /// The group ID.
        id: String,
        /// The new settings.
        group: RuleGroup,
    },
    /// Replaces the rules of a group.
    RulesPut {
        /// The group ID.
        id: String,
        /// The new rules, ordered by index and ID.
        rules: Arc<[PlacementRule]>,
    },
    /// Replaces the standby state.
    Standby(Standby),
}

/// The stored metadata.
#[derive(Debug, Default)]
pub(crate) struct Metadata {
    external_ts: TimeStamp,
    config: BTreeMap<String, Bytes>,
    standby: Standby,
}

impl Metadata {
    pub(crate) fn apply(&mut self, change: &MetadataChange) {
        match change.clone() {
            MetadataChange::ExternalTs(ts) => self.external_ts = ts,
            MetadataChange::Standby(state) => self.standby = state,
            MetadataChange::ConfigPut { key, value } => {
                self.config.insert(key, value);
            }
            MetadataChange::ConfigRemoved { key } => {
                self.config.remove(&key);
            }
            MetadataChange::RuleGroupPut { .. } | MetadataChange::RulesPut { .. } => {
                unreachable!("the record belongs to another component")
            }
        }
    }

    /// Returns the changes that reproduce this state and the placement rules, which share a record
    /// kind.
    pub(crate) fn snapshot(&self, rules: &Rules) -> impl Iterator<Item = MetadataChange> {
        let ts = Some(self.external_ts).filter(|ts| *ts > TimeStamp::ZERO);
        let config = self.config.clone().into_iter();
        ts.map(MetadataChange::ExternalTs)
            .into_iter()
            .chain(config.map(|(key, value)| MetadataChange::ConfigPut { key, value }))
            .chain(rules.snapshot())
            .chain((self.standby.revision > 0).then_some(MetadataChange::Standby(self.standby)))
    }

    /// Returns the external timestamp, or zero if it was never set.
    pub(crate) fn external_ts(&self) -> TimeStamp {
        self.external_ts
    }

    /// Evaluates a call of [`crate::Scheduler::set_external_ts`].
    pub(crate) fn set_external_ts(&self, current: TimeStamp, ts: TimeStamp) -> Result<Record> {
        let stored = self.external_ts;

        // Clients match on the first half of both messages.
        if current < ts {
            return Err(Error::invalid(format!(
                "the external timestamp should not be larger than global ts: {ts} is above {current}"
            )));
        }
        if ts <= stored {
            return Err(Error::invalid(format!(
                "the external timestamp should be larger than current external timestamp: {ts} is \
                 not above {stored}"
            )));
        }

        Ok(Record::Metadata(MetadataChange::ExternalTs(ts)))
    }

    /// Returns the items of the global configuration, by full path.
    pub(crate) fn global_config(&self) -> &BTreeMap<String, Bytes> {
        &self.config
    }

    /// Evaluates a call of [`crate::Scheduler::change_global_config`].
    pub(crate) fn change_global_config(
        &self,
        cluster: &Cluster,
        changes: BTreeMap<String, Option<Bytes>>,
    ) -> Result<Vec<Record>> {
        cluster.check_bootstrapped()?;

        // Check the size that the configuration would have after the changes.
        let kept = self.config.iter().filter(|(key, _)| !changes.contains_key(*key));
        let added = changes.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        let mut items = 0;
        let mut bytes = 0;
        for (key, value) in kept.chain(added) {
            items += 1;
            bytes += key.len() + value.len();
        }
        if items > CONFIG_ITEMS_MAX || bytes > CONFIG_BYTES_MAX {
            return Err(Error::invalid(format!(
                "cannot store global configuration: it would have {items} items and {bytes} bytes, \
                 but the limits are {CONFIG_ITEMS_MAX} and {CONFIG_BYTES_MAX}; delete some items"
            )));
        }

        let mut records = Vec::new();
        for (key, value) in changes {
            if self.config.get(&key) == value.as_ref() {
                continue;
            }
            records.push(Record::Metadata(match value {
                // The copy keeps a small value from retaining its request's buffer.
                Some(value) => {
                    MetadataChange::ConfigPut { key, value: Bytes::copy_from_slice(&value) }
                }
                None => MetadataChange::ConfigRemoved { key },
            }));
        }
        Ok(records)
    }

    /// Returns the cluster's standby state.
    pub(crate) fn standby(&self) -> Standby {
        self.standby
    }

    /// Evaluates a call of [`crate::Scheduler::update_standby`].
    pub(crate) fn update_standby(
        &self,
        cluster: &Cluster,
        state: Standby,
    ) -> Result<Option<Record>> {
        cluster.check_bootstrapped()?;
        let is_next = state.revision == self.standby.revision + 1;
        Ok(is_next.then_some(Record::Metadata(MetadataChange::Standby(state))))
    }
}

impl MetadataChange {
    pub(crate) fn encode_into(&self, out: &mut Writer) {
        match self {
            MetadataChange::ExternalTs(ts) => out.u8(1).u64(ts.0),
            MetadataChange::Standby(state) => out.u8(6).bytes(&state.encode()),
            MetadataChange::ConfigPut { key, value } => {
                out.u8(2).bytes(key.as_bytes()).bytes(value)
            }
            MetadataChange::ConfigRemoved { key } => out.u8(3).bytes(key.as_bytes()),
            MetadataChange::RuleGroupPut { id, group } => {
                let index = group.index.cast_unsigned();
                let overrides = u8::from(group.overrides);
                out.u8(4).bytes(id.as_bytes()).u64(index).u8(overrides)
            }
            MetadataChange::RulesPut { id, rules } => {
                let count = u32::try_from(rules.len()).expect("the rule count should be limited");
                out.u8(7).bytes(id.as_bytes()).u32(count);
                for rule in rules.iter() {
                    rule.encode_into(out);
                    rule.selector.encode_into(out);
                }
                out
            }
        };
    }

    pub(crate) fn decode(bytes: &mut Reader<'_>) -> Result<MetadataChange, DecodeError> {
        Ok(match bytes.u8()? {
            1 => MetadataChange::ExternalTs(TimeStamp(bytes.u64()?)),
            2 => MetadataChange::ConfigPut { key: bytes.text()?, value: bytes.owned()? },
            3 => MetadataChange::ConfigRemoved { key: bytes.text()? },
            4 => {
                let id = bytes.text()?;
                let index = bytes.u64()?.cast_signed();
                let overrides = decode_override(bytes)?;
                MetadataChange::RuleGroupPut { id, group: RuleGroup { index, overrides } }
            }
            // Kind 5 has no selectors. It is no longer written.
            kind @ (5 | 7) => {
                let id = bytes.text()?;
                let mut rules = Vec::new();
                for _ in 0..bytes.u32()? {
                    let mut rule = PlacementRule::decode(bytes)?;
                    if kind == 7 {
                        rule.selector = Selector::decode(bytes)?;
                    }
                    rules.push(rule);
                }
                MetadataChange::RulesPut { id, rules: rules.into() }
            }
            6 => MetadataChange::Standby(Standby::decode(bytes.bytes()?)?),
            _ => return Err(DecodeError::NewerKind("a record")),
        })
    }
}
