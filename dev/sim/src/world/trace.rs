//! The event trace: a running hash of all events, plus optional text output.
//!
//! Two runs with the same hash executed the same events. The hash is not cryptographic, because it
//! only needs to detect accidental nondeterminism.

use crate::hash::{fingerprint, mix};

use super::queue::Time;

/// Whether the trace is printed as text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TraceText {
    /// Only computes the hash.
    #[default]
    Off,
    /// Prints each line to stdout immediately, so that the output survives a panic.
    Print,
}

/// A value that can be recorded in the trace hash.
pub trait Traced {
    /// Returns a number that identifies the value in the trace hash.
    fn number(&self) -> u64;
}

impl Traced for raft::Message {
    fn number(&self) -> u64 {
        let raft::Message { from, to, term, body } = self;
        mix(fingerprint(body.name().as_bytes()) ^ from ^ to << 8 ^ term << 16)
    }
}

/// Records the events of a run.
#[derive(Clone, Debug)]
pub struct Trace {
    hash: u64,
    events: u64,
    text: TraceText,
}

impl Trace {
    /// Creates an empty trace.
    pub fn new(text: TraceText) -> Trace {
        Trace { hash: 0x243f_6a88_85a3_08d3, events: 0, text }
    }

    /// Returns the hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the number of events so far, which is also the number of the latest event.
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Records the start of an event, identified by `kind` and `details`.
    pub fn event(&mut self, now: Time, kind: u64, details: [u64; 2]) {
        self.events += 1;
        self.note(now ^ kind.rotate_left(56));
        self.note(details[0]);
        self.note(details[1]);
    }

    /// Mixes an effect of the current event into the hash.
    pub fn note(&mut self, value: u64) {
        self.hash = mix(self.hash ^ value);
    }

    /// Returns true if [`line`](Trace::line) prints anything. Callers can check this to avoid
    /// building expensive output.
    pub fn is_printed(&self) -> bool {
        self.text == TraceText::Print
    }

    /// Prints a trace line with the event number and the time in milliseconds, if printing is
    /// enabled.
    pub fn line(&self, now: Time, message: impl FnOnce() -> String) {
        if self.is_printed() {
            let millis = now / 1000;
            let micros = now % 1000;
            println!("{:>8} {millis:>8}.{micros:03} {}", self.events, message());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_depends_on_event_fields_and_order() {
        let hash = |events: &[(u64, u64, [u64; 2])]| {
            let mut trace = Trace::new(TraceText::Off);
            for &(now, kind, details) in events {
                trace.event(now, kind, details);
            }
            trace.hash()
        };

        let base = hash(&[(1, 2, [3, 4]), (5, 6, [7, 8])]);
        assert_eq!(base, hash(&[(1, 2, [3, 4]), (5, 6, [7, 8])]));
        for other in [
            hash(&[(5, 6, [7, 8]), (1, 2, [3, 4])]),
            hash(&[(0, 2, [3, 4]), (5, 6, [7, 8])]),
            hash(&[(1, 0, [3, 4]), (5, 6, [7, 8])]),
            hash(&[(1, 2, [4, 3]), (5, 6, [7, 8])]),
            hash(&[(1, 2, [3, 4])]),
        ] {
            assert_ne!(base, other);
        }
    }
}
