//! Random locations, labels and capacities for the modelled stores, and rules that refer to them.

use runtime::Rng;
use scheduler::{LabelConstraint, LabelOp, RuleRole, Selector, Store};
use types::StoreId;

use crate::rng::{index, pick};

/// The location labels. The cluster and each rule use a prefix of them.
pub(super) const LEVELS: [&str; 2] = ["zone", "rack"];
pub(super) const DISKS: [&str; 3] = ["ssd", "hdd", ""];

/// The shape of a labelled cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Topology {
    pub(super) stores: usize,
    zones: u64,
    racks_per_zone: u64,
    /// With 0, all stores share one machine, as on a laptop.
    machines_per_rack: u64,
}

/// The location and hardware of a store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Site {
    /// The zone, rack and machine. Their numbers are unique in the cluster.
    pub(super) domains: [u64; 3],
    pub(super) disk: &'static str,
    pub(super) is_exclusive: bool,
    pub(super) capacity_tib: u64,
}

impl Topology {
    pub(super) fn random(rng: &mut Rng) -> Topology {
        Topology {
            stores: *pick(rng, &[6, 6, 7, 8, 9, 12, 18, 30]),
            zones: *pick(rng, &[1, 2, 3, 3, 3, 4, 5]),
            racks_per_zone: rng.range(1..=3),
            machines_per_rack: *pick(rng, &[0, 1, 1, 2, 2, 9]),
        }
    }

    pub(super) fn random_site(self, rng: &mut Rng) -> Site {
        let zone = rng.range(1..=self.zones);
        let rack = 10 * zone + rng.range(1..=self.racks_per_zone);
        let machine = match self.machines_per_rack {
            0 => 0,
            machines => 10 * rack + rng.range(1..=machines),
        };
        Site {
            domains: [zone, rack, machine],
            disk: DISKS[index(rng, DISKS.len())],
            is_exclusive: rng.chance(0.1),
            capacity_tib: *pick(rng, &[1, 1, 2, 4]),
        }
    }

    pub(super) fn random_selector(self, rng: &mut Rng, role: RuleRole) -> Selector {
        let constraints = (0..*pick(rng, &[0, 1, 1, 2])).map(|_| self.random_constraint(rng));
        let mut selector = Selector::new(role, constraints.collect());
        (selector.location_labels, selector.isolation_level) = random_isolation(rng, 0.3);
        selector
    }

    fn random_constraint(self, rng: &mut Rng) -> LabelConstraint {
        let zones = (0..rng.range(1..=2)).map(|_| rng.range(1..=self.zones).to_string()).collect();
        let (key, op, values) = match rng.range(0..10) {
            0..=3 => ("zone", LabelOp::In, zones),
            4 => ("zone", LabelOp::NotIn, zones),
            5 => ("disk", LabelOp::In, vec!["ssd".into()]),
            6 => ("disk", LabelOp::NotIn, vec!["hdd".into()]),
            7 => ("exclusive", LabelOp::NotIn, vec!["no".into()]),
            8 => (*pick(rng, &["disk", "exclusive"]), LabelOp::Exists, Vec::new()),
            _ => ("disk", LabelOp::NotExists, Vec::new()),
        };
        LabelConstraint::new(key.to_owned(), op, values)
    }
}

impl Site {
    pub(super) fn label(&self, key: &str) -> Option<String> {
        match key {
            "zone" => Some(self.domains[0].to_string()),
            // Racks in different zones have the same names.
            "rack" => Some((self.domains[1] % 10).to_string()),
            "disk" if !self.disk.is_empty() => Some(self.disk.to_owned()),
            "exclusive" if self.is_exclusive => Some("yes".to_owned()),
            _ => None,
        }
    }

    pub(super) fn store(&self, id: StoreId) -> Store {
        let keys = LEVELS.into_iter().chain(["disk", "exclusive"]);
        let labels = keys.filter_map(|key| Some((key.to_owned(), self.label(key)?))).collect();
        Store { id, address: format!("m{}:{id}", self.domains[2]), labels, ..Store::default() }
    }
}

/// Returns whether a seed runs a labelled cluster.
pub(super) fn is_labelled(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

/// Returns location labels with the given probability, and sometimes an isolation level.
pub(super) fn random_isolation(rng: &mut Rng, probability: f64) -> (Vec<String>, Option<String>) {
    if !rng.chance(probability) {
        return (Vec::new(), None);
    }
    let labels = &LEVELS[..=index(rng, LEVELS.len())];
    let level = rng.chance(0.3).then(|| pick(rng, labels).to_string());
    (labels.iter().map(ToString::to_string).collect(), level)
}
