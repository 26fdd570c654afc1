//! The procedures of `docs/operating`, and the states from which the drills start them.

use testkit::cluster::NodeId::{Scheduler, Store};

use super::{
    site::Topology,
    steps::Step::{self, *},
};

pub(super) struct Procedure {
    pub name: &'static str,
    pub topology: Topology,
    /// The steps that precede every starting state.
    pub setup: &'static [Step],
    /// The operator's steps. Each must be safe to repeat after an abort.
    pub steps: &'static [Step],
    /// The state that the manual assumes.
    pub intact: Start,
    pub damaged: &'static [Start],
}

/// A starting state.
pub(super) struct Start {
    pub name: &'static str,
    /// The steps that produce the state.
    pub steps: &'static [Step],
    /// The steps that follow a rejected command. If empty, the procedure must complete.
    pub remedy: &'static [Step],
}

impl Start {
    pub(super) const fn new(name: &'static str, steps: &'static [Step]) -> Start {
        Start { name, steps, remedy: &[] }
    }

    pub(super) const fn with_remedy(self, remedy: &'static [Step]) -> Start {
        Start { remedy, ..self }
    }
}

const ONE_STORE: Topology = Topology { stores: 1, is_encrypted: false };
const THREE_STORES: Topology = Topology { stores: 3, ..ONE_STORE };

const WITH_BACKUP: &[Step] = &[StartBackup, AwaitBackup, StartSecondSite, Write];
const WITH_STANDBY: &[Step] =
    &[StartBackup, AwaitBackup, StartSecondSite, StartFollower, Write, AwaitStandby];

const SWITCH_FROM_NEW_BASE: &[Step] = &[StartBackup, TakeBackup, AwaitBackup, StopBackup, Promote];

pub(super) const PROCEDURES: &[Procedure] = &[
    Procedure {
        name: "planned-switch",
        topology: THREE_STORES,
        setup: WITH_STANDBY,
        steps: &[StopBackup, Promote],
        intact: Start::new("intact", &[Write]),
        damaged: &[
            Start::new("store-down", &[Kill(Store(1)), Write]),
            Start::new("gap", &[KillBackup, Write, CollectGarbage, StartSlowBackup])
                .with_remedy(SWITCH_FROM_NEW_BASE),
            Start::new("lost-repository", &[KillFollower, Write, AwaitBackup, EmptyRepository])
                .with_remedy(SWITCH_FROM_NEW_BASE),
            Start::new("corrupt-log", &[KillFollower, Write, AwaitBackup, CorruptSegments])
                .with_remedy(SWITCH_FROM_NEW_BASE),
        ],
    },
    Procedure {
        name: "promotion",
        topology: ONE_STORE,
        setup: WITH_STANDBY,
        steps: &[LosePrimary, Promote],
        intact: Start::new("intact", &[KillFollower, Write, AwaitBackup]),
        damaged: &[
            Start::new("crashes", &[Crash, Write, KillBackup, Write, StartBackup, AwaitBackup]),
            Start::new("gap", &[Mark, KillBackup, Write, CollectGarbage, StartSlowBackup])
                .with_remedy(&[ForcePromote]),
            Start::new("corrupt-log", &[Mark, KillFollower, Write, AwaitBackup, CorruptSegments])
                .with_remedy(&[ForcePromote]),
        ],
    },
    Procedure {
        name: "restore-to-time",
        topology: ONE_STORE,
        setup: WITH_BACKUP,
        steps: &[Restore],
        intact: Start::new("intact", &[Mark, Write, AwaitBackup]),
        damaged: &[
            // Within 22 seconds, the stores have recorded a bound on the timestamps.
            Start::new("restart", &[Idle(22), RollingRestart, Write, Mark, Write, AwaitBackup]),
            Start::new("outage", &[Outage(30), Write, Mark, Write, Idle(30), AwaitBackup]),
            Start::new(
                "range-deletion",
                &[AwaitBackup, StopBackup, TakeBackup, Mark, DeleteRange, StartBackup, AwaitBackup],
            )
            .with_remedy(&[RestoreBase]),
            Start::new("corrupt-log", &[Mark, TakeBackup, Write, AwaitBackup, CorruptSegments])
                .with_remedy(&[RestoreBase]),
        ],
    },
    Procedure {
        name: "restore-latest",
        topology: ONE_STORE,
        setup: WITH_BACKUP,
        steps: &[RestoreLatest],
        intact: Start::new("intact", &[AwaitBackup, Write, AwaitBackup, LosePrimary]),
        damaged: &[],
    },
    Procedure {
        name: "restore-and-flashback",
        topology: ONE_STORE,
        setup: WITH_BACKUP,
        steps: &[Restore, Flashback],
        intact: Start::new("intact", &[Mark, AwaitBackup]),
        damaged: &[],
    },
    Procedure {
        name: "key-rotation",
        topology: Topology { is_encrypted: true, ..THREE_STORES },
        setup: &[],
        steps: &[RotateKey, RollingRestart, DiscardOldKeys],
        intact: Start::new("intact", &[]),
        damaged: &[
            Start::new("unfinished-rotation", &[RotateKey, Kill(Store(1)), StartNodes, Write]),
            Start::new("unused-directory", &[LeaveSchedulerDirectory]),
            Start::new("missed-scheduler", &[SkipInRestart(Scheduler(1))])
                .with_remedy(&[Crash, DiscardOldKeys]),
            Start::new("store-down", &[Kill(Store(1)), SkipInRestart(Store(1))])
                .with_remedy(&[StartNodes, DiscardOldKeys]),
        ],
    },
    Procedure {
        name: "replace-disk",
        topology: THREE_STORES,
        setup: &[],
        steps: &[StartNodes, AwaitHealthy],
        intact: Start::new("intact", &[Lose(3), Write]),
        damaged: &[
            Start::new("corrupt-survivor", &[AwaitHealthy, Lose(3), Corrupt(1), Crash]),
            Start::new("lagging-survivor", &[Kill(Store(1)), Write, Lose(3)]),
        ],
    },
    Procedure {
        name: "replace-store",
        topology: THREE_STORES,
        setup: &[AwaitHealthy],
        steps: &[AddStore, Decommission(3), AwaitHealthy],
        intact: Start::new("intact", &[]),
        damaged: &[
            Start::new("lost-machine", &[Lose(3), Write]),
            Start::new(
                "last-good-copy",
                &[Kill(Store(3)), Corrupt(1), Corrupt(2), LowerReplicaCount, Crash, StartNodes],
            ),
        ],
    },
    Procedure {
        name: "recover-regions",
        // Any two of four replicas have every acknowledged write, so no loss is acceptable.
        topology: Topology { stores: 4, ..ONE_STORE },
        setup: &[AwaitHealthy],
        steps: &[RecoverRegions, StartNodes, AwaitHealthy],
        intact: Start::new("intact", &[Write, Lose(3), Lose(4)]),
        damaged: &[
            Start::new("one-survivor", &[Lose(2), Lose(3), Lose(4)]),
            Start::new("corrupt-survivor", &[Lose(3), Lose(4), Corrupt(1)]),
            Start::new("corrupt-and-restarted", &[Lose(3), Lose(4), Corrupt(1), Crash]),
            Start::new(
                "lagging-survivor",
                &[Kill(Store(1)), Write, Lose(3), Lose(4), Boot(Store(1))],
            ),
        ],
    },
    Procedure {
        name: "recover-scheduler",
        topology: THREE_STORES,
        setup: &[],
        steps: &[RecoverScheduler, StartSchedulers, CreateKeyspace, AwaitHealthy],
        intact: Start::new("intact", &[LoseSchedulers]),
        damaged: &[
            Start::new("empty-scheduler", &[LoseSchedulers, StartNodes, Idle(5)]),
            Start::new("lagging-store", &[Kill(Store(1)), Write, LoseSchedulers]),
            Start::new(
                "stopped-stores",
                &[LoseSchedulers, Kill(Store(1)), Kill(Store(2)), Kill(Store(3))],
            ),
            Start::new("restarted-stores", &[LoseSchedulers, Crash]),
        ],
    },
    Procedure {
        name: "recover-scheduler-with-backup",
        topology: ONE_STORE,
        setup: &[TakeBackup, Write],
        steps: &[RecoverScheduler, StartSchedulers],
        intact: Start::new("intact", &[LoseSchedulers]),
        damaged: &[],
    },
];
