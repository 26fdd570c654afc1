//! Integration tests that run a whole cluster in the test process and call its services over the
//! network.

#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod api_mode;
mod common;
mod connections;
mod coprocessor;
mod encrypted;
mod forward;
mod gc_state;
mod lock_waits;
mod members;
mod members_of_pd;
mod moves;
mod order;
mod pd;
mod pd_http;
mod place;
mod placement;
mod raw;
mod reads;
mod resolved_ts;
mod restored;
mod rights;
mod sql;
mod txn;
mod txn_gc;
mod txn_ranges;
mod txn_records;
mod txn_replicas;
