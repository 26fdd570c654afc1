//! Keeps a client's GC barrier at its oldest open transaction or snapshot. The decisions are in
//! `client/gc_barrier.rs`.
//!
//! The barrier is renewed on a background thread with its own scheduler connection. An application
//! may block its runtime while a transaction is open, for example by writing to a full pipe. All
//! clients of a process share the thread, which starts with the first transaction.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use proto::internal::{
    HoldVersionsRequest, HoldVersionsResponse, placement_client::PlacementClient,
};
use tokio::{
    runtime::{Builder, Handle},
    time::{Instant, sleep},
};
use types::{Code, TimeStamp, sync::Mutex};

use super::{random_seed, scheduler::Scheduler};
use crate::{
    Result,
    gc_barrier::{Action, GcBarrier, POLL_INTERVAL, ReaderId},
};

/// The retry delay if the scheduler lacks the RPC, as PD does.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The process ID and the runtime of the background thread, or `None` if it could not be started.
static BACKGROUND: LazyLock<Option<(u32, Handle)>> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_all().build().ok()?;
    let handle = runtime.handle().clone();
    // Pass the runtime only to a running thread, because dropping it here would panic.
    let (sender, receiver) = std::sync::mpsc::channel::<tokio::runtime::Runtime>();
    let _ = std::thread::Builder::new().name("gc-barrier".to_owned()).spawn(move || {
        if let Ok(runtime) = receiver.recv() {
            runtime.block_on(std::future::pending::<()>());
        }
    });
    sender.send(runtime).map_err(|unsent| unsent.0.shutdown_background()).ok()?;
    Some((std::process::id(), handle))
});

/// Returns the runtime that renews barriers. A forked process does not have the background thread.
fn runtime() -> Option<Handle> {
    match &*BACKGROUND {
        Some((pid, runtime)) if *pid == std::process::id() => Some(runtime.clone()),
        _ => Handle::try_current().ok(),
    }
}

/// The owner of one client's barrier.
#[derive(Debug)]
pub(super) struct BarrierKeeper {
    /// The client's scheduler, whose connections belong to the application's runtime.
    scheduler: Arc<Scheduler>,
    client_id: u64,
    epoch: Instant,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    barrier: GcBarrier,
    has_task: bool,
    /// The scheduler client whose connections belong to the background thread.
    connection: Option<Arc<Scheduler>>,
}

/// Protects one timestamp from GC until it is dropped.
#[derive(Debug)]
pub(super) struct Protection {
    keeper: Arc<BarrierKeeper>,
    reader: ReaderId,
}

impl Drop for Protection {
    fn drop(&mut self) {
        self.keeper.state.lock().barrier.close(self.reader);
    }
}

impl BarrierKeeper {
    pub(super) fn new(scheduler: Arc<Scheduler>) -> Arc<BarrierKeeper> {
        let client_id = random_seed();
        let epoch = Instant::now();
        Arc::new(BarrierKeeper { scheduler, client_id, epoch, state: Mutex::default() })
    }

    /// Protects the versions that a transaction or snapshot at `ts` reads.
    pub(super) fn protect(self: &Arc<Self>, ts: TimeStamp) -> Protection {
        let mut state = self.state.lock();
        let reader = state.barrier.open(self.epoch.elapsed(), ts);
        if !state.has_task
            && let Some(runtime) = runtime()
        {
            state.has_task = true;
            runtime.spawn(Arc::clone(self).run());
        }
        Protection { keeper: Arc::clone(self), reader }
    }

    /// Maintains the barrier until no transaction or snapshot is open.
    async fn run(self: Arc<Self>) {
        loop {
            sleep(POLL_INTERVAL).await;
            let now = self.epoch.elapsed();
            let action = {
                let mut state = self.state.lock();
                let action = state.barrier.poll(now);
                state.has_task = action != Action::Stop;
                action
            };
            match action {
                Action::Set(ts) => self.set(now, ts).await,
                Action::Remove => drop(self.send(None).await),
                Action::Wait => {}
                Action::Stop => return,
            }
        }
    }

    async fn set(&self, now: Duration, ts: TimeStamp) {
        let result = self.send(Some(ts)).await;
        let barrier = &mut self.state.lock().barrier;
        match result {
            Ok(HoldVersionsResponse { protectable_min_ts, ttl_seconds }) => {
                let ttl = Duration::from_secs(ttl_seconds);
                barrier.on_set(now, ts, TimeStamp(protectable_min_ts), ttl);
            }
            Err(error) if error.code() == Code::Unsupported => {
                barrier.on_failure(now + UNSUPPORTED_RETRY_DELAY);
            }
            Err(_) => barrier.on_failure(now + POLL_INTERVAL),
        }
    }

    /// Sets the barrier to `oldest_ts`, or removes it.
    async fn send(&self, oldest_ts: Option<TimeStamp>) -> Result<HoldVersionsResponse> {
        let connection = self.state.lock().connection.take();
        let scheduler = connection.unwrap_or_else(|| Arc::new(self.scheduler.detached()));
        let request = HoldVersionsRequest {
            cluster_id: scheduler.cluster_id().0,
            client_id: self.client_id,
            oldest_ts: oldest_ts.map(|ts| ts.0),
        };
        let rpc = scheduler.call_with_failover(|channel| async move {
            PlacementClient::new(channel).hold_versions(request).await
        });
        let response = rpc.await?;
        // After a failure, the next request starts again from the client's current member list.
        self.state.lock().connection = Some(scheduler);
        Ok(response)
    }
}
