//! Checks linearizability of registers that are backed by a replicated log.
//!
//! The log fixes the order of writes, so no search is needed. Every response reveals a log
//! position. A write response reveals the position of the write, and a read response reveals the
//! position of the value that was read. The history is linearizable if two conditions hold for each
//! register:
//!
//! - A read returns a value at or after the highest position that was observed before the read
//!   began.
//! - A write commits strictly after the highest position that was observed before the write began.

use std::collections::BTreeMap;

use super::{Verdict, Violation};

/// Tracks the operations on a set of registers and the responses to them.
#[derive(Clone, Debug, Default)]
pub struct Registers {
    /// The highest log position observed in any response, per register. Registers start out empty,
    /// at position 0.
    observed: BTreeMap<u64, u64>,
    /// Pending writes, keyed by value. Each entry holds the register and its highest observed
    /// position when the write began.
    writes: BTreeMap<u64, (u64, u64)>,
    /// Pending reads, keyed by ID. Each entry holds the register and its highest observed position
    /// when the read began.
    reads: BTreeMap<u64, (u64, u64)>,
    /// The register and log position of each committed value.
    positions: BTreeMap<u64, (u64, u64)>,
    responses: u64,
}

impl Registers {
    /// Records the start of a write. `value` must be unique and non-zero.
    pub fn write_started(&mut self, register: u64, value: u64) {
        self.writes.insert(value, (register, self.observed(register)));
    }

    /// Records the start of read `id`.
    pub fn read_started(&mut self, register: u64, id: u64) {
        self.reads.insert(id, (register, self.observed(register)));
    }

    /// Records that the write of `value` definitely failed.
    pub fn write_failed(&mut self, value: u64) {
        self.writes.remove(&value);
    }

    /// Records that read `id` will not get a response.
    pub fn read_failed(&mut self, id: u64) {
        self.reads.remove(&id);
    }

    /// Records that the write of `value` was committed at `position`.
    ///
    /// # Errors
    /// Returns a violation if no write of `value` is pending, or if `position` or a later position
    /// was observed before the write began.
    pub fn committed(&mut self, value: u64, position: u64) -> Verdict {
        let Some((register, observed)) = self.writes.remove(&value) else {
            let details = format!(
                "value {value} at position {position} was never written or was reported lost"
            );
            return Err(Violation::new("committed writes were requested", details));
        };
        self.positions.insert(value, (register, position));
        if observed < position {
            return Ok(());
        }
        let details = format!(
            "value {value} was committed at position {position}, but position {observed} was \
             observed before the write began"
        );
        Err(Violation::new("writes are linearizable", details))
    }

    /// Records that the write of `value` was acknowledged.
    pub fn write_acknowledged(&mut self, value: u64) {
        if let Some(&(register, position)) = self.positions.get(&value) {
            self.observe(register, position);
        }
    }

    /// Records that read `id` returned `value`, where 0 means that the register was empty.
    ///
    /// # Errors
    /// Returns a violation if the value was never committed to this register, or if a newer value
    /// was observed before the read began.
    pub fn read(&mut self, id: u64, value: u64) -> Verdict {
        let Some((register, observed)) = self.reads.remove(&id) else { return Ok(()) };
        let found = if value == 0 { Some(&(register, 0)) } else { self.positions.get(&value) };
        let Some(&(_, position)) = found.filter(|(written, _)| *written == register) else {
            let details = format!("value {value} of register {register} was never committed");
            return Err(Violation::new("reads return written values", details));
        };
        if position < observed {
            let details = format!(
                "stale read of register {register}: got value {value} from position {position}, \
                 but position {observed} was already observed"
            );
            return Err(Violation::new("reads are linearizable", details));
        }
        self.observe(register, position);
        Ok(())
    }

    /// Returns the number of completed operations.
    pub fn responses(&self) -> u64 {
        self.responses
    }

    fn observed(&self, register: u64) -> u64 {
        self.observed.get(&register).copied().unwrap_or(0)
    }

    fn observe(&mut self, register: u64, position: u64) {
        let observed = self.observed.entry(register).or_default();
        *observed = position.max(*observed);
        self.responses += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commits values 1 and 2 to register 7, at positions 10 and 20. Only the first write is
    /// acknowledged.
    fn two_writes() -> Registers {
        let mut registers = Registers::default();
        for value in [1, 2] {
            registers.write_started(7, value);
            registers.committed(value, 10 * value).unwrap();
        }
        registers.write_acknowledged(1);
        registers
    }

    fn read_returns(registers: &mut Registers, value: u64) -> Verdict {
        registers.read_started(7, 0);
        registers.read(0, value)
    }

    #[test]
    fn unacknowledged_write_stays_visible_once_read() {
        let mut registers = two_writes();
        read_returns(&mut registers, 1).unwrap();
        registers.read_started(7, 5);
        read_returns(&mut registers, 2).unwrap();
        assert!(read_returns(&mut registers, 1).is_err());
        registers.read(5, 1).unwrap();
        assert_eq!(registers.responses(), 4);
    }

    #[test]
    fn detects_stale_and_unwritten_values() {
        assert!(read_returns(&mut two_writes(), 0).is_err());
        assert!(read_returns(&mut two_writes(), 3).is_err());
        let mut registers = two_writes();
        registers.read_started(8, 0);
        assert!(registers.read(0, 2).is_err(), "value belongs to another register");
    }

    #[test]
    fn detects_commit_of_failed_or_reordered_write() {
        let mut registers = two_writes();
        registers.write_started(7, 3);
        registers.write_started(7, 4);
        registers.write_failed(3);
        assert!(registers.committed(3, 30).is_err());
        assert!(registers.committed(4, 10).is_err());
    }
}
