//! The `tinykv` binary, which provides the server and all client and admin tools as subcommands.
//! See `tinykv help`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    tinykv::cli::when_memory_is_short(allocator::memory_is_short);
    tinykv::cli::main()
}
