//! Checks what the clients of the etcd API observe. The checker never looks inside a member.

use std::collections::BTreeMap;

use scheduler::etcd::{KeyValue, LeaseId, Revision};
use types::Bytes;

use crate::{
    checker::{Verdict, Violation},
    world::Time,
};

/// The combined observations of all clients.
#[derive(Debug, Default)]
pub(super) struct Checker {
    /// The highest revision that any client has seen.
    pub(super) revision: Revision,
    /// When `revision` last increased.
    pub(super) last_change: Time,
    /// The highest revision that any client has asked to compact to.
    pub(super) compaction_max: Revision,
    /// Every version of a key that a client has seen.
    versions: BTreeMap<(Revision, Bytes), KeyValue>,
    /// The lease of the last election winner, and the time until which it relies on that lease.
    winner: Option<(LeaseId, Time)>,
}

/// Returns a violation of `property` unless `holds` is true.
pub(super) fn ensure(
    holds: bool,
    property: &'static str,
    details: impl FnOnce() -> String,
) -> Verdict {
    if holds { Ok(()) } else { Err(Violation::new(property, details())) }
}

impl Checker {
    /// Checks the revision of a response. `min_revision` was the highest revision when the request
    /// began.
    pub(super) fn on_revision(
        &mut self,
        min_revision: Revision,
        revision: Revision,
        now: Time,
    ) -> Verdict {
        if self.revision < revision {
            self.revision = revision;
            self.last_change = now;
        }
        ensure(min_revision <= revision, "revisions never go back", || {
            format!("got revision {revision} after a client had seen {min_revision}")
        })
    }

    /// Checks a pair from a read or an event against all earlier sightings.
    pub(super) fn on_version(&mut self, kv: &KeyValue) -> Verdict {
        let known = self.versions.entry((kv.mod_revision, kv.key.clone())).or_insert(kv.clone());
        ensure(known == kv, "a revision never changes", || format!("saw {known:?} and {kv:?}"))
    }

    /// Notes that the holder of `lease` acts as the winner from `now` until `until`.
    pub(super) fn on_winner(&mut self, lease: LeaseId, now: Time, until: Time) -> Verdict {
        let rival = self.winner.filter(|&(other, until)| other != lease && now < until);
        self.winner = Some((lease, until));
        ensure(rival.is_none(), "an election has one winner", || {
            format!("lease {lease} wins at {now}, but the last winner and its end are {rival:?}")
        })
    }

    /// Notes that the holder of `lease` no longer acts as the winner.
    pub(super) fn on_resigned(&mut self, lease: LeaseId) {
        self.winner.take_if(|(winner, _)| *winner == lease);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn property(verdict: Verdict) -> Option<&'static str> {
        verdict.err().map(|violation| violation.property)
    }

    #[test]
    fn planted_violations_are_found() {
        let mut checker = Checker::default();
        assert_eq!(property(checker.on_revision(5, 5, 0)), None);
        assert_eq!(property(checker.on_revision(5, 4, 0)), Some("revisions never go back"));

        let kv = KeyValue { key: "k".into(), mod_revision: 2, ..KeyValue::default() };
        assert_eq!(property(checker.on_version(&kv)), None);
        let other = KeyValue { value: "other".into(), ..kv };
        assert_eq!(property(checker.on_version(&other)), Some("a revision never changes"));

        assert_eq!(property(checker.on_winner(1, 0, 10)), None);
        assert_eq!(property(checker.on_winner(2, 10, 20)), None);
        assert_eq!(property(checker.on_winner(3, 19, 30)), Some("an election has one winner"));
    }
}
