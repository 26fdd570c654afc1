//! The replicated state machine, which decodes Raft log entries (`entry.rs`) and applies their
//! commands in order.
//!
//! Conditional commands (compare-and-swap and removal of expired keys) are evaluated here, against
//! the state at their log position.

use std::sync::Arc;

use engine::{Engine, Error, Snapshot};
use raft_log::RaftLog;
use raftstore::{StateMachine, apply::Changes, split_check::RecordKind, state::ApplyState};
use txn::{EmptyRanges, Summaries, Write};
use types::{
    ApiMode, Bytes, Cf, KeyRange, Modify, Region, TimeStamp, safe_points::KeyspaceSafePoints,
};

use crate::{
    command::{Command, CommandResult, CompareAndSwap, Swapped},
    consistency::ConsistencyChecks,
    entry,
    feed::lineage::Lineage,
    fences::{FenceIndex, FenceTracker},
    safe_point::SafePoint,
    value,
};

/// Applies commands deterministically. The effect depends only on the command and the preceding
/// data, so it is the same on every replica.
#[derive(Debug)]
pub(crate) struct CommandMachine {
    pub(crate) api: ApiMode,
    /// The store's GC safe point. Transactional requests are checked against it.
    safe_point: SafePoint,
    fences: FenceTracker,
    pub(crate) consistency: ConsistencyChecks,
    pub(crate) empty_ranges: Arc<EmptyRanges>,
    pub(crate) summaries: Arc<Summaries>,
    pub(crate) lineage: Arc<Lineage>,
}

impl StateMachine for CommandMachine {
    type Response = CommandResult;

    /// A range deletion reads the start of the range, and removes its keys from memory one by one.
    fn is_slow(command: &[u8]) -> bool {
        entry::is_range_deletion(command)
    }

    fn record_kind(record: &[u8], now_ms: u64) -> RecordKind {
        record_kind(record, now_ms)
    }

    fn touch(command: &Bytes, snapshot: &dyn Snapshot) -> Result<(), Error> {
        match entry::decode(command) {
            Ok(Command::CompareAndSwap(swap)) => snapshot.get(swap.cf.into(), &swap.key).map(drop),
            Ok(Command::RemoveExpired { keys, .. }) => {
                // Continue after a miss, so that one round of a prefetch covers all keys.
                let reads: Vec<_> = keys
                    .iter()
                    .map(|(cf, key)| snapshot.get((*cf).into(), key).map(drop))
                    .collect();
                reads.into_iter().collect()
            }
            Ok(Command::Change(Modify::DeleteRange { cf, range })) => {
                engine::touch_range(snapshot, cf.into(), &range)
            }
            // Applying an undecodable command reports it.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn before_install(&mut self, safe_point: TimeStamp) {
        self.safe_point.raise(safe_point);
    }

    fn raise_keyspaces(&mut self, raised: &KeyspaceSafePoints) -> Option<KeyspaceSafePoints> {
        self.safe_point.raise_keyspaces(raised)
    }

    fn on_split(
        &mut self,
        parent: &KeyRange,
        regions: &[Region],
        changes: &mut Changes<'_>,
    ) -> Result<(), Error> {
        self.fences.split(parent, regions, changes)
    }

    fn on_version_end(&mut self, region: &Region, last: ApplyState, successors: &[(&Region, u64)]) {
        self.lineage.record(region, last, successors);
    }

    fn after_replace(&mut self, engine: &dyn Engine, range: &KeyRange) -> Result<(), Error> {
        self.empty_ranges.on_replaced(range);
        self.summaries.on_replaced(range);
        self.fences.reload(engine, range)
    }

    fn after_write(&mut self, engine: &dyn Engine) -> Result<(), Error> {
        self.empty_ranges.finish_batch();
        self.summaries.finish_batch();
        self.fences.prune(engine)
    }

    fn apply(
        &mut self,
        command: &Bytes,
        changes: &mut Changes<'_>,
    ) -> Result<CommandResult, Error> {
        let unreadable = |error| {
            Error::unreadable("Raft log", format!("cannot decode command: {error}"), &error)
        };
        let visited = entry::visit_changes(command, |change| {
            self.fences.observe(&change);
            changes.push(change);
        });
        let result = if visited.map_err(unreadable)? {
            CommandResult::Done
        } else {
            self.execute(entry::decode(command).map_err(unreadable)?, changes)?
        };

        self.summaries.before_write(changes.pushed());
        for change in changes.pushed() {
            if let Modify::Put { cf: Cf::Write, key, value } = change {
                self.empty_ranges.before_put(key, value);
            }
        }
        Ok(result)
    }
}

impl CommandMachine {
    pub(crate) fn new(
        api: ApiMode,
        safe_point: SafePoint,
        fences: FenceIndex,
        log: RaftLog,
    ) -> CommandMachine {
        CommandMachine {
            api,
            safe_point,
            fences: FenceTracker::new(fences),
            consistency: ConsistencyChecks::default(),
            empty_ranges: Arc::default(),
            summaries: Arc::default(),
            lineage: Arc::new(Lineage::new(log)),
        }
    }

    fn execute(
        &mut self,
        command: Command,
        changes: &mut Changes<'_>,
    ) -> Result<CommandResult, Error> {
        match command {
            Command::Change(change) => {
                changes.push(change);
                Ok(CommandResult::Done)
            }
            Command::Changes(_) => unreachable!("a list of changes is applied while it is decoded"),
            Command::Gc { safe_points, changes: modifies } => {
                // Raise the safe points before the deletions become visible to readers.
                if let Some(raised) = self.safe_point.raise_keyspaces(&safe_points.keyspaces) {
                    changes.put_keyspace_safe_points(&raised);
                }
                self.safe_point.raise(safe_points.cluster);
                changes.raise_safe_point(safe_points.cluster);

                for change in modifies {
                    changes.push(change);
                }
                Ok(CommandResult::Done)
            }
            Command::CompareAndSwap(cas) => self.compare_and_swap(cas, changes),
            Command::RemoveExpired { now_ms, keys } => self.remove_expired(keys, now_ms, changes),
            Command::Destroyed(_) => Ok(CommandResult::Done),
            Command::Check { id } => {
                self.consistency.on_applied(id, changes)?;
                Ok(CommandResult::Done)
            }
        }
    }

    fn compare_and_swap(
        &self,
        CompareAndSwap { cf, key, expected, new, now_ms }: CompareAndSwap,
        changes: &mut Changes<'_>,
    ) -> Result<CommandResult, Error> {
        let previous = match changes.get(cf, &key)? {
            Some(stored) => value::decode_unexpired(self.api, stored, now_ms)
                .map_err(|error| value::corruption_error(cf, &key, error))?,
            None => None,
        };

        let succeeded = previous == expected;
        if succeeded {
            changes.push(match new {
                Some(value) => Modify::Put { cf, key, value },
                None => Modify::Delete { cf, key },
            });
        }
        Ok(CommandResult::Swapped(Swapped { succeeded, previous }))
    }

    /// Deletes the `keys` that have expired at `now_ms`. A key may have been rewritten since the
    /// sweep found it.
    fn remove_expired(
        &self,
        keys: Vec<(Cf, Bytes)>,
        now_ms: u64,
        changes: &mut Changes<'_>,
    ) -> Result<CommandResult, Error> {
        let mut removed = 0;
        for (cf, key) in keys {
            let Some(stored) = changes.get(cf, &key)? else { continue };
            let parts = value::decode(self.api, &stored)
                .map_err(|error| value::corruption_error(cf, &key, error))?;
            if parts.is_expired(now_ms) {
                changes.push(Modify::Delete { cf, key });
                removed += 1;
            }
        }
        Ok(CommandResult::Removed(removed))
    }
}

/// Classifies a value of the `write` column family for a split check at the Unix time `now_ms`. A raw
/// value counts as a put. A wrong clock only changes when a region splits.
pub fn record_kind(record: &[u8], now_ms: u64) -> RecordKind {
    match Write::view(record) {
        Ok(write) if !write.is_change() => RecordKind::Unchanged,
        Ok(write) if !write.is_live_at(TimeStamp::compose(now_ms, 0)) => RecordKind::Deleted,
        Ok(write) if write.short_value.is_none() => RecordKind::LongPut,
        Ok(_) | Err(_) => RecordKind::ShortPut,
    }
}
