//! The `tinykv-server` binary: a store that accepts the TinyKV course's flags. See
//! `tinykv-server -help`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    tinykv::cli::set_memory_pressure_hook(allocator::set_memory_pressure);
    tinykv::cli::course::tinykv_server()
}
