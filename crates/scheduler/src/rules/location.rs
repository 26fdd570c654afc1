//! Failure domains, such as zones, racks and machines.
//!
//! Stores describe their location with labels. A list of *location labels* names the levels, from
//! the largest failure domain to the smallest. The machine, which is the host in a store's address,
//! is always one more level. Label values become integers here, because the patrol compares
//! locations all the time.

use std::collections::{BTreeMap, BTreeSet};

use types::{StoreId, region::critical_domains};

use super::RuleView;
use crate::{RegionInfo, Store, StoreState};

/// The number of location labels that count. Real topologies have up to five.
pub(crate) const LABELS_MAX: usize = 15;

/// The level of the machine, which follows all labels.
pub(crate) const MACHINE: usize = LABELS_MAX;

/// How badly replicas are isolated from each other. Less is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Overlap {
    /// The pairs of replicas that violate an isolation level.
    pub(crate) violations: u32,
    /// For each level, the pairs of replicas that share a failure domain.
    pairs: [u16; MACHINE + 1],
}

impl Overlap {
    /// Returns the smallest level at which two replicas share a failure domain.
    pub(crate) fn deepest_level(&self) -> Option<usize> {
        self.pairs.iter().rposition(|&pairs| pairs > 0)
    }

    /// Returns whether this overlap could be less than `other`, judging by the levels down to `level`.
    pub(crate) fn may_beat(&self, other: &Overlap, level: usize) -> bool {
        self.violations < other.violations || self.pairs[..=level] < other.pairs[..=level]
    }
}

/// The locations of all stores under one list of location labels. A store's *position* is its index
/// in the order of the store IDs.
#[derive(Debug)]
pub(crate) struct Domains {
    pub(crate) labels: Vec<String>,
    stores: Vec<StoreId>,
    locations: Vec<Location>,
    /// The text of each integer in the locations.
    names: Vec<String>,
    has_several_machines: bool,
}

#[derive(Debug)]
struct Location {
    values: Vec<Option<usize>>,
    /// The values down to each level, because racks in different zones may have the same name. The
    /// last path includes the machine.
    paths: Vec<usize>,
    machine: usize,
    is_labelled: bool,
}

impl Domains {
    /// Locates `stores`, which must be ordered by ID.
    pub(crate) fn new(labels: &[String], stores: &[&Store]) -> Domains {
        let labels = labels[..labels.len().min(LABELS_MAX)].to_vec();
        let mut ids = BTreeMap::new();
        let mut names = Vec::new();
        let mut intern = |name: &str| {
            *ids.entry(name.to_ascii_lowercase()).or_insert_with(|| {
                names.push(name.to_owned());
                names.len() - 1
            })
        };

        let mut locations = Vec::new();
        let mut machines = BTreeSet::new();
        for store in stores {
            let texts: Vec<_> = labels.iter().map(|label| store.label(label)).collect();
            let mut parts: Vec<&str> = texts.iter().map(|text| text.unwrap_or_default()).collect();
            parts.push(host(&store.address));

            let machine = intern(host(&store.address));
            machines.extend((store.state != StoreState::Tombstone).then_some(machine));
            locations.push(Location {
                values: texts.iter().map(|text| text.map(&mut intern)).collect(),
                paths: (1..=parts.len()).map(|end| intern(&parts[..end].join("/"))).collect(),
                machine,
                is_labelled: texts.iter().any(Option::is_some),
            });
        }

        let stores = stores.iter().map(|store| store.id).collect();
        Domains { labels, stores, locations, names, has_several_machines: machines.len() > 1 }
    }

    /// Returns a store's position, or `None` if the store is not registered.
    pub(crate) fn position(&self, store: StoreId) -> Option<usize> {
        self.stores.binary_search(&store).ok()
    }

    /// Returns the level of a location label.
    pub(crate) fn level(&self, label: &str) -> Option<usize> {
        self.labels.iter().position(|known| known.eq_ignore_ascii_case(label))
    }

    /// Returns all levels, from the largest to the smallest.
    pub(crate) fn levels(&self) -> impl Iterator<Item = usize> {
        (0..self.labels.len()).chain([MACHINE])
    }

    /// Returns a store's failure domain at a level, or `None` if the store lacks that label.
    pub(crate) fn domain(&self, position: usize, level: usize) -> Option<usize> {
        let location = &self.locations[position];
        if level == MACHINE {
            return Some(location.machine);
        }
        location.values[level].map(|_| location.paths[level])
    }

    /// Returns the name of a failure domain, such as `east/rack1`.
    pub(crate) fn name(&self, domain: usize) -> &str {
        self.names[domain].trim_start_matches('/')
    }

    /// Returns a number that is equal for stores whose locations are equal down to `level`.
    pub(crate) fn path(&self, position: usize, level: usize) -> usize {
        let location = &self.locations[position];
        let is_by_machine = !location.is_labelled && level + 1 == self.labels.len();
        location.paths[(level + usize::from(is_by_machine)).min(self.labels.len())]
    }

    /// Adds the replicas at two positions to `overlap`. They must be isolated at level `required`.
    pub(crate) fn add_pair(
        &self,
        overlap: &mut Overlap,
        pair: [usize; 2],
        required: Option<usize>,
    ) {
        let shared = self.shared_levels(pair);
        for pairs in &mut overlap.pairs[..shared] {
            *pairs = pairs.saturating_add(1);
        }
        overlap.violations += u32::from(required.is_some_and(|level| shared > level));

        let [one, other] = pair.map(|position| self.locations[position].machine);
        if one == other && self.has_several_machines {
            overlap.pairs[MACHINE] = overlap.pairs[MACHINE].saturating_add(1);
        }
    }

    /// Returns the overlap of replicas on `stores`.
    pub(crate) fn overlap(
        &self,
        stores: impl Iterator<Item = StoreId>,
        required: Option<usize>,
    ) -> Overlap {
        let positions: Vec<usize> = stores.filter_map(|store| self.position(store)).collect();
        let mut overlap = Overlap::default();
        for (index, &one) in positions.iter().enumerate() {
            for &other in &positions[..index] {
                self.add_pair(&mut overlap, [one, other], required);
            }
        }
        overlap
    }

    /// Returns how many replicas of a region fit at `positions`, if isolated at level `required`.
    pub(crate) fn capacity(
        &self,
        positions: impl Iterator<Item = usize>,
        required: Option<usize>,
    ) -> usize {
        let Some(required) = required else { return positions.count() };

        // A store without the label overlaps with all others, so it must not be the first choice.
        let mut positions: Vec<usize> = positions.collect();
        positions.sort_by_key(|&position| self.domain(position, required).is_none());

        let mut isolated = Vec::new();
        for one in positions {
            if isolated.iter().all(|&other| self.shared_levels([one, other]) <= required) {
                isolated.push(one);
            }
        }
        isolated.len()
    }

    /// Returns the number of labels, from the first, in which two stores may share a domain.
    fn shared_levels(&self, pair: [usize; 2]) -> usize {
        let [one, other] = pair.map(|position| &self.locations[position]);
        let levels = self.labels.len();

        // For a store without any location label, the machine stands in for the last label.
        if !one.is_labelled || !other.is_labelled {
            return levels.saturating_sub(usize::from(one.machine != other.machine));
        }

        // As in PD, a missing label is assumed to match any value.
        let mut values = one.values.iter().zip(&other.values);
        values
            .position(|(one, other)| one.is_some() && other.is_some() && one != other)
            .unwrap_or(levels)
    }
}

impl Store {
    /// Returns the value of a label. Keys are case-insensitive.
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        let mut labels = self.labels.iter().filter(|(_, value)| !value.is_empty());
        labels.find(|(known, _)| known.eq_ignore_ascii_case(key)).map(|(_, value)| &value[..])
    }
}

/// Returns the host part of an address. In-process stores have distinct names without a port, so
/// each counts as its own host.
pub(crate) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

impl RuleView<'_> {
    /// Names a machine or a smallest labelled failure domain, such as `zone a`, whose failure would
    /// cost the region its quorum.
    pub(crate) fn single_point_of_failure(&self, region: &RegionInfo) -> Option<String> {
        let domains = self.policies().domains();
        let peers = &region.region.peers;
        let name = |at, level| {
            let label = domains.labels.get(level).map_or("machine", String::as_str);
            Some(format!("{label} {}", domains.name(domains.domain(at, level)?)))
        };

        // Returns the position of a store in a critical domain.
        let find = |domain_at: &dyn Fn(usize) -> usize| {
            let critical = critical_domains(peers, |store| domains.position(store).map(domain_at));
            let mut positions = peers.iter().filter_map(|peer| domains.position(peer.store_id));
            positions.find(|at| critical.contains(&domain_at(*at)))
        };

        // Labels on a single machine simulate failure domains, so the machine does not count.
        if (domains.labels.is_empty() || domains.has_several_machines)
            && let Some(at) = find(&|at| domains.locations[at].machine)
        {
            return name(at, MACHINE);
        }
        let last = domains.labels.len().checked_sub(1)?;
        let at = find(&|at| domains.path(at, last))?;
        (0..=last).rev().chain([MACHINE]).find_map(|level| name(at, level))
    }
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, Peer, PeerId, PeerRole};

    use super::*;
    use crate::Scheduler;

    fn store(address: &str, labels: &[(&str, &str)]) -> Store {
        let labels = labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        Store { address: address.into(), labels, ..Store::default() }
    }

    fn domains(labels: &[&str], stores: &[Store]) -> Domains {
        let labels: Vec<String> = labels.iter().map(|label| (*label).to_owned()).collect();
        Domains::new(&labels, &stores.iter().collect::<Vec<_>>())
    }

    #[test]
    fn unlabelled_stores_are_compared_by_host() {
        let share_machine = |one, other| {
            let domains = domains(&[], &[store(one, &[]), store(other, &[])]);
            domains.domain(0, MACHINE) == domains.domain(1, MACHINE)
        };
        assert!(share_machine("10.0.0.1:20160", "10.0.0.1:20161"));
        assert!(!share_machine("10.0.0.1:20160", "10.0.0.2:20160"));
        assert!(share_machine("[::1]:20160", "[::1]:20161"));
        assert!(!share_machine("[::1]:20160", "[::2]:20160"));
    }

    #[test]
    fn labels_are_compared_in_order_and_override_addresses() {
        let shared = |other: &[(&str, &str)]| {
            let stores = [store("a:1", &[("zone", "z1"), ("host", "h1")]), store("b:1", other)];
            domains(&["zone", "host"], &stores).shared_levels([0, 1])
        };

        assert_eq!(shared(&[("host", "h1"), ("zone", "Z1")]), 2);
        assert_eq!(shared(&[("host", "h2"), ("zone", "z1")]), 1);
        assert_eq!(shared(&[("host", "h1"), ("zone", "z2")]), 0);
        assert_eq!(shared(&[("zone", "z1")]), 2, "a missing label should match any value");
        assert_eq!(shared(&[("disk", "ssd")]), 1, "the address should locate an unlabelled store");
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
            scheduler.single_point_of_failure(&info).is_some()
        };

        assert!(!has_single_point(["a", "b", "c", "c"]), "a and b are a majority of each half");
        assert!(has_single_point(["a", "b", "a", "c"]));
        assert!(has_single_point(["a", "b", "c", "a"]));
    }

    #[test]
    fn isolation_level_allows_one_replica_per_zone() {
        let stores = ["a", "c", "a"].map(|zone| store("x:1", &[("zone", zone), ("host", "h")]));
        let domains = domains(&["zone", "host"], &stores);
        assert_eq!(domains.capacity(0..3, None), 3);
        assert_eq!(domains.capacity(0..3, domains.level("zone")), 2);
    }
}
