//! The invariants that must hold in every state of the search.

use super::{
    plan::KEYS,
    store::{KeyState, Ts},
    world::{State, World},
};

impl World {
    /// Checks atomicity, write conflicts and snapshot reads for the transactions whose outcome is
    /// known.
    pub(crate) fn judge(&self, state: &State) -> Result<(), String> {
        let mut fates = [None; 3];
        for (txn, plan) in self.plans.iter().enumerate() {
            let (client, found) = (&state.clients[txn], &state.findings[txn]);
            let key = |&key: &usize| self.stores.state(state.keys[key]);
            let recorded = plan.writes.iter().filter_map(|at| key(at).commit_of(client.start));
            let claims: Vec<Ts> = recorded.chain(client.told).chain(found.fate).collect();
            let Some(&fate) = claims.first() else { continue };
            if claims.iter().any(|claim| *claim != fate) {
                return Err(format!("transaction {txn} has inconsistent commit timestamps {claims:?} (0 means aborted)"));
            }
            if fate == 0 {
                continue;
            }
            fates[txn] = Some(fate);
            for at in plan.writes {
                let is_to_be = |state: &KeyState| {
                    let lock = state.lock_of(client.start);
                    lock.is_some_and(|lock| {
                        !lock.is_pessimistic() && lock.min_commit_ts.0 <= fate.into()
                    })
                };
                if key(at).commit_of(client.start).is_none() && !is_to_be(key(at)) {
                    let key = KEYS[*at];
                    return Err(format!("transaction {txn} committed at {fate} but lost its write to {key}"));
                }
            }
        }
        for (txn, other) in [(0, 1), (0, 2), (1, 2)] {
            let (Some(first), Some(second)) = (fates[txn], fates[other]) else { continue };
            let is_shared = self.plans[txn].mask() & self.plans[other].mask() != 0;
            // For a pessimistic transaction, conflicts are measured from its `for_update_ts`
            // instead of its start timestamp.
            let since = |txn: usize| state.clients[txn].start.max(state.clients[txn].for_update);
            if is_shared && since(txn) < second && since(other) < first {
                return Err(format!("concurrent transactions {txn} and {other} both wrote the same key"));
            }
        }
        self.judge_reads(state, fates)
    }

    /// Checks that every client read the values committed at or before its start timestamp.
    fn judge_reads(&self, state: &State, fates: [Option<Ts>; 3]) -> Result<(), String> {
        for (reader, client) in state.clients.iter().enumerate() {
            for (key, seen) in client.seen.iter().enumerate() {
                let Some(seen) = seen else { continue };
                let wrote = |txn: &usize| {
                    let plan = &self.plans[*txn];
                    plan.mask() & !plan.leaves & 1 << key != 0
                };
                let is_visible = |txn: &usize| fates[*txn].is_some_and(|at| at <= client.start);
                let newest = (0..3).filter(wrote).filter(is_visible).max_by_key(|txn| fates[*txn]);
                if newest.map(|txn| txn as u8) != *seen {
                    let key = KEYS[key];
                    return Err(format!("transaction {reader} read {key} from writer {seen:?}, expected writer {newest:?}"));
                }
            }
        }
        Ok(())
    }
}
