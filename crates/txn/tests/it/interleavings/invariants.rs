//! The invariants that must hold in every state of the search.

use super::{
    plan::KEYS,
    store::{KeyState, Ts},
    world::{State, World},
};

impl World {
    /// Checks atomicity, write conflicts and snapshot reads for the transactions whose outcome is
    /// known.
    pub(crate) fn check_invariants(&self, state: &State) -> Result<(), String> {
        let mut commit_timestamps = [None; 3];
        for (txn, plan) in self.plans.iter().enumerate() {
            let client = &state.clients[txn];
            let resolver = &state.resolvers[txn];
            let key = |&key: &usize| self.stores.state(state.keys[key]);

            // The store, the client and the resolver must agree on the outcome.
            let stored_commits =
                plan.writes.iter().filter_map(|at| key(at).commit_of(client.start));
            let claims: Vec<Ts> =
                stored_commits.chain(client.reported).chain(resolver.outcome).collect();
            let Some(&commit_ts) = claims.first() else { continue };
            if claims.iter().any(|claim| *claim != commit_ts) {
                return Err(format!(
                    "transaction {txn} has inconsistent commit timestamps {claims:?} (0 means \
                     aborted)"
                ));
            }
            if commit_ts == 0 {
                continue;
            }

            // Each key of a committed transaction must be committed or still able to commit.
            commit_timestamps[txn] = Some(commit_ts);
            for at in plan.writes {
                let can_commit = |state: &KeyState| {
                    let lock = state.lock_of(client.start);
                    lock.is_some_and(|lock| {
                        !lock.is_pessimistic() && lock.min_commit_ts.0 <= commit_ts.into()
                    })
                };
                if key(at).commit_of(client.start).is_none() && !can_commit(key(at)) {
                    let key = KEYS[*at];
                    return Err(format!(
                        "transaction {txn} committed at {commit_ts} but lost its write to {key}"
                    ));
                }
            }
        }

        for (txn, other) in [(0, 1), (0, 2), (1, 2)] {
            let (Some(first), Some(second)) = (commit_timestamps[txn], commit_timestamps[other])
            else {
                continue;
            };
            let is_shared = self.plans[txn].mask() & self.plans[other].mask() != 0;
            // For a pessimistic transaction, conflicts are measured from its `for_update_ts`
            // instead of its start timestamp.
            let since = |txn: usize| state.clients[txn].start.max(state.clients[txn].for_update);
            if is_shared && since(txn) < second && since(other) < first {
                return Err(format!(
                    "concurrent transactions {txn} and {other} both wrote the same key"
                ));
            }
        }

        self.check_reads(state, commit_timestamps)
    }

    /// Checks that every client read the latest values committed at or before its start timestamp.
    fn check_reads(&self, state: &State, commit_timestamps: [Option<Ts>; 3]) -> Result<(), String> {
        for (reader, client) in state.clients.iter().enumerate() {
            for (key, seen) in client.seen.iter().enumerate() {
                let Some(seen) = seen else { continue };
                let wrote = |txn: &usize| {
                    let plan = &self.plans[*txn];
                    plan.mask() & !plan.lock_only & 1 << key != 0
                };
                let is_visible =
                    |txn: &usize| commit_timestamps[*txn].is_some_and(|at| at <= client.start);
                let newest = (0..3)
                    .filter(wrote)
                    .filter(is_visible)
                    .max_by_key(|txn| commit_timestamps[*txn]);

                if newest.map(|txn| txn as u8) != *seen {
                    let key = KEYS[key];
                    return Err(format!(
                        "transaction {reader} read {key} from writer {seen:?}, expected writer \
                         {newest:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}
