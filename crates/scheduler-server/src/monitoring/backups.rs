//! Reads the progress of continuous backups and of a standby from the replicated state.

use std::collections::BTreeMap;

use health::{BackupProgress, Backups, StandbyProgress};
use scheduler::Scheduler;
use types::{TimeStamp, barrier::UNRESTORABLE_SUFFIX};

/// Returns the progress, with ages relative to the Unix time `now_ms`.
pub fn progress(scheduler: &Scheduler, now_ms: u64) -> Backups {
    let age_seconds = |ts: TimeStamp| now_ms.saturating_sub(ts.physical_ms()) / 1000;

    // The entries are sorted, so the one that marks a log as unrestorable overrides its barrier.
    let mut backups = BTreeMap::<&[u8], BackupProgress>::new();
    for (id, ts) in scheduler.backup_checkpoints() {
        let (barrier, checkpoint_ts) = match id.strip_suffix(UNRESTORABLE_SUFFIX.as_bytes()) {
            Some(barrier) if backups.contains_key(barrier) => (barrier, 0),
            Some(_) => (&id[..], 0),
            None => (&id[..], ts.0),
        };
        let name = String::from_utf8_lossy(barrier).into_owned();
        let progress = BackupProgress { name, checkpoint_ts, age_seconds: age_seconds(ts) };
        backups.insert(barrier, progress);
    }

    let state = scheduler.standby().value;
    let checkpoint_ts = Some(state.checkpoint_ts).filter(|ts| *ts > TimeStamp::ZERO);
    let standby = state.is_fenced().then(|| StandbyProgress {
        state: state.phase.name().to_owned(),
        source_cluster: state.source.0,
        checkpoint_ts: checkpoint_ts.map(|ts| ts.0),
        lag_seconds: checkpoint_ts.map(age_seconds),
        target_ts: Some(state.target_ts.0),
    });

    let last_backup_age_seconds =
        scheduler.last_backup_ms().map(|ms| now_ms.saturating_sub(ms) / 1000);
    Backups {
        last_backup_age_seconds,
        continuous_backups: backups.into_values().collect(),
        standby,
    }
}
