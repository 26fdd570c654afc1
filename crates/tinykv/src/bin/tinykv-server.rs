//! The `tinykv-server` binary: a store that accepts the TinyKV course's flags. See
//! `tinykv-server -help`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    tinykv::cli::when_memory_is_short(allocator::memory_is_short);
    tinykv::cli::course::tinykv_server()
}
