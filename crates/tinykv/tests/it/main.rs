//! Integration tests, built as a single binary. They exercise tinykv both as a library with an
//! embedded cluster and as real processes.
#![expect(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod addresses;
mod admin_failover;
mod api_mode;
mod backup;
mod backup_coverage;
mod backup_follow;
mod backup_kills;
mod backup_restore;
mod canary;
mod cli_data;
mod cli_text;
mod client_limits;
mod client_model;
mod compat;
mod copy;
mod crash;
mod dashboard;
mod data_api;
mod db;
mod diagnostics;
mod embedded;
mod encrypted;
mod exchange;
mod faults;
mod former_names;
mod full_disk;
mod gc;
mod key_mode;
mod keyspaces;
mod live_settings;
mod local_cluster;
mod logs;
mod lost_scheduler;
mod merges;
mod ok_to_stop;
mod operations;
mod pessimistic_locks;
mod probes;
mod processes;
mod readme;
mod reference;
#[expect(deprecated, reason = "released programs use the former names")]
mod released;
mod schedulers;
mod serializable;
mod standby;
mod store_health;
mod tidb;
mod transactions;
mod unattended;
mod verify;
mod watch;
mod workload;
