//! Coverage requirements for the cluster simulation.

use crate::required::Required;

/// The requirements for a CI-sized batch of seeds, and the additional ones for a long run.
pub(super) const REQUIRED: &[Required] = &[
    Required { from_seeds: 150, marks: OFTEN, counts: COUNTS },
    Required { from_seeds: 3_000, marks: RARELY, counts: &[] },
];

/// Coverage probes that 100 seeds hit many times, named as in their `sometimes!` calls.
const OFTEN: &[&str] = &[
    "group: a leader is deposed",
    "group: a learner becomes a voter",
    "group: a member gets a snapshot",
    "group: a state takes the place of a log",
    "store: a message to a removed peer is refused",
    "store: a peer asks whether it is a member",
    "store: a peer learns that it is gone",
    "store: a peer without data is destroyed",
    "store: a read is refused in the snapshot because of a split",
    "store: a region begins again without data",
    "store: a region goes on without its majority",
    "store: a write is refused when it is applied",
    "store: a write's outcome is not known because its peer is gone",
    "store: an early message is kept",
    "store: an early message reaches the region that a split has made",
    "store: there is no lease because followers may have shown more",
];

/// Coverage probes that 100 seeds may miss.
const RARELY: &[&str] = &[
    "store: a peer is destroyed again after a crash",
    "store: a read is refused in the snapshot because the peer is gone",
    "store: a snapshot comes before the split that makes its region",
    "store: a snapshot is installed again after a crash",
    "store: a snapshot is refused because its keys are another region's",
    "store: a snapshot is refused because who had its keys may come back",
    "store: a split is applied again after a crash",
    "store: a split replaces a peer that a message has made",
    "store: a write's outcome is not known because of a snapshot",
];

/// Counters that must be non-zero.
const COUNTS: &[&str] = &[
    "answers_too_late",
    "clock_jumps",
    "clogs",
    "compactions",
    "contents_compared",
    "copies_refused",
    "crashes",
    "crash_loops",
    "deaths",
    "disk_stalls",
    "disks_of_schedulers_lost",
    "applier_stalls",
    "disks_lost",
    "freezes",
    "kills",
    "majorities_lost",
    "old_disks_put_back",
    "orders_of_the_scheduler",
    "partitions",
    "peers_destroyed",
    "power_cuts",
    "power_losses",
    "questions_passed_on",
    "reads_answered",
    "reads_by_followers",
    "scans",
    "snapshots_installed",
    "scheduler_crashes",
    "schedulers_deposed",
    "schedulers_replaced",
    "schedulers_sent_away",
    "splits_applied",
    "sync_errors",
    "txn_deadlocks",
    "txn_locks_resolved",
    "txn_looks_at_followers",
    "txn_looks_back",
    "txn_write_skews",
    "txns_aborted",
    "txns_committed",
    "txns_unknown",
    "writes_acknowledged",
    "writes_undetermined",
];
