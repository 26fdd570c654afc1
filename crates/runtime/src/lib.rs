//! Abstractions over the operating system: time, random numbers, files and threads.
//!
//! Cores, the pure state machines, use none of these abstractions and take time and randomness as
//! inputs (see docs/internals/architecture.md). Shells, their I/O drivers, are generic over
//! [`Clock`] and [`Fs`], so tests and the simulator can run the same code in a simulated
//! environment. [`real`] has the OS implementations. [`sim`] has a manually driven clock and a file
//! system that loses unsynced data in a crash.

mod backoff;
pub mod blocking;
mod checksum;
pub mod clock;
pub mod file_guard;
pub mod fs;
mod log_limiter;
pub mod notify;
pub mod offload;
pub mod platform;
pub mod pool;
mod rate;
pub mod real;
pub mod retry_fs;
pub mod rng;
pub mod sim;
pub mod task;
#[cfg(all(feature = "testing", target_os = "linux"))]
pub mod testing;
pub mod wait;

pub use backoff::Backoff;
pub use checksum::crc32c_append;
pub use clock::Clock;
pub use fs::{File, Fs};
pub use log_limiter::LogLimiter;
pub use notify::Notifier;
pub use pool::Pool;
pub use rate::RateLimiter;
pub use rng::Rng;
