//! The available nemeses (types of fault), and the random plans that determine their order in a
//! run.

use std::time::Duration;

use testkit::cluster::NodeId;

use crate::{health::Outage, sick::Sickness};

/// A type of fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Nemesis {
    /// Finds the leader of the region that contains the probe key, and kills the leader's store
    /// with SIGKILL.
    KillLeader,
    /// Kills a random store with SIGKILL.
    KillOne,
    /// Kills all stores simultaneously with SIGKILL.
    KillAll,
    /// Pauses a random store with SIGSTOP, then resumes it.
    Pause,
    /// Finds the leader of the region that contains the probe key, pauses the leader's store with
    /// SIGSTOP, and later resumes the store.
    PauseLeader,
    /// Kills all scheduler members with SIGKILL. The stores must keep serving requests.
    KillScheduler,
    /// Restarts the stores one at a time with SIGTERM.
    RollingRestart,
    /// Partitions the network in one or both directions, or adds latency between the stores.
    Partition,
    /// Kills a store and discards its disk's unsynced writes.
    PowerCut,
    /// Kills all stores and discards their disks' unsynced writes.
    PowerCutAll,
    /// Fails every write and fsync on a store's disk. The store must exit.
    SyncFailure,
    /// Temporarily fills a store's disk.
    DiskFull,
    /// Keeps a store sick until the cluster has reacted.
    Sick(Sickness),
    /// Keeps the cluster unavailable for over 30 s, and judges `tinykv status`.
    Outage(Outage),
    /// Injects no fault for this long. `tinykv status` must stay healthy.
    NoFault(Duration),
    /// Kills the scheduler leader with SIGKILL, and restarts it after a failover.
    KillSchedulerLeader,
    /// Pauses the scheduler leader with SIGSTOP, and resumes it after a failover.
    PauseSchedulerLeader,
    /// Isolates the scheduler leader from all nodes and clients, and heals the partition after a
    /// failover.
    PartitionSchedulerLeader,
    /// Removes each scheduler member in turn, and adds it back with an empty data directory.
    ReplaceSchedulers,
    /// Adds a new store and decommissions an existing store. The scheduler must move all replicas
    /// off the decommissioned store.
    DrainStore,
    /// Performs a rolling upgrade of all nodes.
    Upgrade,
    /// Performs a rolling downgrade of all nodes.
    Downgrade,
    /// Raises the cluster's feature level. The older version must then fail to start.
    RaiseLevel,
    /// Deletes the filler keys of this many regions, which must then merge into a handful.
    EmptyRegions(u32),
    /// Kills the only store with SIGKILL under load.
    KillUnderLoad,
    /// Kills the only store with SIGKILL under load, and again during its recovery.
    KillDuringStartup,
    /// Pauses the only store with SIGSTOP, then resumes it.
    PauseUnderLoad,
    /// Cuts the power to the only store's disk under load. The store must exit.
    PowerCutUnderLoad,
    /// Stops the workload, then immediately cuts the power to the only store's disk.
    PowerCutAfterLoad,
    /// Cuts the power to the only store's disk, and cuts it again during the store's recovery.
    PowerCutDuringStartup,
    /// Fills the only store's disk until there is too little free space to accept writes.
    DiskNearlyFull,
    /// Fills the only store's disk completely.
    DiskCompletelyFull,
}

/// A group of faults for the one-store mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// Kill the store with SIGKILL under load and during startup. The page cache survives a kill,
    /// so this scenario tests recovery but not durability.
    Kill,
    /// Pause the store with SIGSTOP for a few seconds under load.
    Pause,
    /// Drop all data that was not fsynced. Needs root and loop devices.
    PowerCut,
    /// Fill the store's disk. Needs root and loop devices.
    DiskFull,
}

impl Scenario {
    /// Returns the faults that the scenario cycles through.
    pub fn nemeses(self) -> &'static [Nemesis] {
        use Nemesis as N;
        match self {
            Scenario::Kill => &[N::KillUnderLoad, N::KillDuringStartup, N::KillUnderLoad],
            Scenario::Pause => &[N::PauseUnderLoad],
            Scenario::PowerCut => {
                &[N::PowerCutUnderLoad, N::PowerCutDuringStartup, N::PowerCutAfterLoad]
            }
            Scenario::DiskFull => &[N::DiskNearlyFull, N::DiskNearlyFull, N::DiskCompletelyFull],
        }
    }

    /// Returns a plan of exactly `rounds` rounds in random order.
    pub fn plan(self, mut rounds: u32, rng: &mut fastrand::Rng) -> Vec<Nemesis> {
        let mut plan = Vec::new();
        for nemesis in self.nemeses().iter().cycle() {
            if rounds == 0 {
                break;
            }
            if nemesis.rounds() <= rounds {
                rounds -= nemesis.rounds();
                plan.push(*nemesis);
            }
        }
        rng.shuffle(&mut plan);
        plan
    }
}

impl Nemesis {
    /// The upgrade sequence for a cluster that starts on an older version.
    pub const UPGRADE: [Nemesis; 4] =
        [Nemesis::Upgrade, Nemesis::Downgrade, Nemesis::Upgrade, Nemesis::RaiseLevel];

    /// The faults that force a scheduler leader failover.
    pub const SCHEDULER_LEADER_FAULTS: [Nemesis; 3] = [
        Nemesis::KillSchedulerLeader,
        Nemesis::PauseSchedulerLeader,
        Nemesis::PartitionSchedulerLeader,
    ];

    /// The membership changes that run once, after the scheduler leader faults.
    pub const MEMBERSHIP_CHANGES: [Nemesis; 2] = [Nemesis::ReplaceSchedulers, Nemesis::DrainStore];

    /// All nemeses of a scheduler failover run: the leader faults and the membership changes.
    pub const SCHEDULER_NEMESES: [Nemesis; 5] = [
        Nemesis::KillSchedulerLeader,
        Nemesis::PauseSchedulerLeader,
        Nemesis::PartitionSchedulerLeader,
        Nemesis::ReplaceSchedulers,
        Nemesis::DrainStore,
    ];

    /// All nemeses for a cluster with a single scheduler member.
    pub const ALL: [Nemesis; 12] = [
        Nemesis::KillLeader,
        Nemesis::KillOne,
        Nemesis::KillAll,
        Nemesis::Pause,
        Nemesis::PauseLeader,
        Nemesis::KillScheduler,
        Nemesis::RollingRestart,
        Nemesis::Partition,
        Nemesis::PowerCut,
        Nemesis::PowerCutAll,
        Nemesis::SyncFailure,
        Nemesis::DiskFull,
    ];

    /// Returns the name used on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Nemesis::KillLeader => "kill-leader",
            Nemesis::KillOne => "kill-one",
            Nemesis::KillAll => "kill-all",
            Nemesis::Pause => "pause",
            Nemesis::PauseLeader => "pause-leader",
            Nemesis::KillScheduler => "kill-scheduler",
            Nemesis::RollingRestart => "rolling-restart",
            Nemesis::Partition => "partition",
            Nemesis::PowerCut => "power-cut",
            Nemesis::PowerCutAll => "power-cut-all",
            Nemesis::SyncFailure => "sync-failure",
            Nemesis::DiskFull => "disk-full",
            Nemesis::Sick(sickness) => sickness.name(),
            Nemesis::Outage(_) => "outage",
            Nemesis::NoFault(_) => "no-fault",
            Nemesis::KillSchedulerLeader => "kill-leading-scheduler",
            Nemesis::PauseSchedulerLeader => "pause-leading-scheduler",
            Nemesis::PartitionSchedulerLeader => "cut-leading-scheduler",
            Nemesis::ReplaceSchedulers => "replace-schedulers",
            Nemesis::DrainStore => "drain-store",
            Nemesis::Upgrade => "upgrade",
            Nemesis::Downgrade => "downgrade",
            Nemesis::RaiseLevel => "raise-level",
            Nemesis::EmptyRegions(_) => "empty-regions",
            Nemesis::KillUnderLoad => "kill-under-load",
            Nemesis::KillDuringStartup => "kill-during-startup",
            Nemesis::PauseUnderLoad => "pause-under-load",
            Nemesis::PowerCutUnderLoad => "power-cut-under-load",
            Nemesis::PowerCutAfterLoad => "power-cut-after-load",
            Nemesis::PowerCutDuringStartup => "power-cut-during-startup",
            Nemesis::DiskNearlyFull => "disk-nearly-full",
            Nemesis::DiskCompletelyFull => "disk-completely-full",
        }
    }

    /// Returns the number of faults that this nemesis injects. The startup nemeses inject two: the
    /// first fault forces a recovery, and the second interrupts the recovery.
    pub fn rounds(self) -> u32 {
        1 + u32::from(matches!(self, Nemesis::KillDuringStartup | Nemesis::PowerCutDuringStartup))
    }

    /// Returns true if this nemesis counts towards the requested number of store kills.
    pub fn is_kill(self) -> bool {
        matches!(self, Nemesis::KillLeader | Nemesis::KillOne | Nemesis::KillAll)
    }

    /// Returns true if this nemesis forces a scheduler leader failover.
    pub fn is_scheduler_leader_fault(self) -> bool {
        Nemesis::SCHEDULER_LEADER_FAULTS.contains(&self)
    }

    /// Returns true if this nemesis needs a loop disk for each store.
    pub fn needs_disks(self) -> bool {
        matches!(
            self,
            Nemesis::PowerCut
                | Nemesis::PowerCutAll
                | Nemesis::SyncFailure
                | Nemesis::DiskFull
                | Nemesis::Sick(Sickness::NearlyFull | Sickness::Full)
        ) || [Scenario::PowerCut, Scenario::DiskFull].iter().any(|s| s.nemeses().contains(&self))
    }

    /// Returns how many times this nemesis occurs in a plan with `kills` store kills.
    fn count(self, kills: u32) -> u32 {
        match self {
            // Leader kills make up the rest of the requested kills.
            Nemesis::KillLeader => {
                kills - Nemesis::KillOne.count(kills) - Nemesis::KillAll.count(kills)
            }
            Nemesis::KillOne => kills / 3,
            Nemesis::KillAll => kills / 8,
            Nemesis::Pause | Nemesis::PauseLeader | Nemesis::Partition => kills.div_ceil(6),
            Nemesis::KillScheduler => kills.div_ceil(15),
            Nemesis::RollingRestart => kills.div_ceil(30),
            Nemesis::PowerCut => kills.div_ceil(8),
            Nemesis::PowerCutAll => kills.div_ceil(30),
            Nemesis::SyncFailure | Nemesis::DiskFull => kills.div_ceil(6),
            // The remaining nemeses are planned separately.
            _ => 0,
        }
    }
}

impl std::str::FromStr for Nemesis {
    type Err = String;

    fn from_str(name: &str) -> Result<Nemesis, String> {
        let mut all = Nemesis::ALL.into_iter().chain(Sickness::ALL.map(Nemesis::Sick));
        let names: Vec<_> = all.clone().map(Nemesis::name).collect();
        all.find(|nemesis| nemesis.name() == name)
            .ok_or_else(|| format!("expected one of {}", names.join(", ")))
    }
}

/// Returns a shuffled plan with `kills` store kills and a proportional number of other faults.
///
/// If `only` is not empty, the plan contains only those nemeses. The kills are then distributed
/// over the selected kill nemeses.
pub fn plan(kills: u32, only: &[Nemesis], rng: &mut fastrand::Rng) -> Vec<Nemesis> {
    let chosen = |nemesis: &Nemesis| only.is_empty() || only.contains(nemesis);
    let mut plan = Vec::new();
    for nemesis in Nemesis::ALL.into_iter().filter(chosen) {
        plan.extend((0..nemesis.count(kills)).map(|_| nemesis));
    }
    let kinds: Vec<Nemesis> =
        Nemesis::ALL.into_iter().filter(chosen).filter(|n| n.is_kill()).collect();
    let planned = plan.iter().filter(|nemesis| nemesis.is_kill()).count();
    let missing = (kills as usize).saturating_sub(planned);
    plan.extend(kinds.iter().cycle().take(missing));
    rng.shuffle(&mut plan);
    plan
}

/// Returns a plan with `leader_faults` scheduler leader faults in random order, followed by the
/// membership changes.
pub fn plan_scheduler_faults(leader_faults: u32, rng: &mut fastrand::Rng) -> Vec<Nemesis> {
    let mut plan: Vec<Nemesis> =
        Nemesis::SCHEDULER_LEADER_FAULTS.into_iter().cycle().take(leader_faults as usize).collect();
    rng.shuffle(&mut plan);
    plan.extend(Nemesis::MEMBERSHIP_CHANGES);
    plan
}

/// Returns a plan with `faults` lasting faults, in which every kind occurs before any repeats.
///
/// If `only` is not empty, the plan contains only those nemeses.
pub fn plan_sick_stores(faults: u32, only: &[Nemesis], rng: &mut fastrand::Rng) -> Vec<Nemesis> {
    let all = Sickness::ALL.map(Nemesis::Sick);
    let kinds = if only.is_empty() { &all } else { only };
    let shuffled = || {
        let mut kinds = kinds.to_vec();
        rng.shuffle(&mut kinds);
        kinds
    };
    std::iter::repeat_with(shuffled).flatten().take(faults as usize).collect()
}

/// A network fault, as a set of directed links to cut or slow down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// A description for the report.
    pub name: String,
    /// The affected links, as `(from, to)` pairs.
    pub links: Vec<(NodeId, NodeId)>,
    /// If true, the links are delayed instead of cut.
    pub is_slow: bool,
}

/// Returns the links that isolate `center` from all of `others` in both directions.
pub fn isolate(center: NodeId, others: &[NodeId]) -> Vec<(NodeId, NodeId)> {
    others.iter().flat_map(|other| [(*other, center), (center, *other)]).collect()
}

/// Picks a random network fault around the store `center`.
///
/// The fault is one of:
/// - `center` is isolated from the other stores, and optionally from the schedulers too.
/// - `center` loses only its inbound or only its outbound links to the other stores.
/// - `center` is partitioned from one other store.
/// - All links between stores are delayed.
pub fn partition(
    center: NodeId,
    stores: &[NodeId],
    schedulers: &[NodeId],
    rng: &mut fastrand::Rng,
) -> Partition {
    let others: Vec<NodeId> = stores.iter().copied().filter(|store| *store != center).collect();
    let from = |others: &[NodeId]| others.iter().map(|other| (*other, center)).collect::<Vec<_>>();
    let to = |others: &[NodeId]| others.iter().map(|other| (center, *other)).collect::<Vec<_>>();
    let and_scheduler = [&others[..], schedulers].concat();

    let (name, links) = match rng.u32(0..6) {
        0 => (format!("{center} isolated from stores"), isolate(center, &others)),
        1 => (
            format!("{center} isolated from stores and schedulers"),
            isolate(center, &and_scheduler),
        ),
        2 => (format!("{center} inbound links cut"), from(&others)),
        3 => (format!("{center} outbound links cut"), to(&others)),
        4 => (format!("{center} partitioned from {}", others[0]), isolate(center, &others[..1])),
        _ => {
            let all = stores.iter().flat_map(|from| stores.iter().map(move |to| (*from, *to)));
            let links = all.filter(|(from, to)| from != to).collect();
            return Partition { name: "all store links delayed".to_owned(), links, is_slow: true };
        }
    };
    Partition { name, links, is_slow: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_has_requested_kills_and_every_nemesis() {
        for kills in [1, 2, 30, 1000] {
            let plan = plan(kills, &[], &mut fastrand::Rng::with_seed(1));
            let executed = plan.iter().filter(|nemesis| nemesis.is_kill()).count();
            assert_eq!(executed, kills as usize);
        }
        let plan = plan(30, &[], &mut fastrand::Rng::with_seed(1));
        let count = |nemesis| plan.iter().filter(|planned| **planned == nemesis).count();
        assert!(count(Nemesis::Pause) + count(Nemesis::PauseLeader) >= 10);
        for nemesis in Nemesis::ALL {
            assert!(count(nemesis) > 0, "{nemesis:?}");
        }
        for nemesis in [Nemesis::SyncFailure, Nemesis::DiskFull] {
            assert_eq!(count(nemesis), 5);
        }
        assert_eq!(count(Nemesis::PowerCut) + count(Nemesis::PowerCutAll), 5);
    }

    #[test]
    fn plan_contains_only_selected_nemeses() {
        let only = [Nemesis::KillOne, Nemesis::Pause];
        let plan = plan(10, &only, &mut fastrand::Rng::with_seed(1));
        assert!(plan.iter().all(|nemesis| only.contains(nemesis)));
        assert_eq!(plan.iter().filter(|nemesis| nemesis.is_kill()).count(), 10);
    }

    #[test]
    fn leader_faults_precede_membership_changes() {
        let plan = plan_scheduler_faults(4, &mut fastrand::Rng::with_seed(1));
        assert_eq!(plan.len(), 6);
        assert!(
            Nemesis::SCHEDULER_LEADER_FAULTS.iter().all(|nemesis| plan[..4].contains(nemesis)),
            "{plan:?}"
        );
        assert_eq!(plan[4..], Nemesis::MEMBERSHIP_CHANGES);
    }

    #[test]
    fn every_lasting_fault_occurs_before_any_repeats() {
        let plan = plan_sick_stores(20, &[], &mut fastrand::Rng::with_seed(1));
        assert_eq!(plan.len(), 20);
        for nemesis in Sickness::ALL.map(Nemesis::Sick) {
            assert!(plan[..Sickness::ALL.len()].contains(&nemesis), "{nemesis:?}");
            assert_eq!(nemesis.name().parse(), Ok(nemesis));
        }
    }

    #[test]
    fn one_store_plan_has_requested_rounds_and_all_faults() {
        for scenario in [Scenario::Kill, Scenario::Pause, Scenario::PowerCut, Scenario::DiskFull] {
            for rounds in 0..12 {
                let plan = scenario.plan(rounds, &mut fastrand::Rng::with_seed(1));
                assert_eq!(plan.iter().map(|nemesis| nemesis.rounds()).sum::<u32>(), rounds);
                assert!(rounds < 4 || scenario.nemeses().iter().all(|n| plan.contains(n)));
            }
        }
    }

    #[test]
    fn nemesis_names_round_trip() {
        for nemesis in Nemesis::ALL {
            assert_eq!(nemesis.name().parse(), Ok(nemesis));
        }
        assert!("flood".parse::<Nemesis>().unwrap_err().contains("kill-leader"));
    }

    #[test]
    fn partition_leaves_a_connected_majority() {
        let stores = [NodeId::Store(1), NodeId::Store(2), NodeId::Store(3)];
        let schedulers = [NodeId::Scheduler(1)];
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..100 {
            let Partition { name, links, is_slow } =
                partition(NodeId::Store(2), &stores, &schedulers, &mut rng);
            assert!(!links.is_empty());
            let is_cut = links.contains(&(NodeId::Store(1), NodeId::Store(3)));
            assert!(is_slow || !is_cut, "{name}");
        }
    }
}
