//! Linearizability of registers that a log drives. Its order of writes is known, and every answer shows a place of it: that of the
//! write, or of the value that was read.
//!
//! If nothing that was shown before an operation began lies after it, and a write is at a place of its own, the log's order
//! explains every answer.

use std::collections::BTreeMap;

use super::{Verdict, Violation};

/// Registers, and what clients were told of them.
#[derive(Clone, Debug, Default)]
pub struct Registers {
    /// The last place that answers have shown, by register. Each began empty, at place 0.
    shown: BTreeMap<u64, u64>,
    /// Writes that may still be committed, by their values: their registers, and what was shown when they began.
    writes: BTreeMap<u64, (u64, u64)>,
    /// The same of reads that wait for their answers.
    reads: BTreeMap<u64, (u64, u64)>,
    /// The register and the place of every committed value.
    places: BTreeMap<u64, (u64, u64)>,
    answers: u64,
}

impl Registers {
    /// A write of `value` (not 0, never written before) begins.
    pub fn write_begins(&mut self, register: u64, value: u64) {
        self.writes.insert(value, (register, self.shown(register)));
    }

    /// Read `id` begins.
    pub fn read_begins(&mut self, register: u64, id: u64) {
        self.reads.insert(id, (register, self.shown(register)));
    }

    /// The write of `value` will never happen.
    pub fn write_failed(&mut self, value: u64) {
        self.writes.remove(&value);
    }

    /// Nobody answers read `id`.
    pub fn read_failed(&mut self, id: u64) {
        self.reads.remove(&id);
    }

    /// The write of `value` is committed at `place`.
    ///
    /// # Errors
    /// Nobody has asked for it, or what follows it was shown before it began.
    pub fn committed(&mut self, value: u64, place: u64) -> Verdict {
        let Some((register, shown)) = self.writes.remove(&value) else {
            let details = format!("value {value} at {place} is nobody's, or was said to be lost");
            return Err(Violation::new("what is committed was asked for", details));
        };
        self.places.insert(value, (register, place));
        if shown < place {
            return Ok(());
        }
        let details = format!("value {value} is at {place}, and {shown} was shown before it began");
        Err(Violation::new("writes are linearizable", details))
    }

    /// The write of `value` was acknowledged.
    pub fn written(&mut self, value: u64) {
        if let Some(&(register, place)) = self.places.get(&value) {
            self.shows(register, place);
        }
    }

    /// Read `id` was answered with `value`; 0 for the empty register.
    ///
    /// # Errors
    /// The value was never there, or another one has followed it that was shown before the read began.
    pub fn read(&mut self, id: u64, value: u64) -> Verdict {
        let Some((register, shown)) = self.reads.remove(&id) else { return Ok(()) };
        let found = if value == 0 { Some(&(register, 0)) } else { self.places.get(&value) };
        let Some(&(_, place)) = found.filter(|(written, _)| *written == register) else {
            let details = format!("value {value} of register {register} was never committed");
            return Err(Violation::new("reads give written values", details));
        };
        if place < shown {
            let details = format!(
                "register {register} had value {value} of {place}, and {shown} was shown before"
            );
            return Err(Violation::new("reads are linearizable", details));
        }
        self.shows(register, place);
        Ok(())
    }

    /// How many operations were answered.
    pub fn answers(&self) -> u64 {
        self.answers
    }

    fn shown(&self, register: u64) -> u64 {
        self.shown.get(&register).copied().unwrap_or(0)
    }

    fn shows(&mut self, register: u64, place: u64) {
        let shown = self.shown.entry(register).or_default();
        *shown = place.max(*shown);
        self.answers += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values 1 and 2 lie in register 7, at places 10 and 20. Only the first write was acknowledged.
    fn written() -> Registers {
        let mut registers = Registers::default();
        for value in [1, 2] {
            registers.write_begins(7, value);
            registers.committed(value, 10 * value).unwrap();
        }
        registers.written(1);
        registers
    }

    fn reads(registers: &mut Registers, value: u64) -> Verdict {
        registers.read_begins(7, 0);
        registers.read(0, value)
    }

    #[test]
    fn an_open_write_may_be_seen_late_but_does_not_come_and_go() {
        let mut registers = written();
        reads(&mut registers, 1).unwrap();
        registers.read_begins(7, 5);
        reads(&mut registers, 2).unwrap();
        assert!(reads(&mut registers, 1).is_err());
        registers.read(5, 1).unwrap();
        assert_eq!(registers.answers(), 4);
    }

    #[test]
    fn stale_and_invented_values_are_found() {
        assert!(reads(&mut written(), 0).is_err());
        assert!(reads(&mut written(), 3).is_err());
        let mut registers = written();
        registers.read_begins(8, 0);
        assert!(registers.read(0, 2).is_err(), "it is another register's");
    }

    #[test]
    fn writes_that_were_lost_or_come_too_late_are_found() {
        let mut registers = written();
        registers.write_begins(7, 3);
        registers.write_begins(7, 4);
        registers.write_failed(3);
        assert!(registers.committed(3, 30).is_err());
        assert!(registers.committed(4, 10).is_err());
    }
}
