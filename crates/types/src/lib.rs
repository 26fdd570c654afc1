//! The basic types shared by all tinykv crates.
//!
//! - A **store** is one storage server with its own data directory ([`StoreId`]).
//! - A **region** is a contiguous key range and the unit of replication ([`Region`],
//!   [`RegionEpoch`]).
//! - A **peer** is a region's replica on one store ([`Peer`]).
//! - A **timestamp** has 46 bits of milliseconds and an 18-bit logical counter ([`TimeStamp`]).
//! - A **column family** is one of three ordered maps that can be written in one atomic batch
//!   ([`Cf`]).
//! - A **modification** is a single put or delete ([`Modify`]). A write is a list of modifications.
//! - A **request context** names the region, epoch and peer that a request is addressed to
//!   ([`RequestContext`]).
//! - A **region error** explains why the addressed peer did not serve the request
//!   ([`RegionError`]).
//!
//! This crate does no I/O and uses no threads or clocks. [`codec`] encodes the data that is
//! persisted or sent between stores, and [`limits`] defines the system's limits.
#![forbid(unsafe_code)]

pub mod api;
pub mod barrier;
pub mod catalogue;
pub mod cf;
pub mod changes;
pub mod codec;
pub mod context;
pub mod deadline;
pub mod error;
pub mod health;
pub mod histogram;
pub mod ids;
pub mod incarnation;
pub mod integrity;
pub mod inventory;
pub mod key;
pub mod keyspace;
pub mod level;
pub mod limits;
pub mod marks;
pub mod modify;
pub mod parse;
pub mod region;
pub mod replicas;
pub mod safe_points;
pub mod seen;
pub mod standby;
pub mod sync;
pub mod timestamp;

pub use api::{ApiMode, ApiVersion, KeyMode};
pub use bytes::Bytes;
pub use catalogue::Code;
pub use cf::Cf;
pub use context::RequestContext;
pub use deadline::Deadline;
pub use error::{ErrorClass, RegionError};
pub use health::{DiskLevel, HealthReport};
pub use histogram::Histogram;
pub use ids::{ClusterId, PeerId, RegionId, StoreId};
pub use incarnation::{Incarnation, RegistrationState};
pub use inventory::{Inventory, LogPoint, Replica, ReplicaContents};
pub use key::KeyRange;
pub use keyspace::KeyspaceState;
pub use level::FeatureLevel;
pub use modify::Modify;
pub use region::{Peer, PeerRole, Region, RegionEpoch};
pub use replicas::{ReplicaOverrides, ReplicaSegment};
pub use seen::Seen;
pub use timestamp::TimeStamp;
