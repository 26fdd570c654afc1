//! Stops the process when its engine fails.
//!
//! A failed flush or compaction poisons the engine, but only the next call returns the error. An
//! idle store makes no such call, and would keep its leaders and report itself as healthy.

use std::{sync::Arc, time::Duration};

use config::StopCause;
use engine::Engine;
use rpc::{net::listen, process::Process, timer};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls `engine` until it fails or the process drains.
pub(super) async fn watch(engine: Arc<dyn Engine>, process: Process) {
    let mut tick = timer::ticks(POLL_INTERVAL);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }

        if let Err(error) = engine.check_poison() {
            process.stop(StopCause { code: error.code(), message: error.to_string() });
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use rpc::net::acceptor::Access;

    use super::*;

    #[tokio::test]
    async fn poisoned_engine_stops_idle_process() {
        let engine = engine::MemoryEngine::new();
        engine.fail_next_sync(std::io::ErrorKind::Other);
        let failure = engine.sync().unwrap_err();

        let process = Process::new(Access::default());
        watch(Arc::new(engine), process.clone()).await;
        let cause = process.stopped.borrow().clone().unwrap();
        assert_eq!(cause.message, format!("the engine stopped after a failure: {failure}"));
    }
}
