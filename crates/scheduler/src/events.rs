//! Notable changes to the cluster, for the dashboard's timeline.
//!
//! The leader derives most events from the records that it commits. Events are not persisted, and
//! no scheduling decision depends on them. Recording is off until the shell enables it.
//!
//! The shell also logs operator events. They have a second queue, so that the log does not depend
//! on whether or when the dashboard takes its events.

use std::{collections::VecDeque, time::Duration};

use types::{Bytes, FeatureLevel, KeyRange, Peer, Region, RegionId, StoreId};

use crate::{
    Member, OperatorInfo, Record, Store, StoreState,
    cluster::Cluster,
    extension::Extension,
    gc::TimeSteps,
    member::Members,
    stores::{
        Stores,
        eviction::{AutomaticEvictions, ManualEvictions},
        labels::ExclusiveStoreIds,
    },
};

/// The number of queued events at which region and operator events are dropped. Other events are
/// dropped at twice this number. The shell takes the events every second.
const QUEUED_MAX: usize = 1024;

/// The number of split regions to remember. The parts of a split are reported within seconds.
const PARENTS_MAX: usize = 16;

/// A notable change to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A region was split.
    Split {
        /// The region before the split.
        region: RegionId,
        /// The new boundary.
        key: Bytes,
    },
    /// A region absorbed its right neighbour.
    Merged {
        /// The region that remains.
        left: RegionId,
        /// The region that disappeared.
        right: RegionId,
    },
    /// A region has a leader on another store.
    LeaderChanged {
        /// The region.
        region: RegionId,
        /// The store of the previous leader, if known.
        from: Option<StoreId>,
        /// The store of the new leader.
        to: StoreId,
    },
    /// An operator started or ended, depending on its status.
    Operator(OperatorInfo),
    /// A store joined the cluster at the given address.
    StoreJoined(StoreId, String),
    /// A store restarted at the given address.
    StoreRestarted(StoreId, String),
    /// A store entered the given lifecycle state.
    StoreState(StoreId, StoreState),
    /// A member joined the scheduler group.
    MemberAdded(Member),
    /// The member with the given ID left the scheduler group.
    MemberRemoved(u64),
    /// A setting changed at run time.
    Setting {
        /// The setting's name without its section.
        name: String,
        /// The new value.
        value: String,
    },
    /// The cluster's feature level was raised.
    LevelRaised(FeatureLevel),
}

/// The events since they were last taken.
#[derive(Debug, Default)]
pub struct Events {
    /// The events, oldest first, each with the monotonic time of the preceding tick.
    pub events: Vec<(Duration, Event)>,
    /// The number of events that were dropped because the queue was full.
    pub dropped: u64,
}

impl Events {
    /// Appends an event, or counts it as dropped if `limit` events are queued.
    fn push(&mut self, now: Duration, event: Event, limit: usize) {
        if self.events.len() < limit {
            self.events.push((now, event));
        } else {
            self.dropped += 1;
        }
    }
}

/// Queues events while recording is enabled.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    is_enabled: bool,
    queue: Events,
    /// The operator events that the shell has not logged yet, or `None` if no shell logs them.
    unlogged: Option<Events>,
    /// The regions that were split most recently. The first reported part of a split evicts its
    /// parent from the region tree, so the tree cannot tell where the other parts came from.
    parents: VecDeque<(RegionId, KeyRange)>,
}

impl Recorder {
    /// Queues the event that `event` builds, unless recording is off or the queue is full.
    fn record(&mut self, now: Duration, event: impl FnOnce() -> Event) {
        if !self.is_enabled {
            return;
        }

        let event = event();
        let limit = match event {
            Event::Split { .. }
            | Event::Merged { .. }
            | Event::LeaderChanged { .. }
            | Event::Operator(_) => QUEUED_MAX,
            _ => 2 * QUEUED_MAX,
        };
        self.queue.push(now, event, limit);
    }

    /// Records the start or the end of an operator, for both the dashboard and the log.
    pub(crate) fn record_operator(&mut self, now: Duration, info: impl Fn() -> OperatorInfo) {
        self.record(now, || Event::Operator(info()));
        self.queue_for_log(now, info);
    }

    /// Records an operator event only for the log.
    pub(crate) fn queue_for_log(&mut self, now: Duration, info: impl FnOnce() -> OperatorInfo) {
        if let Some(unlogged) = &mut self.unlogged {
            unlogged.push(now, Event::Operator(info()), QUEUED_MAX);
        }
    }

    /// Starts recording events.
    pub(crate) fn record_events(&mut self) {
        self.is_enabled = true;
    }

    /// Takes the events that were recorded since the previous call.
    pub(crate) fn take_events(&mut self) -> Events {
        std::mem::take(&mut self.queue)
    }

    /// Starts queuing operator events for the shell's log.
    pub(crate) fn enable_operator_log(&mut self) {
        self.unlogged.get_or_insert_default();
    }

    /// Takes the operator events that were queued for the log since the previous call.
    pub(crate) fn take_unlogged_events(&mut self) -> Events {
        let unlogged = self.unlogged.as_mut();
        unlogged.map(std::mem::take).unwrap_or_default()
    }

    /// Takes over the events of a deposed leader's state, so that its reload does not lose them.
    pub(crate) fn inherit_events(&mut self, deposed: Recorder) {
        self.queue = deposed.queue;
        self.unlogged = deposed.unlogged;
    }

    /// Records the events that `record` causes. The caller must not have applied the record yet.
    pub(crate) fn observe_record(
        &mut self,
        cluster: &Cluster,
        stores: &Stores,
        members: &Members,
        record: &Record,
        now: Duration,
    ) {
        if !self.is_enabled {
            return;
        }

        let setting = |name: &str, value| Event::Setting { name: name.to_owned(), value };
        let events = match record {
            Record::RegionPut { region, leader } => self.region_events(cluster, region, *leader),
            Record::StorePut(store) => store_events(stores, store),
            Record::SettingPut { name, value } => match name.as_str() {
                // Evictions are reported with the other faults of their stores.
                ManualEvictions::NAME | AutomaticEvictions::NAME => return,
                TimeSteps::NAME | ExclusiveStoreIds::NAME => return,
                _ => vec![setting(name, value.clone())],
            },
            // The bootstrap sets both before any region has sent a heartbeat.
            Record::ConfigPut(_) | Record::LevelRaised(_) if cluster.regions.reported() == 0 => {
                return;
            }
            Record::ConfigPut(config) => {
                vec![setting("max-replicas", config.max_peer_count.to_string())]
            }
            Record::LevelRaised(level) => {
                vec![Event::LevelRaised(*level)]
            }
            Record::MemberPut(member) if !members.all().contains_key(&member.id) => {
                vec![Event::MemberAdded(member.clone())]
            }
            Record::MemberRemoved { id } if members.all().contains_key(id) => {
                vec![Event::MemberRemoved(*id)]
            }
            _ => return,
        };

        for event in events {
            self.record(now, || event);
        }
    }

    fn region_events(
        &mut self,
        cluster: &Cluster,
        region: &Region,
        leader: Option<Peer>,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        let range = &region.range;
        let known = cluster.regions.get(region.id).cloned();
        if known.as_ref().is_none_or(|known| known.region.range != *range) {
            let overlapping = cluster.regions.overlapping(range).map(|other| &other.region);
            let absorbed = overlapping
                .filter(|other| other.id != region.id && range.start < other.range.start);
            events.extend(absorbed.map(|right| Event::Merged { left: region.id, right: right.id }));
            events.extend(
                [&range.start, &range.end].into_iter().filter_map(|key| self.split(cluster, key)),
            );
        }

        if let (Some(known), Some(to)) = (known, leader.map(|leader| leader.store_id))
            && !known.is_led_by(to)
        {
            let from = known.leader.map(|leader| leader.store_id);
            events.push(Event::LeaderChanged { region: region.id, from, to });
        }
        events
    }

    /// Returns a split event if `key` is a new boundary inside a known region.
    fn split(&mut self, cluster: &Cluster, key: &Bytes) -> Option<Event> {
        let regions = &cluster.regions;
        if key.is_empty() || regions.is_boundary(key) {
            return None;
        }

        let parents = &mut self.parents;
        if let Some(parent) = regions.find(key) {
            parents.truncate(PARENTS_MAX - 1);
            parents.push_front((parent.region.id, parent.region.range.clone()));
        }
        let (region, _) =
            parents.iter().find(|(_, range)| range.start < key && range.contains(key))?;
        Some(Event::Split { region: *region, key: key.clone() })
    }
}

fn store_events(stores: &Stores, store: &Store) -> Vec<Event> {
    let id = store.id;
    let address = store.address.clone();
    let Some(known) = stores.all().get(&id).map(|known| &known.store) else {
        return vec![Event::StoreJoined(id, address)];
    };

    let mut events = Vec::new();
    if known.start_timestamp != store.start_timestamp {
        events.push(Event::StoreRestarted(id, address));
    }
    if known.state != store.state {
        events.push(Event::StoreState(id, store.state));
    }
    events
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, PeerId, RegionEpoch};

    use super::*;
    use crate::{Change, RegionInfo, Scheduler, Status};

    fn region(id: u64, start: &str, end: &str, version: u64) -> Region {
        let peer = |store| Peer {
            id: PeerId(id * 10 + store),
            store_id: StoreId(store),
            ..Peer::default()
        };
        Region {
            id: RegionId(id),
            range: KeyRange::new(start.to_owned(), end.to_owned()),
            epoch: RegionEpoch { conf_ver: 1, version },
            peers: vec![peer(1), peer(2)],
        }
    }

    fn store(id: u64) -> Store {
        Store { id: StoreId(id), address: format!("{id}:1"), ..Store::default() }
    }

    fn report(scheduler: &mut Scheduler, region: Region, leader_store: u64) {
        let leader = region.peer_on(StoreId(leader_store)).copied();
        let info = RegionInfo { region, leader, ..RegionInfo::default() };
        let _ = scheduler.region_heartbeat(info).unwrap();
    }

    /// Returns a recording scheduler with two stores and region 1.
    fn scheduler() -> Scheduler {
        let mut scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
        let _ = scheduler.bootstrap(store(1), Vec::new(), ApiMode::V1).unwrap();
        let _ = scheduler.put_store(store(2)).unwrap();
        report(&mut scheduler, region(1, "", "", 1), 1);
        assert!(take(&mut scheduler).is_empty(), "recording should be off by default");
        scheduler.record_events();
        scheduler
    }

    fn take(scheduler: &mut Scheduler) -> Vec<Event> {
        scheduler.take_events().events.into_iter().map(|(_, event)| event).collect()
    }

    #[test]
    fn each_split_key_is_reported_once_in_any_order() {
        let parts = [region(2, "", "g", 3), region(3, "g", "p", 3), region(1, "p", "", 3)];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut scheduler = scheduler();
            for &at in &order {
                report(&mut scheduler, parts[at].clone(), 1);
            }
            let _ = scheduler.report_batch_split(parts.to_vec()).unwrap();
            let events = take(&mut scheduler);
            let split = |key: &'static str| Event::Split { region: RegionId(1), key: key.into() };
            let is_complete = ["g", "p"].iter().all(|key| events.contains(&split(key)));
            assert!(is_complete && events.len() == 2, "{order:?}: {events:?}");
        }
    }

    #[test]
    fn merges_leaders_and_operators_are_reported_in_order() {
        let mut scheduler = scheduler();
        let parts = vec![region(2, "", "g", 2), region(1, "g", "", 2)];
        let _ = scheduler.report_batch_split(parts).unwrap();
        take(&mut scheduler);

        report(&mut scheduler, region(2, "", "", 3), 1);
        let _ = scheduler.add_operator(RegionId(2), Change::Split { keys: Vec::new() }).unwrap();
        report(&mut scheduler, region(2, "", "", 3), 2);
        let _ = scheduler.cancel_operator(RegionId(2)).unwrap();

        let events = take(&mut scheduler);
        let [merged, Event::Operator(started), elected, Event::Operator(ended)] = &events[..]
        else {
            panic!("{events:?}");
        };
        assert_eq!(*merged, Event::Merged { left: RegionId(2), right: RegionId(1) });
        let from = Some(StoreId(1));
        let to = StoreId(2);
        assert_eq!(*elected, Event::LeaderChanged { region: RegionId(2), from, to });
        assert!(started.status == Status::Running && matches!(ended.status, Status::Canceled(_)));
    }

    fn start_split(scheduler: &mut Scheduler) {
        let _ = scheduler.add_operator(RegionId(1), Change::Split { keys: Vec::new() }).unwrap();
    }

    #[test]
    fn operator_log_is_off_by_default_and_bounded() {
        let mut scheduler = scheduler();
        start_split(&mut scheduler);
        assert_eq!(scheduler.take_unlogged_events().events, []);

        scheduler.enable_operator_log();
        for _ in 0..QUEUED_MAX / 2 + 1 {
            let _ = scheduler.cancel_operator(RegionId(1)).unwrap();
            start_split(&mut scheduler);
        }

        // The dashboard has its own copy of the events.
        assert_eq!(take(&mut scheduler).len(), QUEUED_MAX);
        let Events { events, dropped } = scheduler.take_unlogged_events();
        assert_eq!((events.len(), dropped), (QUEUED_MAX, 2));
    }

    #[test]
    fn deposed_leader_logs_its_operators_as_cancelled() {
        let mut deposed = scheduler();
        deposed.enable_operator_log();
        start_split(&mut deposed);

        let mut reloaded = scheduler();
        reloaded.inherit_events(deposed);

        let events = reloaded.take_unlogged_events().events;
        let [(_, Event::Operator(started)), (_, Event::Operator(ended))] = &events[..] else {
            panic!("{events:?}");
        };
        assert_eq!(started.status, Status::Running);
        assert_eq!(ended.status, Status::Canceled("the scheduler lost leadership"));
        assert_eq!(take(&mut reloaded), [Event::Operator(started.clone())]);
    }

    #[test]
    fn region_events_leave_room_for_store_events() {
        let mut scheduler = scheduler();
        for nth in 1..=QUEUED_MAX as u64 + 5 {
            report(&mut scheduler, region(1, "", "", 1), 1 + nth % 2);
        }
        let _ = scheduler.put_store(Store { start_timestamp: 9, ..store(2) }).unwrap();
        let Events { events, dropped } = scheduler.take_events();
        assert_eq!((events.len(), dropped), (QUEUED_MAX + 1, 5));
        assert_eq!(events[QUEUED_MAX].1, Event::StoreRestarted(StoreId(2), "2:1".to_owned()));
    }
}
