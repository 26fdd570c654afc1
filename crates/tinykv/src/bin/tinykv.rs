//! The `tinykv` binary, which provides the server and all client and admin tools as subcommands.
//! See `tinykv help`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    tinykv::cli::set_memory_pressure_hook(allocator::set_memory_pressure);
    tinykv::cli::main()
}
