//! Integration tests that run a whole cluster in the test process and call its services over the
//! network.

#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod address_changes;
mod api_mode;
mod authorization;
mod change_feed;
mod cold_reads;
mod common;
mod compression;
mod connections;
mod coprocessor;
mod data_api;
mod encrypted;
mod etcd;
mod forward;
mod gc_state;
mod ingest;
mod lock_waits;
mod log_compression;
mod members;
mod members_of_pd;
mod old_peers;
mod overload;
mod pd;
mod pd_http;
mod pipelined;
mod placement;
mod raw;
mod reads;
mod refusals;
mod registration;
mod resolved_ts;
mod resource_groups;
mod restored;
mod sql;
mod startup_order;
mod traffic;
mod txn;
mod txn_deadlines;
mod txn_gc;
mod txn_invalid_keys;
mod txn_ranges;
mod txn_records;
mod txn_replicas;
