//! `tinykv._native`, the binding behind the Python client in `packaging/python`.
//!
//! Every operation returns a `Call`, which the blocking API waits for and the asyncio API polls.
//! Either way, the caller's thread drives the future. No Rust thread ever enters the interpreter, so
//! none can crash it at exit.
#![cfg(feature = "extension")]
#![forbid(unsafe_code)]

mod call;
mod cluster;
mod connection;
mod convert;
mod process;
mod reader;
mod scan;
mod txn;
mod watch;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{
        call::{Call, Wakeups},
        connection::Connection,
        process::drain,
        reader::Reader,
        scan::Scan,
        txn::Transaction,
        watch::Watch,
    };
}
