//! The wire: every message and service that a peer, a client or an operator can send us.
//!
//! Messages and services are generated from the `.proto` files in `/proto`, which are the interface: names, numbers and
//! types are those of TiKV, TinyKV and etcd, and must never change. What all methods share is written by hand.
//! There is one module for each package; a service `X` has its server in `x_server::XServer` and its client in
//! `x_client::XClient`.
//!
//! Four choices hold for all of it (`build/main.rs`). Fields of type `bytes` are `Bytes`, slices of the
//! received buffer. Maps are ordered, so that a message always encodes to the same bytes. Large
//! messages that are mostly absent (region errors, key errors, locks, execution details) sit in a
//! box. Methods that a server does not implement answer UNIMPLEMENTED, as an older TiKV would; those
//! that nobody serves or calls have no code (`build/services.rs`).
//!
//! `schedulerpb.Scheduler` has no module: its messages are those of [`pdpb`], and the server
//! rewrites the path. Neither logs nor files contain these messages; their formats are our own.

#![forbid(unsafe_code)]
#![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
#![allow(clippy::all, clippy::unwrap_used)]
#![allow(rustdoc::all)]

mod batch;
mod call;
mod codec;
mod count;
mod entering;
mod leaving;
mod serve;
mod unary;
mod wire;

pub use batch::{Batch, Part};
pub use call::Caller;
pub use codec::SizedCodec;
pub use entering::{Backlog, Entering, Finding, Need, Room, Rooms};
pub use leaving::Leaving;
pub use wire::{Rest, Streamed, Wire, frame, prefixed};

macro_rules! include_proto {
    ($package:literal) => {
        include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
    };
}

pub mod apipb {
    include_proto!("apipb");
}

pub mod coprocessor {
    include_proto!("coprocessor");
}

pub mod deadlock {
    include_proto!("deadlock");
}

pub mod encryptionpb {
    include_proto!("encryptionpb");
}

pub mod eraftpb {
    include_proto!("eraftpb");
}

pub mod errorpb {
    include_proto!("errorpb");
}

pub mod etcdserverpb {
    include_proto!("etcdserverpb");
}

pub mod keyspacepb {
    include_proto!("keyspacepb");
}

pub mod kvrpcpb {
    include_proto!("kvrpcpb");
}

pub mod meta_storagepb {
    include_proto!("meta_storagepb");
}

pub mod metapb {
    include_proto!("metapb");
}

pub mod mvccpb {
    include_proto!("mvccpb");
}

pub mod pdpb {
    include_proto!("pdpb");
}

pub mod replication_modepb {
    include_proto!("replication_modepb");
}

pub mod resource_manager {
    include_proto!("resource_manager");
}

pub mod tikvpb {
    include_proto!("tikvpb");
}

pub mod tipb {
    include_proto!("tipb");
}

pub mod tinykvpb {
    include_proto!("tinykvpb");
}

pub mod tracepb {
    include_proto!("tracepb");
}

pub mod tinykv {
    /// TinyKV's four messages that differ from those in [`kvrpcpb`](crate::kvrpcpb) of the same name.
    pub mod kvrpc {
        include_proto!("tinykv.kvrpc");
    }

    /// What our own processes say to each other beyond PD's and TiKV's calls.
    pub mod internal {
        include_proto!("tinykv.internal");
    }
}

pub use tinykv::internal;

/// Package `grpc.health.v1`.
pub mod health {
    include_proto!("grpc.health.v1");
}
