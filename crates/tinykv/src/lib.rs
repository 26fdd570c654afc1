//! A TiKV-compatible key-value store. This crate provides the client, the embedding API and the
//! three binaries.
//!
//! - [`Client`] connects to a cluster. The module [`client`] has its options, results and errors.
//! - [`Cluster`] runs a scheduler and stores in the current process and accepts connections from
//!   any TiKV client. It is intended for tests, which can break it with [`Faults`].
//! - [`Db`] runs a single store without networking, as an embedded database with transactions.
//!
//! ```
//! # fn main() -> tinykv::Result<()> {
//! # let dir = std::env::temp_dir().join(format!("tinykv-doc-{}", std::process::id()));
//! let db = tinykv::Db::open(&dir)?;
//! db.put("hello", "world")?;
//! assert_eq!(db.get("hello")?.as_deref(), Some(&b"world"[..]));
//! # drop(db);
//! # let _ = std::fs::remove_dir_all(&dir);
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
mod cluster;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod course_flags;
mod db;
mod error;

/// Runs the Rust examples of the manual as doc tests.
#[cfg(doctest)]
mod manual {
    #[doc = include_str!("../../../docs/clients/rust.md")]
    struct Rust;
    #[doc = include_str!("../../../docs/clients/embedding.md")]
    struct Embedding;
    #[doc = include_str!("../../../docs/clients/testing.md")]
    struct Testing;
    #[doc = include_str!("../../../docs/clients/retries.md")]
    struct Retries;
}

#[doc(inline)]
pub use ::client;
pub use client::{Client, RawClient, TxnClient};
pub use cluster::{Cluster, ClusterBuilder, Faults, Key, Node, NodeInfo, NodeState, Placement};
pub use db::{Batch, Db, DbBuilder, Iter, KeyBounds, Snapshot, Transaction};
pub use error::{Error, Result};
pub use server::Config;
pub use types::key::redact_keys;
pub use types::{
    ApiMode, Bytes, Cf, ClusterId, Code, FeatureLevel, KeyMode, KeyRange, Peer, PeerId, PeerRole,
    Region, RegionEpoch, RegionId, StoreId, TimeStamp,
};

use tokio::runtime::{Builder, Runtime};

/// Builds a Tokio runtime with `threads` workers. The threads are named so that tools such as `top`
/// can identify them.
fn runtime(threads: usize) -> Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("tinykv-net")
        .enable_all()
        .build()
        .map_err(|error| Error::new(Code::DiskIo, format!("cannot start threads: {error}")))
}
