//! Brings the state of any release to [`FeatureLevel::OLDEST`]. No other code in the scheduler
//! knows what a lower level meant.
//!
//! The migration is a few ordinary records, which a new leader commits before those of any request.
//! They share one log entry, so a crash leaves all of them or none, and every member applies the
//! same ones. tinykv 0.5.0 can read them all.
//!
//! The stores are not consulted, because those of a stopped cluster were last registered with their
//! old binary. `server/server/old_peers.rs` checks that none of them is still running.

use std::convert::Infallible;

use types::FeatureLevel;

use crate::{Record, Scheduler, extension::Extension};

/// The level from which the scheduler has recorded range deletions and restores.
const RECORDS_DELETIONS: FeatureLevel = FeatureLevel(5);

/// The value of `pessimistic-txn.in-memory` on stores that leave it at `auto`. True if absent.
pub(crate) struct LocksInMemory;

impl Extension for LocksInMemory {
    const NAME: &'static str = "pessimistic-txn.in-memory";
    type Stored = String;
    type Value = bool;
    type Error = Infallible;

    fn encode(is_in_memory: &bool) -> String {
        is_in_memory.to_string()
    }

    fn decode(text: &String) -> Result<bool, Infallible> {
        Ok(text == "true")
    }
}

impl Scheduler {
    /// Returns whether stores keep pessimistic locks in memory, unless their own settings differ.
    pub fn keeps_locks_in_memory(&self) -> bool {
        let Ok(setting) = LocksInMemory.try_get(&self.settings);
        setting.unwrap_or(true)
    }

    /// Commits the records that an earlier release's state lacks. Commits none for a current state.
    pub(crate) fn migrate(&mut self) {
        // Only clusters that were created at level 6 or above have an initial level. The others
        // have always had durable locks, and their clients may not notice a lost lock.
        if self.cluster.initial_level.is_none() {
            self.commit(if self.cluster.bootstrapped {
                LocksInMemory.put(&false)
            } else {
                Record::InitialLevel(FeatureLevel::OLDEST)
            });
        }

        // A watch that resumes from before now may have missed an unrecorded deletion.
        if self.cluster.bootstrapped && self.level() < RECORDS_DELETIONS {
            let _ = self.record_history_gap();
        }

        self.advance_level(FeatureLevel::OLDEST);
    }
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, KeyRange, StoreId, TimeStamp};

    use super::*;
    use crate::{LogPosition, Now, Store};

    const CREATED: Record = Record::Created { cluster_id: ClusterId(7), api_mode: ApiMode::V1 };
    const WINDOW_END_MS: u64 = 9_000;

    /// Returns the log of a cluster at `level`, whose store was last registered with tinykv 0.1.0.
    fn old_log(level: u32, initial_level: Option<u32>) -> Vec<Record> {
        let store = Store { id: StoreId(1), git_hash: "tinykv-0.1.0".into(), ..Store::default() };
        let mut log = vec![CREATED, Record::Bootstrapped, Record::StorePut(store)];
        log.push(Record::TsoWindow { end_ms: WINDOW_END_MS });
        log.extend((level > 1).then_some(Record::LevelRaised(FeatureLevel(level))));
        log.extend(initial_level.map(|level| Record::InitialLevel(FeatureLevel(level))));
        log
    }

    fn recover(log: &[Record]) -> Scheduler {
        Scheduler::recover(log.to_vec(), LogPosition(log.len() as u64)).unwrap()
    }

    fn elect(log: &[Record]) -> Scheduler {
        let mut leader = recover(log);
        leader.become_leader();
        leader
    }

    #[test]
    fn followers_and_later_leaders_get_the_state_of_the_first_leader() {
        for level in 1..=FeatureLevel::OLDEST.0 {
            let log = old_log(level, None);
            let mut leader = elect(&log);
            assert_eq!(leader.level(), FeatureLevel::OLDEST);
            assert_eq!(leader.levels().unwrap().after, leader.position());

            let mut follower = recover(&log);
            for record in leader.take_outbox() {
                follower.apply_committed(&record, Now::default()).unwrap();
            }
            assert_eq!(follower.snapshot(), leader.snapshot());
            assert_eq!(elect(&follower.snapshot()).take_outbox(), [], "from level {level}");
        }
    }

    #[test]
    fn cluster_from_below_level_6_keeps_durable_locks() {
        for (level, initial_level, is_in_memory) in
            [(1, None, false), (7, None, false), (8, None, false), (7, Some(6), true)]
        {
            let migrated = recover(&elect(&old_log(level, initial_level)).snapshot());
            assert_eq!(migrated.keeps_locks_in_memory(), is_in_memory, "{level} {initial_level:?}");
            // tinykv 0.5.0 decides by the initial level.
            assert_eq!(migrated.cluster.initial_level.is_some(), is_in_memory);
        }
    }

    #[test]
    fn history_without_records_of_deletions_ends_in_a_gap() {
        let intact_since =
            |level| elect(&old_log(level, None)).intact_since(&KeyRange::all()).unwrap().value;
        assert!(intact_since(4) >= TimeStamp::compose(WINDOW_END_MS, 0));
        assert_eq!(intact_since(5), TimeStamp::ZERO);
    }

    #[test]
    fn state_without_stores_becomes_that_of_a_new_cluster() {
        let new = Scheduler::new(ClusterId(7), ApiMode::V1).snapshot();
        assert_eq!(elect(&[CREATED]).snapshot(), new);
        assert_eq!(elect(&new).take_outbox(), []);
        assert!(recover(&new).keeps_locks_in_memory());
    }
}
