//! A TiKV-compatible key-value store. This crate provides the client, the embedding API and the
//! three binaries.
//!
//! - [`Client`] connects to a cluster. The module [`client`] has its options, results and errors.
//! - [`Cluster`] runs a scheduler and stores in the current process and accepts connections from
//!   any TiKV client. It is intended for tests, which can break it with [`Faults`].
//! - [`Db`] runs a single store without networking, as an embedded database with transactions.
//!
//! `Cluster` and `Db` need the feature `lsm`, which is a default feature. With
//! `default-features = false`, the crate builds only the client.
//!
//! ```no_run
//! # async fn run() -> tinykv::Result<()> {
//! let client = tinykv::Client::connect(["127.0.0.1:2379"], Default::default()).await?.txn();
//! client.put("hello", "world").await?;
//! assert_eq!(client.get("hello").await?, Some("world".into()));
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "lsm")]
mod cluster;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod course_flags;
#[cfg(feature = "lsm")]
mod db;
mod error;

/// Runs the Rust examples of the manual as doc tests.
#[cfg(all(doctest, feature = "lsm"))]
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
pub use client::{Client, Kind, Previous, RawClient, SwapValue, TimeToLive, TxnClient};
#[cfg(feature = "lsm")]
pub use cluster::{Cluster, ClusterBuilder, Faults, Key, Node, NodeInfo, NodeState, Placement};
#[cfg(feature = "lsm")]
pub use db::{Batch, Db, DbBuilder, Iter, Snapshot, Transaction, Ttl};
pub use error::{Error, Result};
#[cfg(feature = "lsm")]
pub use server::Config;
pub use types::key::redact_keys;
pub use types::{
    ApiMode, Bytes, Cf, ClusterId, Code, Deadline, FeatureLevel, KeyMode, KeyRange, Peer, PeerId,
    PeerRole, Region, RegionEpoch, RegionId, StoreId, TimeStamp,
};

/// Builds a Tokio runtime with `threads` workers. The threads are named so that tools such as `top`
/// can identify them.
#[cfg(feature = "lsm")]
fn runtime(threads: usize) -> Result<tokio::runtime::Runtime> {
    // Tokio's blocking threads take turns, so a few periodic jobs keep dozens of them alive for
    // Tokio's default of 10 s. Each thread keeps its own free memory in the allocator.
    const BLOCKING_THREAD_IDLE: std::time::Duration = std::time::Duration::from_secs(1);

    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("tinykv-net")
        .thread_keep_alive(BLOCKING_THREAD_IDLE)
        .enable_all()
        .build()
        .map_err(|error| Error::new(Code::DiskIo, format!("cannot start threads: {error}")))
}
