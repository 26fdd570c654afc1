//! Shared support for the integration tests and the chaos harness.
//!
//! | area | modules |
//! |---|---|
//! | nodes | [`cluster`], [`process`], [`network`], [`address`] |
//! | clients | [`patient`], [`wire`], [`http`], [`command`] |
//! | workloads | [`bank`] |
//!
//! The modules that manage nodes return errors, because the chaos harness reports them. The other
//! helpers panic on a failure that no test expects. This crate does not link the server.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

pub mod address;
pub mod bank;
pub mod cluster;
pub mod command;
pub mod http;
pub mod network;
pub mod patient;
pub mod process;
pub mod wire;

use std::{
    io::{self, Write},
    pin::{Pin, pin},
    thread,
};

/// A future that is compiled once, in this crate. Every test binary that awaits an `async fn` would
/// compile its body again.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Reports that this machine cannot run the current test, which should then return. CI counts these
/// lines. Call this on the test's own thread, which carries the test's name.
pub fn skip(reason: &str) {
    let thread = thread::current();
    let test = thread.name().expect("the test runner names its threads");

    // The runner captures only the print macros, and may have left its own line unfinished. A
    // single write keeps the output of other tests out of this line.
    let line = format!("\nSKIPPED {test}: {}\n", reason.replace('\n', " "));
    io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Runs `future` on a new runtime. Spawned tasks run on another thread, so `future` may block.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let mut output = None;
    run(pin!(async { output = Some(future.await) }));
    output.expect("the future has completed")
}

fn run(future: Pin<&mut (dyn Future<Output = ()> + '_)>) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().unwrap().block_on(future);
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use super::*;

    #[test]
    fn skip_bypasses_the_capture() {
        if env::var_os("TESTKIT_CHILD").is_some() {
            return skip("needs\nroot");
        }

        let name = "tests::skip_bypasses_the_capture";
        for threads in ["--test-threads=1", "--test-threads=2"] {
            let mut child = Command::new(env::current_exe().unwrap());
            let (_, _, stderr) =
                command::run(child.args([name, threads]).env("TESTKIT_CHILD", "1"));
            assert_eq!(stderr, format!("\nSKIPPED {name}: needs root\n"));
        }
    }
}
