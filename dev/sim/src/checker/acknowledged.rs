//! Checks that the outcomes reported to clients are final. An acknowledged proposal must remain
//! committed at the reported index, and a proposal that was reported lost must never be committed.

use std::collections::BTreeMap;

use super::{Verdict, Violation};

/// Tracks the proposal outcomes that were reported to clients.
#[derive(Clone, Debug, Default)]
pub struct Acknowledged {
    acknowledged: BTreeMap<u64, u64>,
    lost: BTreeMap<u64, u64>,
}

impl Acknowledged {
    /// Records that proposal `id` was acknowledged at `index`.
    ///
    /// # Errors
    /// Returns a violation if the proposal was already reported lost, or was acknowledged at a
    /// different index.
    pub fn record_acknowledged(&mut self, id: u64, index: u64) -> Verdict {
        if self.lost.contains_key(&id) {
            let details = format!("proposal {id} was reported lost, then acknowledged");
            return Err(Violation::new("responses are consistent", details));
        }
        let first = *self.acknowledged.entry(id).or_insert(index);
        if first == index {
            return Ok(());
        }
        let details =
            format!("proposal {id} was acknowledged at both index {first} and index {index}");
        Err(Violation::new("responses are consistent", details))
    }

    /// Records that proposal `id`, proposed at `index`, was reported as definitely lost.
    ///
    /// # Errors
    /// Returns a violation if the proposal was already acknowledged.
    pub fn record_lost(&mut self, id: u64, index: u64) -> Verdict {
        if self.acknowledged.contains_key(&id) {
            let details = format!("proposal {id} was acknowledged, then reported lost");
            return Err(Violation::new("responses are consistent", details));
        }
        self.lost.insert(id, index);
        Ok(())
    }

    /// Returns the number of acknowledged proposals.
    pub fn count(&self) -> u64 {
        self.acknowledged.len() as u64
    }

    /// Checks the reported outcomes against the final committed log, which ends at index `last`.
    /// `id_at` returns the ID of the proposal at an index, if any.
    ///
    /// # Errors
    /// Returns a violation if an acknowledged proposal is missing from the log, or if the log
    /// contains a proposal that was reported lost.
    pub fn check(&self, last: u64, id_at: impl Fn(u64) -> Option<u64>) -> Verdict {
        for (id, index) in &self.acknowledged {
            let actual = id_at(*index);
            if *index > last || actual != Some(*id) {
                let details = format!(
                    "proposal {id} was acknowledged at index {index}, but that index holds \
                     proposal {actual:?}"
                );
                return Err(Violation::new("acknowledged proposals are durable", details));
            }
        }

        for index in 1..=last {
            if let Some(id) = id_at(index).filter(|id| self.lost.contains_key(id)) {
                let details =
                    format!("proposal {id} was reported lost, but is committed at index {index}");
                return Err(Violation::new("lost proposals never commit", details));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(ids: &'static [u64]) -> (u64, impl Fn(u64) -> Option<u64>) {
        (ids.len() as u64, move |index| ids.get(usize::try_from(index).unwrap() - 1).copied())
    }

    #[test]
    fn detects_missing_acknowledged_proposal() {
        let mut checker = Acknowledged::default();
        checker.record_acknowledged(11, 1).unwrap();
        checker.record_acknowledged(13, 3).unwrap();
        let (last, id_at) = log(&[11, 12, 13]);
        checker.check(last, id_at).unwrap();
        let (last, id_at) = log(&[11, 12]);
        assert!(checker.check(last, id_at).is_err());
        let (last, id_at) = log(&[11, 13, 12]);
        assert!(checker.check(last, id_at).is_err());
    }

    #[test]
    fn detects_commit_of_lost_proposal() {
        let mut checker = Acknowledged::default();
        checker.record_lost(12, 2).unwrap();
        let (last, id_at) = log(&[11, 13]);
        checker.check(last, id_at).unwrap();
        let (last, id_at) = log(&[11, 13, 12]);
        assert!(checker.check(last, id_at).is_err());
    }

    #[test]
    fn detects_contradictory_responses() {
        let mut checker = Acknowledged::default();
        checker.record_acknowledged(1, 1).unwrap();
        checker.record_lost(2, 2).unwrap();
        assert!(checker.record_acknowledged(1, 2).is_err());
        assert!(checker.record_lost(1, 1).is_err());
        assert!(checker.record_acknowledged(2, 2).is_err());
    }
}
