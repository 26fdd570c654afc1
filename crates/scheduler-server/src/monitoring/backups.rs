//! Reads the progress of continuous backups and of a standby from the replicated state.

use health::{BackupProgress, Backups, StandbyProgress};
use scheduler::Scheduler;
use types::TimeStamp;

/// Returns the progress, with ages relative to the Unix time `now_ms`.
pub fn progress(scheduler: &Scheduler, now_ms: u64) -> Backups {
    let age_seconds = |ts: TimeStamp| now_ms.saturating_sub(ts.physical_ms()) / 1000;
    let backups = scheduler.backup_checkpoints().map(|(id, checkpoint_ts)| BackupProgress {
        name: String::from_utf8_lossy(id).into_owned(),
        checkpoint_ts: checkpoint_ts.0,
        age_seconds: age_seconds(checkpoint_ts),
    });

    let state = scheduler.standby().value;
    let checkpoint_ts = Some(state.checkpoint_ts).filter(|ts| *ts > TimeStamp::ZERO);
    let standby = state.is_fenced().then(|| StandbyProgress {
        state: state.phase.name().to_owned(),
        source_cluster: state.source.0,
        checkpoint_ts: checkpoint_ts.map(|ts| ts.0),
        lag_seconds: checkpoint_ts.map(age_seconds),
    });
    Backups { continuous_backups: backups.collect(), standby }
}
