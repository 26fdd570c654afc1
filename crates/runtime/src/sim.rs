//! A simulated environment for tests and the simulator: a manually driven clock, and a file system
//! that loses unsynced data in a crash.
//!
//! Both are deterministic. The same calls with the same seeds produce the same results.

mod allocator;
mod clock;
mod fs;
mod image;

pub use allocator::CountingAllocator;
pub use clock::SimClock;
pub use fs::SimFs;
