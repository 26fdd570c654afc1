//! Shared support for the integration tests and the chaos harness.
//!
//! | area | modules |
//! |---|---|
//! | nodes | [`cluster`], [`process`], [`network`], [`address`] |
//! | clients | [`patient`], [`wire`], [`http`], [`command`] |
//! | workloads | [`bank`] |
//! | waits | [`eventually`], [`WithDeadline`] |
//!
//! The modules that manage nodes return errors, because the chaos harness reports them. The other
//! helpers panic on a failure that no test expects. This crate does not link the server.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

pub mod address;
#[cfg(feature = "clients")]
pub mod bank;
pub mod cluster;
#[cfg(feature = "clients")]
pub mod command;
#[cfg(feature = "clients")]
pub mod http;
#[cfg(feature = "clients")]
pub mod network;
#[cfg(feature = "clients")]
pub mod patient;
pub mod process;
mod wait;
#[cfg(feature = "clients")]
pub mod wire;

use std::{
    io::{self, Write},
    net::TcpListener,
    pin::{Pin, pin},
    sync::atomic::{AtomicU32, Ordering},
    thread,
};

use rustix::io::Errno;
pub use wait::{WithDeadline, eventually, eventually_blocking};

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

/// Returns a new loopback network, as three octets and a dot. If the machine has only 127.0.0.1, as
/// macOS does, announces that the test is skipped and returns `None`.
pub fn loopback_network() -> Option<String> {
    const NETWORKS_MAX: u32 = 64;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    assert!(number < NETWORKS_MAX, "this process has used all of its loopback networks");

    // The process ID separates these networks from those of other test binaries.
    let index = std::process::id() * NETWORKS_MAX + number;
    let network = format!("127.{}.{}.", 1 + index / 256 % 254, index % 256);
    can_listen_on(&format!("{network}1")).then_some(network)
}

/// Returns whether this machine has the address `host`. If not, announces that the test is skipped.
pub fn can_listen_on(host: &str) -> bool {
    match TcpListener::bind((host, 0)) {
        Ok(_) => true,
        Err(error) => {
            let errno = Errno::from_io_error(&error);
            assert!(matches!(errno, Some(Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT)), "{error}");
            skip(&format!("needs the loopback address {host}"));
            false
        }
    }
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
