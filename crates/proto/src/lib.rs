//! The protobuf messages and gRPC services that tinykv uses with clients, operators and other
//! nodes, together with the gRPC runtime and its memory quotas.
//!
//! Messages and services are generated from the `.proto` files in `/proto`. Their names, field
//! numbers and types match those of TiKV, TinyKV and etcd, and must never change. Each package is a
//! module. A service `X` has its server in `x_server::XServer` and its client in
//! `x_client::XClient`.
//!
//! The runtime that all methods share is not generated. It frames messages ([`Wire`]), dispatches
//! calls, and decodes large batches in parts ([`Batch`]). [`RequestQuota`] limits the memory of
//! incoming requests, and [`ResponseQuota`] tracks the memory of responses until they are sent.
//!
//! The generated code follows four rules (see `build/main.rs`):
//!
//! - `bytes` fields are `Bytes` slices of the receive buffer.
//! - Maps are ordered, so a message always encodes to the same bytes.
//! - Large messages that are usually absent (region errors, key errors, locks and execution
//!   details) are boxed.
//! - Methods that a server does not implement return UNIMPLEMENTED, as an older TiKV would. No code
//!   is generated for methods that tinykv neither serves nor calls (see `build/unused.rs`).
//!
//! `schedulerpb.Scheduler` has no module, because it uses the [`pdpb`] messages and the server
//! rewrites its paths. Logs and data files use tinykv's own formats, not these messages. The only
//! exception is a resource group, which is a value in the etcd API that clients decode.

#![forbid(unsafe_code)]
#![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
#![allow(clippy::all, clippy::unwrap_used)]
#![allow(rustdoc::all)]

mod batch;
mod call;
mod codec;
mod count;
mod load;
mod request_quota;
mod response_quota;
mod response_stream;
mod serve;
mod unary;
mod wire;

pub use batch::{Batch, Part};
pub use call::Caller;
pub use prost::Message;
pub use request_quota::{
    Backlog, CallPermits, MemoryDemand, Permit, PermitFuture, RequestQuota, StreamPermits,
};
pub use response_quota::ResponseQuota;
pub use serve::{ResponseFuture, ServerOptions, streaming as serve_streaming};
pub use wire::{Rest, Streamed, Wire, frame};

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

pub mod import_sstpb {
    include_proto!("import_sstpb");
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
    /// The four TinyKV messages that differ from their namesakes in [`kvrpcpb`](crate::kvrpcpb).
    pub mod kvrpc {
        include_proto!("tinykv.kvrpc");
    }

    /// Internal RPCs between tinykv nodes, which have no equivalent in PD or TiKV.
    pub mod internal {
        include_proto!("tinykv.internal");
    }
}

pub use tinykv::internal;

/// The standard gRPC health service, `grpc.health.v1`.
pub mod health {
    include_proto!("grpc.health.v1");
}
