//! The `tinyscheduler-server` binary: a scheduler that accepts the TinyKV course's flags. See
//! `tinyscheduler-server -help`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    tinykv::cli::set_memory_pressure_hook(allocator::set_memory_pressure);
    tinykv::cli::course::tinyscheduler_server()
}
