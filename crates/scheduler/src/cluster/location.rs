//! Failure domains (zone, rack, host) and the isolation of a region's replicas across them.
//!
//! Stores describe their location with labels. The `location_labels` setting lists the label keys
//! to use, from the largest failure domain to the smallest. A store with none of these labels is
//! located by the host part of its address.

use std::cmp::Reverse;

use types::{Peer, PeerRole, StoreId, region::has_quorum};

use super::{ClusterView, Health, RegionInfo, Store};
use crate::{ScheduleConfig, Scheduler};

/// A store's isolation score for one region. For each failure domain level, the score holds the
/// number of the region's other replicas that are in a different domain. Levels are ordered from
/// largest to smallest. A higher score is better.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Isolation(Vec<usize>);

/// The relative location of two stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    /// The stores are in different failure domains at this level and at all smaller levels.
    IsolatedFrom(usize),
    /// The stores may share a failure domain at every level.
    Colocated,
}

impl ScheduleConfig {
    /// Returns the number of failure domain levels, which is the number of location labels. Without
    /// labels, the host is the only level.
    fn levels(&self) -> usize {
        self.location_labels.len().max(1)
    }

    fn relation(&self, one: &Store, other: &Store) -> Relation {
        let labels = &self.location_labels;
        let is_labelled =
            |store: &Store| labels.iter().any(|label| label_value(store, label).is_some());
        if !is_labelled(one) || !is_labelled(other) {
            return if host(&one.address) == host(&other.address) {
                Relation::Colocated
            } else {
                Relation::IsolatedFrom(self.levels() - 1)
            };
        }

        let labels_differ =
            |label: &String| match (label_value(one, label), label_value(other, label)) {
                (Some(one), Some(other)) => !one.eq_ignore_ascii_case(other),
                // As in PD, a missing label is assumed to match any value.
                _ => false,
            };
        labels.iter().position(labels_differ).map_or(Relation::Colocated, Relation::IsolatedFrom)
    }

    /// Returns the level at which replicas must be in different failure domains, if
    /// `isolation_level` is set.
    fn required_level(&self) -> Option<usize> {
        let level = self.isolation_level.as_ref()?;
        self.location_labels.iter().position(|label| label == level)
    }

    /// Returns how many replicas of one region these stores can hold without violating
    /// `isolation_level`.
    pub(crate) fn replica_capacity<'a>(&self, stores: impl Iterator<Item = &'a Store>) -> usize {
        let Some(required) = self.required_level() else { return stores.count() };
        let mut isolated: Vec<&Store> = Vec::new();
        for store in stores {
            let is_isolated = |other: &&Store| match self.relation(store, other) {
                Relation::IsolatedFrom(level) => level <= required,
                Relation::Colocated => false,
            };
            if isolated.iter().all(is_isolated) {
                isolated.push(store);
            }
        }
        isolated.len()
    }
}

fn label_value<'a>(store: &'a Store, label: &str) -> Option<&'a str> {
    let mut labels = store.labels.iter().filter(|(_, value)| !value.is_empty());
    labels.find(|(key, _)| key.eq_ignore_ascii_case(label)).map(|(_, value)| &value[..])
}

/// Returns the host part of an address. In-process stores have distinct names without a port, so
/// each counts as its own host.
pub(crate) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

impl Scheduler {
    /// Returns whether the region would lose its quorum if a single host failed. If location labels
    /// are configured, the smallest labelled failure domain takes the place of the host.
    pub fn has_single_point_of_failure(&self, region: &RegionInfo) -> bool {
        let health = self.health();
        let config = self.schedule_config();
        let store_of = |peer: &Peer| health.store(peer.store_id).map(|known| &known.store);

        // A voter on an unregistered store has no known location, so it is left out.
        let mut voters = region.region.peers.clone();
        voters.retain(|peer| peer.role != PeerRole::Learner && store_of(peer).is_some());

        voters.iter().filter_map(store_of).any(|failed| {
            !has_quorum(&voters, &|peer| {
                store_of(peer)
                    .is_some_and(|store| config.relation(failed, store) != Relation::Colocated)
            })
        })
    }
}

impl Health<'_> {
    /// Returns the stores of the given peers, excluding `except`.
    fn stores_except<'p>(
        &self,
        peers: impl IntoIterator<Item = &'p Peer>,
        except: StoreId,
    ) -> impl Iterator<Item = &Store> {
        let others = peers.into_iter().filter(move |peer| peer.store_id != except);
        others.filter_map(move |peer| Some(&self.store(peer.store_id)?.store))
    }
}

impl ClusterView<'_> {
    /// Returns how well `store` is isolated from the region's peers, ignoring the peer on store
    /// `except`.
    pub(crate) fn isolation(
        &self,
        region: &RegionInfo,
        store: StoreId,
        except: StoreId,
    ) -> Isolation {
        let mut isolated = vec![0; self.config.levels()];
        let Some(known) = self.health.store(store) else { return Isolation(isolated) };

        let others = region.region.peers.iter().filter(|peer| peer.store_id != store);
        for other in self.health.stores_except(others, except) {
            if let Relation::IsolatedFrom(level) = self.config.relation(&known.store, other) {
                // Stores in different zones are also in different racks, and so on for all lower
                // levels.
                for count in &mut isolated[level..] {
                    *count += 1;
                }
            }
        }
        Isolation(isolated)
    }

    /// Returns whether moving the region's peer from store `except` to `store` would violate
    /// `isolation_level`.
    pub(crate) fn violates_isolation_level(
        &self,
        region: &RegionInfo,
        store: StoreId,
        except: StoreId,
    ) -> bool {
        let Some(required) = self.config.required_level() else { return false };
        let others = region.region.peers.iter().filter(|peer| peer.store_id != except);
        self.isolation(region, store, except).0[required] < others.count()
    }

    /// Returns the source and target stores of a peer move that improves the region's isolation, or
    /// `None` if there is no such move.
    pub(crate) fn better_location(
        &self,
        region: &RegionInfo,
        may_move: impl Fn(StoreId) -> bool,
    ) -> Option<(StoreId, StoreId)> {
        let others = region.region.peers.len() - 1;
        let stores = region.region.peers.iter().map(|peer| peer.store_id);
        let scored = stores.map(|store| (self.isolation(region, store, store), store));

        // Consider only peers that share their largest failure domain, such as a zone, with another
        // peer. Usually there are none.
        let mut colocated: Vec<_> =
            scored.filter(|(isolation, _)| isolation.0[0] < others).collect();
        // Among equally isolated peers, prefer moving a follower over the leader.
        colocated.sort_by_cached_key(|(isolation, store)| {
            (isolation.clone(), region.is_led_by(*store), Reverse(self.load(*store).weight))
        });

        for (isolation, from) in colocated {
            if may_move(from)
                && let Some(to) = self.best_target(region, Some(from))
                && self.isolation(region, to, from) > isolation
            {
                return Some((from, to));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, PeerId};

    use super::*;

    fn store(address: &str, labels: &[(&str, &str)]) -> Store {
        let labels = labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        Store { address: address.into(), labels, ..Store::default() }
    }

    fn config(labels: &[&str]) -> ScheduleConfig {
        let location_labels = labels.iter().map(|label| (*label).to_owned()).collect();
        ScheduleConfig { location_labels, ..ScheduleConfig::default() }
    }

    #[test]
    fn unlabelled_stores_are_compared_by_host() {
        let config = config(&[]);
        let relation = |one, other| config.relation(&store(one, &[]), &store(other, &[]));
        assert_eq!(relation("10.0.0.1:20160", "10.0.0.1:20161"), Relation::Colocated);
        assert_eq!(relation("10.0.0.1:20160", "10.0.0.2:20160"), Relation::IsolatedFrom(0));
        assert_eq!(relation("[::1]:20160", "[::1]:20161"), Relation::Colocated);
        assert_eq!(relation("[::1]:20160", "[::2]:20160"), Relation::IsolatedFrom(0));
    }

    #[test]
    fn labels_are_compared_in_order_and_override_addresses() {
        let config = config(&["zone", "host"]);
        let relation = |one: &[(&str, &str)], other: &[(&str, &str)]| {
            config.relation(&store("a:1", one), &store("b:1", other))
        };

        let reference = [("zone", "z1"), ("host", "h1")];
        assert_eq!(relation(&reference, &[("host", "h1"), ("zone", "Z1")]), Relation::Colocated);
        assert_eq!(
            relation(&reference, &[("host", "h2"), ("zone", "z1")]),
            Relation::IsolatedFrom(1)
        );
        assert_eq!(
            relation(&reference, &[("host", "h1"), ("zone", "z2")]),
            Relation::IsolatedFrom(0)
        );
        assert_eq!(
            relation(&reference, &[("zone", "z1")]),
            Relation::Colocated,
            "a missing label should match any value"
        );
        assert_eq!(
            relation(&reference, &[("disk", "ssd")]),
            Relation::IsolatedFrom(1),
            "an unlabelled store should be located by its address"
        );
    }

    #[test]
    fn single_point_of_failure_considers_both_halves_of_a_joint_configuration() {
        let has_single_point = |hosts: [&str; 4]| {
            let roles = [
                PeerRole::Voter,
                PeerRole::Voter,
                PeerRole::DemotingVoter,
                PeerRole::IncomingVoter,
            ];
            let mut scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
            let mut info = RegionInfo::default();
            for ((id, host), role) in (1..).zip(hosts).zip(roles) {
                let store = Store { id: StoreId(id), ..store(&format!("{host}:{id}"), &[]) };
                scheduler.commit(crate::Record::StorePut(store));
                info.region.peers.push(Peer { id: PeerId(id), store_id: StoreId(id), role });
            }
            scheduler.has_single_point_of_failure(&info)
        };

        assert!(!has_single_point(["a", "b", "c", "c"]), "a and b are a majority of each half");
        assert!(has_single_point(["a", "b", "a", "c"]));
        assert!(has_single_point(["a", "b", "c", "a"]));
    }

    #[test]
    fn isolation_level_allows_one_replica_per_zone() {
        let stores = ["a", "c", "a"].map(|zone| store("x:1", &[("zone", zone), ("host", "h")]));
        let mut config = config(&["zone", "host"]);
        assert_eq!(config.replica_capacity(stores.iter()), 3);
        config.isolation_level = Some("zone".to_owned());
        assert_eq!(config.replica_capacity(stores.iter()), 2);
    }
}
