//! Logs store state changes, such as joining, disconnecting, decommissioning and faults.
//!
//! Once per second, each store's state is compared with its state at the previous poll. Change
//! detection ([`StoreWatcher::poll`]) is separate from logging.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rpc::{net::listen, process::Process};
use scheduler::{
    Error, Fault, LogPosition, Response, ScheduleConfig, StoreFilter, StoreInfo, StoreState,
};
use scheduler_group::SchedulerHandle;
use tokio::time::MissedTickBehavior;
use types::{RegionId, StoreId};

/// Interval between polls of the store states.
const INTERVAL: Duration = Duration::from_secs(1);

/// A longer time between two polls means that this process has not run.
const PAUSE_MIN: Duration = Duration::from_secs(5);

/// A store's liveness, based on its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    Connected,
    Disconnected,
    /// The store has been disconnected for so long that the scheduler recreates its replicas on
    /// other stores.
    Down,
}

/// A change in a store's state or liveness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreEvent {
    /// The store has registered for the first time.
    Joined,
    /// The store has stopped sending heartbeats.
    Disconnected,
    /// The store has been disconnected for so long that the scheduler replaces its replicas.
    Down,
    /// The store sends heartbeats again.
    Reconnected,
    /// The scheduler has started to move all replicas off the store.
    Decommissioning,
    /// The store is back in service before its decommissioning has finished.
    DecommissionCancelled,
    /// The store has become a tombstone.
    Removed,
    /// The store has a new fault.
    FaultStarted(Fault),
    /// The store has recovered from a fault.
    FaultEnded(Fault),
}

/// Detects that this process has not run, for example because its virtual machine was suspended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pauses {
    polled_at: Option<Duration>,
    resumed_at: Option<Duration>,
}

impl Pauses {
    /// Returns the length of the pause since the previous call, if there was one. Call this method
    /// every second.
    pub fn poll(&mut self, now: Duration) -> Option<Duration> {
        let gap = now.saturating_sub(self.polled_at.replace(now)?);
        if gap < PAUSE_MIN {
            return None;
        }
        self.resumed_at = Some(now);
        Some(gap)
    }

    /// Returns whether a pause has ended less than `time` before `now`.
    fn has_ended_within(&self, time: Duration, now: Duration) -> bool {
        self.resumed_at.is_some_and(|resumed_at| now < resumed_at + time)
    }
}

/// Detects store state changes by comparing each poll with the previous poll.
#[derive(Debug, Default)]
pub struct StoreWatcher {
    /// The time of the first poll, or `None` before that poll. For a store that has not sent a
    /// heartbeat yet, the heartbeat age is measured from this time.
    started_at: Option<Duration>,
    stores: BTreeMap<StoreId, (StoreState, Liveness)>,
    faults: BTreeMap<StoreId, Vec<Fault>>,
    /// The regions without an intact replica.
    corrupt_regions: BTreeSet<RegionId>,
}

impl StoreWatcher {
    /// Records the current state of `stores`, and returns the changes since the previous call. The
    /// first call returns only faults.
    pub fn poll(
        &mut self,
        stores: &[StoreInfo],
        config: &ScheduleConfig,
        pauses: Pauses,
        now: Duration,
    ) -> Vec<(StoreId, StoreEvent)> {
        // Heartbeats that this process has slept through say nothing about the stores.
        let is_catching_up = pauses.has_ended_within(config.store_disconnect_time, now);
        let is_first = self.started_at.is_none();
        let started_at = *self.started_at.get_or_insert(now);

        let mut events = Vec::new();
        for info in stores {
            events.extend(self.fault_changes(info).into_iter().map(|event| (info.store.id, event)));

            let id = info.store.id;
            let state = info.store.state;
            let mut liveness = store_liveness(info, config, started_at, now);
            if is_catching_up && liveness != Liveness::Connected {
                liveness = self.stores.get(&id).map_or(Liveness::Connected, |(_, old)| *old);
            }
            let before = self.stores.insert(id, (state, liveness));
            let Some((old_state, old_liveness)) = before else {
                if !is_first && state != StoreState::Tombstone {
                    events.push((id, StoreEvent::Joined));
                }
                continue;
            };

            if state != old_state {
                let event = match state {
                    StoreState::Up => StoreEvent::DecommissionCancelled,
                    StoreState::Offline => StoreEvent::Decommissioning,
                    StoreState::Tombstone => StoreEvent::Removed,
                };
                events.push((id, event));
            }

            // Do not report liveness changes of tombstone stores, which are expected to stop
            // sending heartbeats.
            if old_liveness != liveness && state != StoreState::Tombstone {
                let event = match liveness {
                    Liveness::Connected => StoreEvent::Reconnected,
                    Liveness::Disconnected => StoreEvent::Disconnected,
                    Liveness::Down => StoreEvent::Down,
                };
                events.push((id, event));
            }
        }
        events
    }

    /// Records the regions that have no intact replica, and returns those that are new.
    pub fn poll_corrupt_regions(&mut self, regions: BTreeSet<RegionId>) -> Vec<RegionId> {
        let before = std::mem::replace(&mut self.corrupt_regions, regions);
        self.corrupt_regions.difference(&before).copied().collect()
    }

    fn fault_changes(&mut self, info: &StoreInfo) -> Vec<StoreEvent> {
        let before = self.faults.insert(info.store.id, info.faults.clone()).unwrap_or_default();
        let ended = before.iter().copied().filter(|fault| !info.faults.contains(fault));
        let started = info.faults.iter().copied().filter(|fault| !before.contains(fault));
        ended.map(StoreEvent::FaultEnded).chain(started.map(StoreEvent::FaultStarted)).collect()
    }
}

/// Returns a store's liveness. If the store has sent no heartbeat, the heartbeat age is measured
/// from `started_at`, the time at which the scheduler started.
pub(crate) fn store_liveness(
    info: &StoreInfo,
    config: &ScheduleConfig,
    started_at: Duration,
    now: Duration,
) -> Liveness {
    let received = info.last_heartbeat.map_or(started_at, |received| received.monotonic);
    let heartbeat_age = now.saturating_sub(received);
    let is_disconnected = heartbeat_age > config.store_disconnect_time || info.is_stream_closed;
    if is_disconnected && heartbeat_age > config.max_store_down_time {
        Liveness::Down
    } else if is_disconnected {
        Liveness::Disconnected
    } else {
        Liveness::Connected
    }
}

/// Logs store state changes until the process starts shutting down.
pub(crate) async fn run(scheduler: SchedulerHandle, process: Process) {
    let mut watcher = StoreWatcher::default();
    let mut pauses = Pauses::default();
    // The first poll only records a baseline and logs nothing. It runs immediately, so that stores
    // that start together with the scheduler register after the baseline and are logged as joining.
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }

        let polled = scheduler.run(|scheduler, now| {
            let stores = match scheduler.all_stores(StoreFilter::All) {
                Ok(stores) => stores.value,
                Err(Error::NotBootstrapped) => Vec::new(),
                Err(error) => return Err(error),
            };
            let config = scheduler.schedule_config().clone();
            let value = (stores, scheduler.regions_without_intact_replica(), config, now.monotonic);
            Ok(Response { value, after: LogPosition::default() })
        });
        let polled = polled.await;
        if let Some(pause) = pauses.poll(process.clock.monotonic()) {
            tracing::warn!(
                seconds = pause.as_secs(),
                "scheduler was paused or starved of CPU time"
            );
        }

        // The call fails if this member is not the active leader. Skip this poll in that case. If
        // the scheduler itself has failed, the `stop_on_failure` task reports the error.
        let Ok((stores, corrupt, config, now)) = polled else { continue };

        for region in watcher.poll_corrupt_regions(corrupt) {
            tracing::error!(
                region = region.0,
                "region has no intact replica; keep all data directories"
            );
        }
        for (id, event) in watcher.poll(&stores, &config, pauses, now) {
            if let Some(info) = stores.iter().find(|info| info.store.id == id) {
                log(info, event);
            }
        }
    }
}

fn log(info: &StoreInfo, event: StoreEvent) {
    let store = info.store.id.0;
    let address = &info.store.address;
    let regions = info.regions.regions;
    match event {
        StoreEvent::Joined => tracing::info!(store, address, "store joined the cluster"),
        StoreEvent::Disconnected => tracing::warn!(store, address, regions, "store disconnected"),
        StoreEvent::Down => tracing::warn!(
            store,
            address,
            regions,
            "store is down; recreating its replicas on other stores"
        ),
        StoreEvent::Reconnected => tracing::info!(store, address, "store reconnected"),
        StoreEvent::Decommissioning => {
            tracing::info!(store, address, regions, "store decommissioning started")
        }
        StoreEvent::DecommissionCancelled => {
            tracing::info!(store, address, "store decommissioning cancelled")
        }
        StoreEvent::FaultStarted(fault) => {
            let description = fault.description();
            tracing::warn!(store, address, fault = fault.name(), "store has {description}");
        }
        StoreEvent::FaultEnded(fault) => {
            let description = fault.description();
            tracing::info!(
                store,
                address,
                fault = fault.name(),
                "store no longer has {description}"
            );
        }
        StoreEvent::Removed => tracing::info!(store, address, "store removed from the cluster"),
    }
}

#[cfg(test)]
mod tests {
    use scheduler::{Now, Store};

    use super::*;

    fn store(id: u64, state: StoreState, received: Option<u64>) -> StoreInfo {
        let received =
            received.map(|received| Now { monotonic: Duration::from_secs(received), wall_ms: 0 });
        let store = Store { id: StoreId(id), state, ..Store::default() };
        StoreInfo { store, last_heartbeat: received, ..StoreInfo::default() }
    }

    #[test]
    fn reports_the_start_and_end_of_each_fault() {
        let mut watcher = StoreWatcher::default();
        let mut poll = |faults: &[Fault]| {
            let info = StoreInfo { faults: faults.to_vec(), ..store(1, StoreState::Up, None) };
            let events = watcher.poll(
                &[info],
                &ScheduleConfig::default(),
                Pauses::default(),
                Duration::ZERO,
            );
            events.into_iter().map(|(_, event)| event).collect::<Vec<_>>()
        };

        assert_eq!(poll(&[Fault::DiskSlow]), [StoreEvent::FaultStarted(Fault::DiskSlow)]);
        assert_eq!(poll(&[Fault::DiskSlow]), []);
        assert_eq!(poll(&[]), [StoreEvent::FaultEnded(Fault::DiskSlow)]);
    }

    #[test]
    fn pause_of_the_scheduler_disconnects_only_the_store_that_stays_away() {
        let mut watcher = StoreWatcher::default();
        let mut pauses = Pauses::default();
        let mut reported = Vec::new();
        for second in [100].into_iter().chain(130..160) {
            let received = if second <= 131 { 99 } else { second };
            let stores =
                [store(1, StoreState::Up, Some(received)), store(2, StoreState::Up, Some(99))];
            let now = Duration::from_secs(second);
            assert_eq!(pauses.poll(now), (second == 130).then_some(Duration::from_secs(30)));

            let events = watcher.poll(&stores, &ScheduleConfig::default(), pauses, now);
            reported.extend(events.into_iter().map(|(id, event)| (second, id.0, event)));
        }
        assert_eq!(reported, [(150, 2, StoreEvent::Disconnected)]);
    }

    #[test]
    fn reports_each_change_once() {
        use StoreState::{Offline, Tombstone, Up};
        let mut watcher = StoreWatcher::default();
        let config = ScheduleConfig::default();
        let mut poll = |now, stores: &[StoreInfo]| {
            let events = watcher.poll(stores, &config, Pauses::default(), Duration::from_secs(now));
            events.into_iter().map(|(id, event)| (id.0, event)).collect::<Vec<_>>()
        };

        // A restarted scheduler knows its stores but has not received a heartbeat from them yet.
        assert_eq!(poll(100, &[store(1, Up, None)]), []);
        assert_eq!(poll(101, &[store(1, Up, None), store(2, Up, None)]), [(2, StoreEvent::Joined)]);
        assert_eq!(poll(119, &[store(1, Up, None), store(2, Up, Some(110))]), []);
        assert_eq!(
            poll(121, &[store(1, Up, None), store(2, Up, Some(120))]),
            [(1, StoreEvent::Disconnected)]
        );
        assert_eq!(poll(122, &[store(1, Up, None), store(2, Up, Some(120))]), []);

        let stream_closed = StoreInfo { is_stream_closed: true, ..store(2, Up, Some(120)) };
        assert_eq!(
            poll(123, &[store(1, Up, Some(122)), stream_closed]),
            [(1, StoreEvent::Reconnected), (2, StoreEvent::Disconnected)]
        );

        let down = poll(1_921, &[store(1, Offline, Some(1_920)), store(2, Up, Some(120))]);
        assert_eq!(down, [(1, StoreEvent::Decommissioning), (2, StoreEvent::Down)]);
        let removed = poll(1_999, &[store(1, Tombstone, Some(1_920)), store(2, Up, Some(1_999))]);
        assert_eq!(removed, [(1, StoreEvent::Removed), (2, StoreEvent::Reconnected)]);
        assert_eq!(poll(3_000, &[store(1, Tombstone, None), store(2, Up, Some(2_999))]), []);
    }
}
