//! Connects the stores' [`Activity`] to the scheduler's [`ClusterActivity`], like the servers. Also
//! checks that a store's persisted bound covers every timestamp that the store has served.

use std::collections::BTreeMap;

use client::txn::Command;
use scheduler::ClusterActivity;
use storage::Storage;
use store_control::Activity;
use types::{RequestContext, StoreId, TimeStamp};

use super::{
    Effect, TxnPort,
    port::{self, Sender},
};
use crate::{
    counts::count,
    store::{machine::ProcessContext, world::World},
    swarm::SECOND,
    world::{MachineId, ProcessId},
};

/// The state of idle mode outside the stores.
#[derive(Default)]
pub(in crate::store) struct IdleMode {
    /// The state of the latest scheduler process on each machine.
    schedulers: BTreeMap<MachineId, (ProcessId, ClusterActivity)>,
    /// The persisted bound of each store at its last check.
    bounds: BTreeMap<StoreId, TimeStamp>,
    /// The highest timestamp that a store with a persisted bound has served.
    pub(in crate::store) served_ts: TimeStamp,
}

/// Reports a store's activity once a second, like the server's health task.
pub(in crate::store) async fn report_activity(storage: Storage, activity: Activity, port: TxnPort) {
    let store = storage.ident().store_id;
    loop {
        port.sleep(SECOND).await;
        let (reply, response) = port::oneshot();
        port.emit(Effect::ReportActivity {
            store,
            has_clients: activity.take_has_clients(),
            reply,
        });
        let is_idle = port::either(response, port.sleep(2 * SECOND)).await;
        activity.on_response(&storage, is_idle.ok().flatten());
    }
}

/// Returns the timestamp at which a successful command has read or committed. A stale read relies
/// on the bound of the store that has resolved its timestamp.
pub(super) fn served_ts(context: &RequestContext, command: &Command) -> Option<TimeStamp> {
    let ts = match command {
        Command::Get { at, .. }
        | Command::BatchGet { at, .. }
        | Command::Scan { at, .. }
        | Command::Count { at, .. } => at.version,
        Command::Commit { commit_ts, .. } => *commit_ts,
        _ => return None,
    };
    (!context.stale_read && ts != TimeStamp::MAX).then_some(ts)
}

/// Records that a client has used the scheduler process.
pub(super) fn on_client(context: &mut ProcessContext<'_>) {
    cluster_activity(context).on_client();
}

fn cluster_activity<'a>(context: &'a mut ProcessContext<'_>) -> &'a ClusterActivity {
    let pid = context.pid();
    let new = || (pid, ClusterActivity::default());
    let entry = context.harness.idle_mode.schedulers.entry(pid.machine).or_insert_with(new);
    if entry.0 != pid {
        *entry = new();
    }
    &entry.1
}

impl World {
    /// Sends a store's report to the scheduler leader, which responds whether the cluster is idle.
    pub(super) fn report_activity(
        &mut self,
        store: StoreId,
        has_clients: bool,
        reply: Sender<bool>,
    ) {
        if !self.harness.machine_of(store).is_some_and(|machine| self.reaches_scheduler(machine)) {
            return;
        }

        self.call_scheduler(Box::new(move |core, now| {
            let respond = move |context: &mut ProcessContext<'_>| {
                if has_clients {
                    on_client(context);
                }
                reply.send(cluster_activity(context).is_idle(now.monotonic));
            };
            Some((core.position(), Box::new(respond)))
        }));
    }

    /// Checks that a scheduler which recovers from this store's disk would resume above `ts`.
    pub(super) fn check_served_ts(&mut self, store: StoreId, ts: TimeStamp) {
        let mut bound = self.harness.idle_mode.bounds.get(&store).copied().unwrap_or_default();
        if ts > bound {
            let machine = self.harness.machine_of(store).expect("the run should wipe no disk");
            let Some(process) = self.store(machine) else { return };
            // The driver stops a store whose disk has failed, and checks that a fault explains it.
            let Ok(seen) = storage::seen_on_disk(&*self.disk(machine).engine(), &process.log)
            else {
                return;
            };
            bound = seen.timestamp_bound;
        }

        // A new store promises nothing until it has persisted its first timestamp.
        if bound == TimeStamp::ZERO {
            return;
        }

        count("served_timestamps_checked");
        if ts > bound {
            let details = format!("store {store} has served {ts}, but its bound is {bound}");
            self.harness.checker.fail("the persisted bound covers served timestamps", details);
        }

        let idle_mode = &mut self.harness.idle_mode;
        idle_mode.bounds.insert(store, bound);
        idle_mode.served_ts = idle_mode.served_ts.max(ts);
    }
}
