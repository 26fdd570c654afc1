//! The words that differ between output for people and output for scripts.
//!
//! Tables use the standard terms of the glossary. Scripts match on JSON and plain output, so the
//! words in those formats must never change.

use health::StoreCondition;
use serde::{Serialize, Serializer};

use super::Format;

/// A word in a command's output. It serializes as its stable form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Term {
    /// The form in tables.
    standard: &'static str,
    /// The form in JSON and plain output.
    stable: &'static str,
}

impl Term {
    // Regions.
    pub(super) const AVAILABLE: Term = Term::new("available", "serves");
    pub(super) const UNAVAILABLE: Term = Term::new("unavailable", "stands still");

    // Scheduler members.
    pub(super) const LEADER: Term = Term::new("leader", "leads");
    pub(super) const FOLLOWER: Term = Term::new("follower", "votes");
    pub(super) const LEARNER: Term = Term::new("learner", "learns");
    pub(super) const MEMBER_UNREACHABLE: Term = Term::new("unreachable", "but does not answer");

    // Backups.
    pub(super) const CHUNK: Term = Term::new("chunk", "piece");
    pub(super) const INTACT: Term = Term::new("intact", "whole");
    pub(super) const CORRUPT: Term = Term::new("corrupt or missing", "damaged");

    const fn new(standard: &'static str, stable: &'static str) -> Term {
        Term { standard, stable }
    }

    /// Returns the word to print in `format`.
    pub(super) fn text(self, format: Format) -> &'static str {
        match format {
            Format::Table => self.standard,
            Format::Json | Format::Plain => self.stable,
        }
    }
}

impl From<StoreCondition> for Term {
    fn from(condition: StoreCondition) -> Term {
        match condition {
            StoreCondition::Up => Term::new("up", "up"),
            StoreCondition::Busy => Term::new("busy", "busy"),
            StoreCondition::Unreachable => Term::new("unreachable", "unreached"),
            StoreCondition::Disconnected => Term::new("disconnected", "silent"),
            StoreCondition::Down => Term::new("down", "down"),
            StoreCondition::Decommissioning => Term::new("decommissioning", "leaving"),
            StoreCondition::Tombstone => Term::new("tombstone", "gone"),

            // These stores are still up. JSON output lists their faults separately.
            StoreCondition::Hung => Term::new("hung", "up"),
            StoreCondition::Slow => Term::new("slow", "up"),
            StoreCondition::Full => Term::new("full", "up"),
            StoreCondition::Backlogged => Term::new("backlogged", "up"),
            StoreCondition::Corrupt => Term::new("corrupt", "up"),
            StoreCondition::Partitioned => Term::new("partitioned", "up"),
            StoreCondition::Evicted => Term::new("evicted", "up"),
        }
    }
}

impl Serialize for Term {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.stable)
    }
}
