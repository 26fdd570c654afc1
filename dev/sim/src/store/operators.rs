//! The simulated network between the stores and the scheduler. It carries heartbeats, operator
//! steps and ids, and drops some of them. [`store_control::operator`] decides how a store executes
//! a step.

use raftstore::{
    RegionReport,
    store::{Input as StoreInput, Request, RequestKind},
};
use scheduler::{Answer, LogPosition, Order, RegionInfo, Scheduler};
use store_control::operator::{self, Action};
use types::{Bytes, Region, RegionEpoch, RegionId, StoreId};

use super::{
    machine::{Hands, Process},
    process::Event,
};
use crate::{
    counts::count,
    scheduler::{Input, Question, Then},
    world::{MachineId, Time},
};

/// The maximum one-way latency between a store and the scheduler, in microseconds.
pub(super) const CALL_TAKES: Time = 2_000;

/// A deferred response: the log position that it depends on and the callback that delivers it.
type Promise = Option<(LogPosition, Then<Process>)>;

/// Samples the latency of an RPC to machine `to`. Returns `None` if the RPC is lost.
pub(super) fn call(to: MachineId, hands: &mut Hands<'_>) -> Option<Time> {
    let is_lost = hands.network.is_blocked(hands.machine(), to) || hands.rng.chance(0.1);
    (!is_lost).then(|| 1 + hands.rng.range(0..CALL_TAKES))
}

/// Sends a request from a store to the scheduler leader.
fn ask(hands: &mut Hands<'_>, question: Question<Process>) {
    let scheduler = hands.outside.scheduler();
    if let Some(delay) = call(scheduler, hands) {
        hands.reach(delay, scheduler, Input::ForLeader(question).into());
    }
}

/// Sends a region heartbeat and delivers the operator step in the response, if there is one.
pub(super) fn report(report: RegionReport, hands: &mut Hands<'_>) {
    let tick = hands.outside.options.tick;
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
    let question = move |core: &mut Scheduler, _| -> Promise {
        let Answer { value: order, after } = core.region_heartbeat(info).ok()?;
        let then = move |hands: &mut Hands<'_>| {
            count("reports");
            if let Some(order) = order {
                deliver(order, hands);
            }
        };
        Some((after, Box::new(then)))
    };
    ask(hands, Box::new(question));
}

/// Asks the scheduler for ids to split an oversized region at `keys`.
pub(super) fn ask_split(region: Region, keys: Vec<Bytes>, hands: &mut Hands<'_>) {
    let store = hands.outside.stores[hands.machine()];
    let regions_max = hands.outside.options.regions_max;
    let question = move |core: &mut Scheduler, _| -> Promise {
        let room = regions_max.saturating_sub(core.region_count().ok()?.value);
        split(core, store, region, keys.into_iter().take(room.min(2)).collect())
    };
    ask(hands, Box::new(question));
}

/// Fetches a region's metadata from the scheduler, for a peer that has lost contact with its
/// leader.
pub(super) fn ask_region(region: RegionId, hands: &mut Hands<'_>) {
    let machine = hands.machine();
    let question = move |core: &mut Scheduler, _| -> Promise {
        let Answer { value, after } = core.get_region_by_id(region).ok()?;
        let known = Box::new(StoreInput::RegionKnown(value?.region.clone()));
        let then = move |hands: &mut Hands<'_>| {
            if let Some(delay) = call(machine, hands) {
                hands.reach(delay, machine, Event::Store(known).into());
            }
        };
        Some((after, Box::new(then)))
    };
    ask(hands, Box::new(question));
}

/// Allocates ids to split `region` at `starts`, and sends the split request to the leader on
/// `store`.
pub(super) fn split(
    core: &mut Scheduler,
    store: StoreId,
    region: Region,
    starts: Vec<Bytes>,
) -> Promise {
    let starts = operator::split_keys(&region, starts);
    let Answer { value: ids, after } =
        core.ask_batch_split(&region, u32::try_from(starts.len()).ok()?).ok()?;
    let all = |ids: &scheduler::SplitIds| {
        let of_peers = ids.peers.iter().map(|peer| peer.0);
        of_peers.chain([ids.region.0]).collect::<Vec<u64>>()
    };
    let given = ids.iter().flat_map(all).collect();
    let children = operator::split_children(starts, ids);
    let then = move |hands: &mut Hands<'_>| {
        hands.outside.judge.hears_ids(given);
        order(store, (region.id, region.epoch), RequestKind::Split { children }, hands);
    };
    Some((after, Box::new(then)))
}

/// Sends an admin request from the scheduler to a region's leader on `store`.
pub(super) fn order(
    store: StoreId,
    (region_id, epoch): (RegionId, RegionEpoch),
    kind: RequestKind,
    hands: &mut Hands<'_>,
) {
    let Some(to) = hands.outside.machine_of(store) else { return };
    let Some(delay) = call(to, hands) else { return };
    hands.outside.ordered = hands.now();
    let request = Request { token: hands.outside.token(), region_id, epoch, store_id: store, kind };
    hands.line(|| format!("sends {request:?}"));
    hands.reach(delay, to, Event::Request(Box::new(request)).into());
}

/// Delivers an operator step that the scheduler generated.
pub(super) fn deliver(given: Order, hands: &mut Hands<'_>) {
    let Order { region: id, epoch, leader, instruction } = given;
    let Some(action) = operator::action(instruction).filter(|_| hands.outside.obeys) else {
        return;
    };
    count("orders_of_the_scheduler");
    match action {
        Action::Submit(kind) => order(leader.store_id, (id, epoch), kind, hands),
        Action::SplitAt(keys) => {
            let question = move |core: &mut Scheduler, _| -> Promise {
                let region = core.get_region_by_id(id).ok()?.value?.region.clone();
                (region.epoch == epoch).then(|| split(core, leader.store_id, region, keys))?
            };
            ask(hands, Box::new(question));
        }
    }
}
