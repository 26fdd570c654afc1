//! Logs store state changes, such as joining, disconnecting, reconnecting and decommissioning.
//!
//! Once per second, the state of each store is compared with the previous poll. Change detection
//! ([`StoreWatcher::poll`]) is separate from logging.

use std::{collections::BTreeMap, time::Duration};

use rpc::{net::listen, process::Process};
use scheduler::{
    Answer, Error, LogPosition, ScheduleConfig, SchedulerHandle, StoreFilter, StoreInfo, StoreState,
};
use tokio::time::MissedTickBehavior;
use types::StoreId;

/// Interval between polls.
const INTERVAL: Duration = Duration::from_secs(1);

/// A store's liveness, based on its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    There,
    Silent,
    /// Disconnected for long enough that its replicas are recreated on other stores.
    Down,
}

/// A change in a store's state or liveness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum News {
    Joined,
    Silent,
    Down,
    Back,
    SentAway,
    CalledBack,
    Gone,
}

/// The store states seen by the previous poll.
#[derive(Debug, Default)]
struct Watch {
    /// Time of the first poll, which reports no events. It also stands in for the last heartbeat of
    /// stores that have not sent one.
    began: Option<Duration>,
    stores: BTreeMap<StoreId, (StoreState, Presence)>,
}

impl Watch {
    /// Returns the changes since the previous poll.
    fn look(
        &mut self,
        stores: &[StoreInfo],
        config: &ScheduleConfig,
        now: Duration,
    ) -> Vec<(StoreId, News)> {
        let is_first = self.began.is_none();
        let began = *self.began.get_or_insert(now);
        let mut news = Vec::new();
        for info in stores {
            let (id, state) = (info.store.id, info.store.state);
            let presence = presence(info, config, began, now);
            let before = self.stores.insert(id, (state, presence));
            let Some((old_state, old_presence)) = before else {
                news.extend(
                    (!is_first && state != StoreState::Tombstone).then_some((id, News::Joined)),
                );
                continue;
            };
            news.extend(match (old_state, state) {
                (old, new) if old == new => None,
                (_, StoreState::Up) => Some((id, News::CalledBack)),
                (_, StoreState::Offline) => Some((id, News::SentAway)),
                (_, StoreState::Tombstone) => Some((id, News::Gone)),
            });
            // Tombstone stores are expected to stop sending heartbeats.
            if old_presence != presence && state != StoreState::Tombstone {
                news.push((
                    id,
                    match presence {
                        Presence::There => News::Back,
                        Presence::Silent => News::Silent,
                        Presence::Down => News::Down,
                    },
                ));
            }
        }
        news
    }
}

/// Returns a store's liveness. If the store has sent no heartbeat, the time is measured from
/// `started_at`, when the scheduler started.
pub(crate) fn presence(
    info: &StoreInfo,
    config: &ScheduleConfig,
    began: Duration,
    now: Duration,
) -> Presence {
    let heard = info.last_heartbeat.map_or(began, |heard| heard.monotonic);
    let silence = now.saturating_sub(heard);
    if config.max_store_down_time < silence {
        Presence::Down
    } else if config.store_disconnect_time < silence || info.has_hung_up {
        Presence::Silent
    } else {
        Presence::There
    }
}

/// Logs store state changes until the process drains.
pub(crate) async fn run(scheduler: SchedulerHandle, process: Process) {
    let mut watch = Watch::default();
    // The first poll runs immediately, so stores that start along with the scheduler are logged as
    // joining.
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }
        let seen = scheduler.run(|scheduler, now| {
            let stores = match scheduler.all_stores(StoreFilter::All) {
                Ok(stores) => stores.value,
                Err(Error::NotBootstrapped) => Vec::new(),
                Err(error) => return Err(error),
            };
            let config = scheduler.schedule_config().clone();
            Ok(Answer { value: (stores, config, now.monotonic), after: LogPosition::default() })
        });
        // This member is not serving. Failures are reported elsewhere.
        let Ok((stores, config, now)) = seen.await else { continue };
        for (id, news) in watch.look(&stores, &config, now) {
            if let Some(info) = stores.iter().find(|info| info.store.id == id) {
                log(info, news);
            }
        }
    }
}

fn log(info: &StoreInfo, news: News) {
    let (store, address, regions) = (info.store.id.0, &info.store.address, info.regions.regions);
    match news {
        News::Joined => tracing::info!(store, address, "store joined the cluster"),
        News::Silent => tracing::warn!(store, address, regions, "store disconnected"),
        News::Down => tracing::warn!(
            store,
            address,
            regions,
            "store is down; recreating its replicas on other stores"
        ),
        News::Back => tracing::info!(store, address, "store reconnected"),
        News::SentAway => tracing::info!(store, address, regions, "store decommissioning started"),
        News::CalledBack => tracing::info!(store, address, "store decommissioning cancelled"),
        News::Gone => tracing::info!(store, address, "store removed from the cluster"),
    }
}

#[cfg(test)]
mod tests {
    use scheduler::{Now, Store};

    use super::*;

    fn store(id: u64, state: StoreState, heard: Option<u64>) -> StoreInfo {
        let heard = heard.map(|heard| Now { monotonic: Duration::from_secs(heard), wall_ms: 0 });
        let store = Store { id: StoreId(id), state, ..Store::default() };
        StoreInfo { store, last_heartbeat: heard, ..StoreInfo::default() }
    }

    #[test]
    fn every_change_is_told_once() {
        use StoreState::{Offline, Tombstone, Up};
        let (mut watch, config) = (Watch::default(), ScheduleConfig::default());
        let mut look = |now, stores: &[StoreInfo]| {
            let news = watch.look(stores, &config, Duration::from_secs(now));
            news.into_iter().map(|(id, news)| (id.0, news)).collect::<Vec<_>>()
        };
        // A restarted scheduler knows its stores but has not received a heartbeat from them yet.
        assert_eq!(look(100, &[store(1, Up, None)]), []);
        assert_eq!(look(101, &[store(1, Up, None), store(2, Up, None)]), [(2, News::Joined)]);
        assert_eq!(look(119, &[store(1, Up, None), store(2, Up, Some(110))]), []);
        assert_eq!(look(121, &[store(1, Up, None), store(2, Up, Some(120))]), [(1, News::Silent)]);
        assert_eq!(look(122, &[store(1, Up, None), store(2, Up, Some(120))]), []);
        let hung_up = StoreInfo { has_hung_up: true, ..store(2, Up, Some(120)) };
        assert_eq!(
            look(123, &[store(1, Up, Some(122)), hung_up]),
            [(1, News::Back), (2, News::Silent)]
        );
        let down = look(1_921, &[store(1, Offline, Some(1_920)), store(2, Up, Some(120))]);
        assert_eq!(down, [(1, News::SentAway), (2, News::Down)]);
        let gone = look(1_999, &[store(1, Tombstone, Some(1_920)), store(2, Up, Some(1_999))]);
        assert_eq!(gone, [(1, News::Gone), (2, News::Back)]);
        assert_eq!(look(3_000, &[store(1, Tombstone, None), store(2, Up, Some(2_999))]), []);
    }
}
