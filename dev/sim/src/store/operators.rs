//! The simulated network between the stores and the scheduler. It carries heartbeats, operator
//! steps and allocated IDs, and drops some messages. [`store_control::operator`] decides how a
//! store executes a step.

use raftstore::{
    RegionReport,
    store::{Input as StoreInput, Request, RequestKind},
};
use scheduler::{DispatchedStep, LogPosition, RegionInfo, Response, Scheduler};
use store_control::operator::{self, Action};
use types::{Bytes, Region, RegionEpoch, RegionId, StoreId};

use super::{
    machine::{Process, ProcessContext},
    process::Event,
};
use crate::{
    counts::count,
    scheduler::{CoreRequest, Input, Respond},
    world::{MachineId, Time},
};

/// The maximum one-way latency between a store and the scheduler, in microseconds.
pub(super) const RPC_LATENCY_MAX: Time = 2_000;

/// A deferred response: the log position that must commit first, and the callback that delivers the
/// response.
type Deferred = Option<(LogPosition, Respond<Process>)>;

/// Samples the latency of an RPC to machine `to`. Returns `None` if the RPC is lost.
pub(super) fn rpc_latency(to: MachineId, context: &mut ProcessContext<'_>) -> Option<Time> {
    let is_lost = context.network.is_blocked(context.machine(), to) || context.rng.chance(0.1);
    let lag = context.network.lag(context.machine(), to) + context.disk.condition.relay_delay;
    (!is_lost).then(|| 1 + lag + context.rng.range(0..RPC_LATENCY_MAX))
}

/// Sends a request from a store to the scheduler leader.
fn call_scheduler(context: &mut ProcessContext<'_>, request: CoreRequest<Process>) {
    let scheduler = context.harness.scheduler();
    if let Some(delay) = rpc_latency(scheduler, context) {
        context.schedule_input(delay, scheduler, Input::ForLeader(request).into());
    }
}

/// Sends a region heartbeat. If the response contains an operator step, delivers the step.
pub(super) fn send_region_heartbeat(report: RegionReport, context: &mut ProcessContext<'_>) {
    let tick = context.harness.options.tick;
    let RegionReport { region, leader, term, down_peers, pending_peers, .. } = report;
    let down_peers = down_peers.into_iter().map(|(peer, ticks)| (peer, ticks * tick / 1_000_000));
    let info = RegionInfo {
        region,
        leader: Some(leader),
        term,
        down_peers: down_peers.collect(),
        pending_peers,
        approximate_size: report.approximate_size,
        approximate_keys: report.approximate_keys,
        ..RegionInfo::default()
    };

    let request = move |core: &mut Scheduler, _| -> Deferred {
        let Response { value: step, after } = core.region_heartbeat(info).ok()?;
        let respond = move |context: &mut ProcessContext<'_>| {
            count("region_heartbeats");
            if let Some(step) = step {
                deliver(step, context);
            }
        };
        Some((after, Box::new(respond)))
    };
    call_scheduler(context, Box::new(request));
}

/// Asks the scheduler for IDs to split an oversized region at `keys`.
pub(super) fn ask_split(region: Region, keys: Vec<Bytes>, context: &mut ProcessContext<'_>) {
    let store = context.harness.stores[context.machine()];
    let regions_max = context.harness.options.regions_max;
    let request = move |core: &mut Scheduler, _| -> Deferred {
        let remaining = regions_max.saturating_sub(core.region_count().ok()?.value);
        split(core, store, region, keys.into_iter().take(remaining.min(2)).collect())
    };
    call_scheduler(context, Box::new(request));
}

/// Fetches a region's metadata from the scheduler. Falls back to the region that contains
/// `start_key`.
pub(super) fn fetch_region(region: RegionId, start_key: Bytes, context: &mut ProcessContext<'_>) {
    let machine = context.machine();
    let request = move |core: &mut Scheduler, _| -> Deferred {
        let by_id = core.get_region_by_id(region).ok().filter(|found| found.value.is_some());
        let Response { value, after } = by_id.or_else(|| core.get_region(&start_key).ok())?;
        let known = Box::new(StoreInput::RegionFetched(value?.region.clone()));
        let respond = move |context: &mut ProcessContext<'_>| {
            if let Some(delay) = rpc_latency(machine, context) {
                context.schedule_input(delay, machine, Event::Store(known).into());
            }
        };
        Some((after, Box::new(respond)))
    };
    call_scheduler(context, Box::new(request));
}

/// Tells the scheduler a store's durable log mark.
pub(super) fn report_log_mark(store: StoreId, mark: u64, context: &mut ProcessContext<'_>) {
    let request = move |core: &mut Scheduler, _| -> Deferred {
        core.witness_log_mark(store, mark);
        None
    };
    call_scheduler(context, Box::new(request));
}

/// Allocates an ID for a store that has lost its Raft log.
pub(super) fn allocate_id(context: &mut ProcessContext<'_>) {
    let machine = context.machine();
    let request = move |core: &mut Scheduler, _| -> Deferred {
        let Response { value: ids, after } = core.alloc_id(1).ok()?;
        let respond = move |context: &mut ProcessContext<'_>| {
            context.harness.checker.on_ids(vec![ids.first]);
            if let Some(delay) = rpc_latency(machine, context) {
                let input = Box::new(StoreInput::IdAllocated(ids.first));
                context.schedule_input(delay, machine, Event::Store(input).into());
            }
        };
        Some((after, Box::new(respond)))
    };
    call_scheduler(context, Box::new(request));
}

/// Allocates IDs to split `region` at `starts`, and sends the split request to the leader on
/// `store`.
pub(super) fn split(
    core: &mut Scheduler,
    store: StoreId,
    region: Region,
    starts: Vec<Bytes>,
) -> Deferred {
    let starts = operator::split_keys(&region, starts);
    let Response { value: ids, after } =
        core.ask_batch_split(&region, u32::try_from(starts.len()).ok()?).ok()?;

    let flatten_ids = |ids: &scheduler::SplitIds| {
        let peer_ids = ids.peers.iter().map(|peer| peer.0);
        peer_ids.chain([ids.region.0]).collect::<Vec<u64>>()
    };
    let allocated = ids.iter().flat_map(flatten_ids).collect();
    let children = operator::split_children(starts, ids);

    let respond = move |context: &mut ProcessContext<'_>| {
        context.harness.checker.on_ids(allocated);
        send_admin_request(
            store,
            (region.id, region.epoch),
            RequestKind::Split { children },
            context,
        );
    };
    Some((after, Box::new(respond)))
}

/// Sends an admin request from the scheduler to a region's leader on `store`.
pub(super) fn send_admin_request(
    store: StoreId,
    (region_id, epoch): (RegionId, RegionEpoch),
    kind: RequestKind,
    context: &mut ProcessContext<'_>,
) {
    let Some(to) = context.harness.machine_of(store) else { return };
    let Some(delay) = rpc_latency(to, context) else { return };
    context.harness.last_admin_request = context.now();
    let request =
        Request { token: context.harness.token(), region_id, epoch, store_id: store, kind };
    context.line(|| format!("sends {request:?}"));
    context.schedule_input(delay, to, Event::Request(Box::new(request)).into());
}

/// Delivers an operator step that the scheduler generated.
pub(super) fn deliver(step: DispatchedStep, context: &mut ProcessContext<'_>) {
    let DispatchedStep { region: id, epoch, leader, instruction } = step;
    let Some(action) = operator::action(instruction).filter(|_| context.harness.executes_operators)
    else {
        return;
    };
    count("operator_steps_delivered");
    match action {
        Action::Submit(kind) => send_admin_request(leader.store_id, (id, epoch), kind, context),
        Action::SplitAt(keys) => {
            let request = move |core: &mut Scheduler, _| -> Deferred {
                let region = core.get_region_by_id(id).ok()?.value?.region.clone();
                (region.epoch == epoch).then(|| split(core, leader.store_id, region, keys))?
            };
            call_scheduler(context, Box::new(request));
        }
    }
}
