//! The real clock and file system.
//!
//! No other module reads the system clocks. I/O drivers (shells) access the OS through
//! [`Clock`](crate::Clock) and [`Fs`](crate::Fs).

mod anchored;
mod clock;
mod fs;
mod replace;

pub use anchored::AnchoredFs;
pub use clock::RealClock;
pub use fs::{RealFs, disk_space};
pub use replace::{Access, replace_file};
