//! Adds and ranks the loads of `tinykv top`, so that the stores and their callers agree on the order.

use std::ops::AddAssign;

use crate::internal::Load;

/// The bytes and the processing time that weigh as much as one request.
const BYTES_PER_REQUEST: u64 = 2048;
const MICROS_PER_REQUEST: u64 = 50;

impl Load {
    /// Returns the load as a number of small requests.
    pub fn weight(&self) -> u64 {
        let events = self.reads + self.writes + self.conflicts + self.lock_waits;
        let bytes = self.read_bytes + self.written_bytes;
        events + bytes / BYTES_PER_REQUEST + self.process_us / MICROS_PER_REQUEST
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Load) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.conflicts += other.conflicts;
        self.lock_waits += other.lock_waits;
        self.written_bytes += other.written_bytes;
        self.process_us += other.process_us;
        self.read_bytes += other.read_bytes;
    }
}
