//! Describes what the stores' watchdogs and probers have found, and which evidence is missing.

use serde::{Deserialize, Serialize};
use types::{
    StoreId,
    health::{Problem, ProblemKind},
};

use crate::{
    Finding,
    disks::LimitingDisk,
    faults::{CLOSE_CONNECTIONS, MISSING_FILES, RESTORE_FILES, list},
    format::count,
};

const CHECK_REPLICAS: &str = "check the disks of the regions' stores, and the network between them";
const CHECK_STORE: &str = "check the store's log, disk and CPU load";
const CHECK_SCHEDULER: &str = "check the scheduler leader's log, and the store's network";
const LIST_LOCKS: &str = "run `tinykv locks` to see the holders and their clients";
const WAIT: &str = "wait a few seconds, and start the stores that are down";

/// A [`Problem`] in the scheduler's HTTP API. Fields may be added, but not renamed or removed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportedProblem {
    kind: String,
    pub(crate) store: Option<u64>,
    region_count: usize,
    regions: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    clients: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bottleneck: Option<String>,
}

impl ReportedProblem {
    /// Converts a problem of a store, or of the whole cluster.
    pub fn new((store, problem): (Option<StoreId>, Problem)) -> ReportedProblem {
        ReportedProblem {
            kind: problem.kind.name().to_owned(),
            store: store.map(|id| id.0),
            region_count: usize::try_from(problem.count).unwrap_or(usize::MAX),
            regions: problem.regions.iter().map(|id| id.0).collect(),
            clients: problem.clients,
            bottleneck: problem.bottleneck,
        }
    }

    pub(crate) fn kind(&self) -> ProblemKind {
        ProblemKind::from_name(&self.kind)
    }

    /// Returns true if the problem is normal just after a node has started.
    pub(crate) fn follows_start(&self) -> bool {
        use ProblemKind::{
            NoReport, StalledResolvedTs, Starting, TimestampProbe, UnreportedRegions,
        };
        [Starting, NoReport, UnreportedRegions, TimestampProbe, StalledResolvedTs]
            .contains(&self.kind())
    }

    /// Returns true if every region without a quorum causes the problem.
    pub(crate) fn follows_quorum_loss(&self) -> bool {
        use ProblemKind::{
            Leaderless, RaftProbe, StalledProposals, StalledResolvedTs, UnreportedRegions,
        };
        [Leaderless, StalledProposals, StalledResolvedTs, RaftProbe, UnreportedRegions]
            .contains(&self.kind())
    }

    /// Returns true if the problem is an overload that a disk of any store may cause.
    pub(crate) fn is_limited_by_disk_writes(&self) -> bool {
        self.bottleneck.as_deref() == Some("disk_writes")
    }

    pub(crate) fn finding(&self, limiting_disk: Option<LimitingDisk>) -> Finding {
        let (text, remedy) = match self.kind() {
            ProblemKind::Starting => ("still catching up after its start", WAIT),
            ProblemKind::Leaderless => ("no leader", CHECK_REPLICAS),
            ProblemKind::StalledProposals => ("proposals are stalled", CHECK_REPLICAS),
            ProblemKind::StalledResolvedTs => (
                "the resolved timestamp is stalled, which delays stale reads, watches and backups",
                CHECK_SCHEDULER,
            ),
            ProblemKind::StalledRaftThread => ("the Raft thread is stalled", CHECK_STORE),
            ProblemKind::RaftProbe => ("a Raft probe does not complete", CHECK_REPLICAS),
            ProblemKind::ReadProbe => ("reads from the engine fail or hang", CHECK_STORE),
            ProblemKind::TimestampProbe => ("cannot get a timestamp", CHECK_SCHEDULER),
            ProblemKind::SlowDisk => (
                "slow disk: an fsync takes 500 ms or more",
                "check the disk's IOPS and throughput limits; if several stores report this, check \
                 the storage that they share",
            ),
            ProblemKind::MissingFiles => (MISSING_FILES, RESTORE_FILES),
            ProblemKind::ResetReplicas => (
                "has lost its Raft log and does not vote",
                "start every store that still has its log, so that a leader can rebuild these \
                 replicas; if a quorum of logs is permanently lost, run `tinykv recover regions`",
            ),
            ProblemKind::ConnectionLimit => ("at its connection limit", CLOSE_CONNECTIONS),
            ProblemKind::Overloaded => (
                "overloaded, so requests wait or are rejected",
                "reduce the rate or the concurrency of those clients, or add stores",
            ),
            ProblemKind::NoReport => ("no recent health report", CHECK_SCHEDULER),
            ProblemKind::UnreportedRegions => ("no leader has reported to the scheduler", WAIT),
            ProblemKind::OldLocks if self.region_count == 0 => {
                ("a transaction that began over a minute ago holds locks", LIST_LOCKS)
            }
            ProblemKind::OldLocks => {
                ("locks have held back the resolved timestamp for over a minute", LIST_LOCKS)
            }
            _ => (self.kind.as_str(), CHECK_STORE),
        };

        let mut message = self.store.map(|id| format!("store {id}: ")).unwrap_or_default() + text;
        if self.region_count > 0 {
            message += &format!(" in {}", count(self.region_count, "region"));
        }
        if !self.regions.is_empty() {
            message += &format!(" ({})", list(&self.regions));
        }
        if let Some(bottleneck) = &self.bottleneck {
            message +=
                &format!("; limited by {}", bottleneck.replace('_', " ").replace("cpu", "CPU"));
        }
        let limiting_disk = limiting_disk.filter(|_| self.is_limited_by_disk_writes());
        if let Some(disk) = limiting_disk {
            message += &format!("; {}", disk.describe());
        }
        if !self.clients.is_empty() {
            message += &format!("; heaviest clients: {}", self.clients.join(", "));
        }

        // `status` prints no separate remedy for a note.
        if self.kind() == ProblemKind::OldLocks {
            return Finding::joined(&message, "; ", remedy);
        }
        let disk_remedy = limiting_disk.and_then(|disk| disk.remedy());
        Finding::new(message, disk_remedy.as_deref().unwrap_or(remedy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_is_a_problem_that_names_the_bottleneck_and_the_clients() {
        let mut problem = Problem::new(ProblemKind::Overloaded);
        problem.clients = vec!["10.0.0.7:4000 (90%)".into(), "10.0.0.8:4000 (10%)".into()];
        problem.bottleneck = Some("disk_writes".into());
        let reported = ReportedProblem::new((Some(StoreId(2)), problem));

        assert!(!reported.kind().is_note());
        assert_eq!(
            reported.finding(None).message,
            "store 2: overloaded, so requests wait or are rejected; limited by disk writes; \
             heaviest clients: 10.0.0.7:4000 (90%), 10.0.0.8:4000 (10%)"
        );
    }
}
