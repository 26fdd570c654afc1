//! The tinykv client. It routes requests to regions, retries them with backoff, and runs
//! transactions.
//!
//! Applications start with [`Client`] (feature `grpc`), which provides a [`RawClient`] and a
//! [`TxnClient`].
//!
//! The routing and retry logic does no I/O. A `Call` is a state machine for one user operation,
//! from the first request to the result. The inputs of a call are store responses, transport
//! failures, scheduler responses and timers. The outputs tell a driver to send a request, query the
//! scheduler, wait, or return the result. All calls of a client share one `RegionCache`. The gRPC
//! driver (module `shell`) and the simulator execute the same outputs.
//!
//! Invariants:
//! 1. A write that may have been executed is retried only if executing it twice is safe
//!    (`request::Effect`). If the outcome of the write remains unknown, the result is
//!    [`Error::Undetermined`], never a definite failure.
//! 2. Every retry loop is bounded by the call's deadline, and every retry after the first one backs
//!    off (`backoff`).
//! 3. A timeout error carries the first error that occurred, not the last. Only corruption takes
//!    precedence over an earlier error.
//!
//! All modules except `shell` are deterministic. They do not read a clock, use a system random
//! source or depend on protobuf. Time and random seeds are passed in.
//!
//! Items that are hidden from this documentation serve the servers, the tools and the simulator.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod backoff;
#[doc(hidden)]
pub mod call;
pub mod changes;
pub mod error;
#[cfg(feature = "driver")]
mod gc_barrier;
pub mod key_mode;
pub mod keyspace;
mod mutants;
mod raw;
#[doc(hidden)]
pub mod region_cache;
#[doc(hidden)]
pub mod request;
mod scan;
#[cfg(feature = "driver")]
#[doc(hidden)]
pub mod shell;
mod swap;
pub mod txn;
pub mod watch;

#[doc(inline)]
pub use call::{AmbiguousWrites, CallOptions};
#[doc(hidden)]
pub use call::{Call, Input, Output};
pub use error::{Error, Kind, Result};
pub use key_mode::KeyLayout;
pub use keyspace::Keyspace;
#[doc(hidden)]
pub use mutants::{EXPIRY_MUTANTS, FEED_MUTANTS, MUTANTS, SERIALIZABLE_MUTANTS};
#[doc(hidden)]
pub use region_cache::RegionCache;
#[doc(inline)]
pub use request::{Checksum, Direction, ExpiringPair, Pair, TimeToLive, VersionedPair};
#[doc(hidden)]
pub use request::{Request, Response};
pub use scan::ScanOptions;
pub use swap::{Previous, SwapValue};
pub use types::{Deadline, KeyspaceState};
pub use watch::{ResumeToken, WatchEvent, WatchOptions, WatchStart};

#[cfg(feature = "driver")]
pub use ::tls::{Files as CertificateFiles, Security};
#[cfg(feature = "driver")]
#[doc(hidden)]
pub use shell::{BulkChange, BulkWrite, Existing, admin, dial, scheduler, wire};
#[cfg(feature = "driver")]
#[doc(inline)]
pub use shell::{
    Changes, Client, ClusterState, FeatureLevels, GcRound, MemberInfo, Options, RawClient,
    RawExport, RegionInfo, Scanner, Snapshot, StoreInfo, StoreLevel, StoreState, StoreStats, Sum,
    Transaction, TxnClient, Watch, WrittenKeys,
};
