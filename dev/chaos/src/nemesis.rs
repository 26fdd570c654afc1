//! Which faults there are, and in which order a run has them.

use crate::cluster::NodeId;

/// A fault, or a group of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Nemesis {
    /// kill -9 of the store that leads the probe's region.
    KillLeader,
    /// kill -9 of a store.
    KillOne,
    /// kill -9 of all stores at once.
    KillAll,
    /// SIGSTOP and SIGCONT of a store.
    Pause,
    /// SIGSTOP and SIGCONT of the store that leads the probe's region.
    PauseLeader,
    /// kill -9 of the scheduler, with all its members: the stores must serve on.
    KillScheduler,
    /// SIGTERM and a start, one store after the other.
    RollingRestart,
    /// Links between nodes are cut, in both directions or in one, or are slow.
    Partition,
    /// A store dies, and its disk forgets what was not synced.
    PowerCut,
    /// All stores die, and all disks forget what was not synced.
    PowerCutAll,
    /// A store's disk fails every write and sync: it must stop.
    SyncFailure,
    /// A store's disk is full for a while.
    DiskFull,
    /// kill -9 of the scheduler that leads; another one must, before it comes back.
    KillLeadingScheduler,
    /// SIGSTOP of the scheduler that leads, and SIGCONT after another one does.
    PauseLeadingScheduler,
    /// Nobody hears the scheduler that leads, and it hears nobody, until after another one does.
    CutLeadingScheduler,
    /// Each scheduler is sent away and comes back without data, one after the other.
    ReplaceSchedulers,
    /// A store comes, and another one is sent away: its regions move.
    DrainStore,
    /// All nodes get the newer version, one after the other.
    Upgrade,
    /// All nodes get the older version back, one after the other.
    Downgrade,
    /// The cluster gets the newest feature level: the older version is refused from then on.
    RaiseLevel,
    /// kill -9 of the only store under load.
    KillUnderLoad,
    /// kill -9 of the only store under load, and again while it recovers.
    KillDuringStartup,
    /// SIGSTOP and SIGCONT of the only store.
    PauseUnderLoad,
    /// A power cut while the only store runs under load. The store must exit.
    PowerCutUnderLoad,
    /// A power cut right after the last response.
    PowerCutAfterLoad,
    /// One of the two power cuts above, and another while the store recovers.
    PowerCutDuringStartup,
    /// The only store's disk has too little free space for writes.
    DiskNearlyFull,
    /// The only store's disk has no free space.
    DiskCompletelyFull,
}

/// A group of faults for the one-store mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// kill -9 under load and during startup. The page cache survives, so this tests recovery but not durability.
    Kill,
    /// SIGSTOP for seconds under load.
    Pause,
    /// The file system drops all data that was not fsynced. Needs root and loop devices.
    PowerCut,
    /// The disk fills up. Needs root and loop devices.
    DiskFull,
}

impl Scenario {
    /// The faults that the scenario cycles through.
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
    /// What happens to a cluster that begins with an older version, in this order.
    pub const UPGRADE: [Nemesis; 4] =
        [Nemesis::Upgrade, Nemesis::Downgrade, Nemesis::Upgrade, Nemesis::RaiseLevel];

    /// What happens to a scheduler of several members, again and again.
    pub const LOSSES: [Nemesis; 3] = [
        Nemesis::KillLeadingScheduler,
        Nemesis::PauseLeadingScheduler,
        Nemesis::CutLeadingScheduler,
    ];

    /// How members come and go: once, after that.
    pub const CHANGES: [Nemesis; 2] = [Nemesis::ReplaceSchedulers, Nemesis::DrainStore];

    /// Both.
    pub const OF_SCHEDULERS: [Nemesis; 5] = [
        Nemesis::KillLeadingScheduler,
        Nemesis::PauseLeadingScheduler,
        Nemesis::CutLeadingScheduler,
        Nemesis::ReplaceSchedulers,
        Nemesis::DrainStore,
    ];

    /// All faults of a cluster with one scheduler.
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

    /// Its name on the command line and in reports.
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
            Nemesis::KillLeadingScheduler => "kill-leading-scheduler",
            Nemesis::PauseLeadingScheduler => "pause-leading-scheduler",
            Nemesis::CutLeadingScheduler => "cut-leading-scheduler",
            Nemesis::ReplaceSchedulers => "replace-schedulers",
            Nemesis::DrainStore => "drain-store",
            Nemesis::Upgrade => "upgrade",
            Nemesis::Downgrade => "downgrade",
            Nemesis::RaiseLevel => "raise-level",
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

    /// The number of faults that it injects. A fault during startup follows a first fault that forces a recovery.
    pub fn rounds(self) -> u32 {
        1 + u32::from(matches!(self, Nemesis::KillDuringStartup | Nemesis::PowerCutDuringStartup))
    }

    /// Whether it counts as a kill -9 of stores.
    pub fn is_kill(self) -> bool {
        matches!(self, Nemesis::KillLeader | Nemesis::KillOne | Nemesis::KillAll)
    }

    /// Whether the scheduler that leads is lost.
    pub fn is_loss(self) -> bool {
        Nemesis::LOSSES.contains(&self)
    }

    /// Whether it needs a disk of its own for each store.
    pub fn needs_disks(self) -> bool {
        matches!(
            self,
            Nemesis::PowerCut | Nemesis::PowerCutAll | Nemesis::SyncFailure | Nemesis::DiskFull
        ) || [Scenario::PowerCut, Scenario::DiskFull].iter().any(|s| s.nemeses().contains(&self))
    }

    /// How many of it come with so many kills.
    fn count(self, kills: u32) -> u32 {
        match self {
            // What the two others leave.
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
            // They have plans of their own.
            _ => 0,
        }
    }
}

impl std::str::FromStr for Nemesis {
    type Err = String;

    fn from_str(name: &str) -> Result<Nemesis, String> {
        let names: Vec<_> = Nemesis::ALL.iter().map(|nemesis| nemesis.name()).collect();
        Nemesis::ALL
            .into_iter()
            .find(|nemesis| nemesis.name() == name)
            .ok_or_else(|| format!("one of {}", names.join(", ")))
    }
}

/// The nemeses of a run with so many kills, in a random order. With `only`, nothing else; kills are then spread over
/// those kills that are in it.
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

/// The nemeses of a run in which the scheduler that leads is lost so many times, in a random order, and members come
/// and go at the end.
pub fn plan_losses(losses: u32, rng: &mut fastrand::Rng) -> Vec<Nemesis> {
    let mut plan: Vec<Nemesis> =
        Nemesis::LOSSES.into_iter().cycle().take(losses as usize).collect();
    rng.shuffle(&mut plan);
    plan.extend(Nemesis::CHANGES);
    plan
}

/// Links that are cut, each in one direction, and what to call it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// In words.
    pub name: String,
    /// From whom to whom nothing passes.
    pub links: Vec<(NodeId, NodeId)>,
    /// Nothing passes, or it passes late.
    pub is_slow: bool,
}

/// Links that cut `center` off from all of `others`, in both directions.
pub fn apart(center: NodeId, others: &[NodeId]) -> Vec<(NodeId, NodeId)> {
    others.iter().flat_map(|other| [(*other, center), (center, *other)]).collect()
}

/// A partition of `stores` around `center`: it is cut off from the others, in one direction or both, with or without
/// the schedulers, or from one other store only; or everything is slow.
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
        0 => (format!("{center} alone"), apart(center, &others)),
        1 => (format!("{center} alone, without scheduler"), apart(center, &and_scheduler)),
        2 => (format!("{center} hears nobody"), from(&others)),
        3 => (format!("nobody hears {center}"), to(&others)),
        4 => (format!("{center} and {} apart", others[0]), apart(center, &others[..1])),
        _ => {
            let all = stores.iter().flat_map(|from| stores.iter().map(move |to| (*from, *to)));
            let links = all.filter(|(from, to)| from != to).collect();
            return Partition { name: "all slow".to_owned(), links, is_slow: true };
        }
    };
    Partition { name, links, is_slow: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_has_its_kills_and_some_of_everything() {
        for kills in [1, 2, 30, 1000] {
            let plan = plan(kills, &[], &mut fastrand::Rng::with_seed(1));
            let executed = plan.iter().filter(|nemesis| nemesis.is_kill()).count();
            assert_eq!(executed, kills as usize);
        }
        let plan = plan(30, &[], &mut fastrand::Rng::with_seed(1));
        let count = |nemesis| plan.iter().filter(|planned| **planned == nemesis).count();
        assert!(10 <= count(Nemesis::Pause) + count(Nemesis::PauseLeader));
        for nemesis in Nemesis::ALL {
            assert!(0 < count(nemesis), "{nemesis:?}");
        }
        for nemesis in [Nemesis::SyncFailure, Nemesis::DiskFull] {
            assert_eq!(count(nemesis), 5);
        }
        assert_eq!(count(Nemesis::PowerCut) + count(Nemesis::PowerCutAll), 5);
    }

    #[test]
    fn a_choice_leaves_everything_else_out() {
        let only = [Nemesis::KillOne, Nemesis::Pause];
        let plan = plan(10, &only, &mut fastrand::Rng::with_seed(1));
        assert!(plan.iter().all(|nemesis| only.contains(nemesis)));
        assert_eq!(plan.iter().filter(|nemesis| nemesis.is_kill()).count(), 10);
    }

    #[test]
    fn the_leading_scheduler_is_lost_in_every_way_before_members_change() {
        let plan = plan_losses(4, &mut fastrand::Rng::with_seed(1));
        assert_eq!(plan.len(), 6);
        assert!(Nemesis::LOSSES.iter().all(|nemesis| plan[..4].contains(nemesis)), "{plan:?}");
        assert_eq!(plan[4..], Nemesis::CHANGES);
    }

    #[test]
    fn a_one_store_plan_has_its_rounds_and_every_fault_of_its_scenario() {
        for scenario in [Scenario::Kill, Scenario::Pause, Scenario::PowerCut, Scenario::DiskFull] {
            for rounds in 0..12 {
                let plan = scenario.plan(rounds, &mut fastrand::Rng::with_seed(1));
                assert_eq!(plan.iter().map(|nemesis| nemesis.rounds()).sum::<u32>(), rounds);
                assert!(rounds < 4 || scenario.nemeses().iter().all(|n| plan.contains(n)));
            }
        }
    }

    #[test]
    fn names_are_read_back() {
        for nemesis in Nemesis::ALL {
            assert_eq!(nemesis.name().parse(), Ok(nemesis));
        }
        assert!("flood".parse::<Nemesis>().unwrap_err().contains("kill-leader"));
    }

    #[test]
    fn a_partition_leaves_a_majority_that_hears_each_other() {
        let stores = [NodeId::Store(1), NodeId::Store(2), NodeId::Store(3)];
        let (schedulers, mut rng) = ([NodeId::Scheduler(1)], fastrand::Rng::with_seed(1));
        for _ in 0..100 {
            let Partition { name, links, is_slow } =
                partition(NodeId::Store(2), &stores, &schedulers, &mut rng);
            assert!(!links.is_empty());
            let hurt = links.contains(&(NodeId::Store(1), NodeId::Store(3)));
            assert!(is_slow || !hurt, "{name}");
        }
    }
}
