//! The `tinyscheduler-server` binary: a scheduler that accepts the TinyKV course's flags. See
//! `tinyscheduler-server -help`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    tinykv::cli::when_memory_is_short(allocator::memory_is_short);
    tinykv::cli::course::tinyscheduler_server()
}
