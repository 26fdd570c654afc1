//! The progress of backups and of a standby, and the findings that follow from it.
//!
//! The structs are serialized as JSON output, so fields may be added but not renamed or removed.

use serde::{Deserialize, Serialize};
use types::{barrier::UNRESTORABLE_SUFFIX, standby::Phase};

use crate::{
    Finding,
    format::{age, escape},
};

/// An older checkpoint is a problem. The limit allows for the restart of a killed backup, which
/// waits two minutes for its lease in an object store. docs/alerts.yml uses the same limit.
const CHECKPOINT_AGE_SECONDS_MAX: u64 = 300;

/// A longer time without a backup gets a note. It is no problem, because a single backup may have
/// been all that the operator wanted. docs/alerts.yml uses the same limit.
const BACKUP_AGE_SECONDS_MAX: u64 = 30 * 3600;

/// The backups of a cluster, and the continuous backup that it replays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backups {
    /// The time since the last backup completed, if one has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backup_age_seconds: Option<u64>,
    /// The continuous backups of this cluster, including those that have stopped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub continuous_backups: Vec<BackupProgress>,
    /// The progress of the replay, if this cluster is a standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyProgress>,
}

/// The progress of a continuous backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProgress {
    /// The name of the backup's GC barrier.
    pub name: String,
    /// The last checkpoint, or 0 if it cannot be restored.
    pub checkpoint_ts: u64,
    /// The age of that checkpoint, or of the report that it cannot be restored.
    pub age_seconds: u64,
}

/// The progress of a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyProgress {
    /// `preparing`, `following` or `promoting`.
    pub state: String,
    /// The ID of the primary cluster.
    pub source_cluster: u64,
    /// The last replayed checkpoint, or `None` until a base backup has been restored.
    pub checkpoint_ts: Option<u64>,
    /// The age of that checkpoint.
    pub lag_seconds: Option<u64>,
    /// The checkpoint that is being replayed. It equals `checkpoint_ts` between replay steps.
    pub target_ts: Option<u64>,
}

impl Backups {
    /// Returns one finding for the standby and for each backup. Those with a remedy are problems.
    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        let backups = self.continuous_backups.iter().map(BackupProgress::finding);
        self.standby.iter().map(StandbyProgress::finding).chain(backups)
    }

    /// Returns a note with the age of the last backup. It has a remedy if backups have stopped.
    pub fn age_note(&self) -> Option<Finding> {
        let seconds = self.last_backup_age_seconds?;
        let message = format!("the last backup completed {} ago", age(seconds));

        // A continuous backup has its own finding.
        if seconds <= BACKUP_AGE_SECONDS_MAX || !self.continuous_backups.is_empty() {
            return Some(Finding::without_remedy(message));
        }
        let message = format!("{message}, so backups may have stopped");
        Some(Finding::joined(
            &message,
            "; ",
            "check the job that runs `tinykv backup`, and its log",
        ))
    }

    /// Returns whether the GC barrier `name` belongs to a continuous backup.
    pub fn has_barrier(&self, name: &str) -> bool {
        let main = name.strip_suffix(UNRESTORABLE_SUFFIX).unwrap_or(name);
        self.continuous_backups.iter().any(|backup| backup.name == name || backup.name == main)
    }
}

impl BackupProgress {
    fn finding(&self) -> Finding {
        let is_restorable = self.checkpoint_ts > 0;
        let message = if is_restorable {
            format!("continuous backup: last checkpoint {} ago", age(self.age_seconds))
        } else {
            "continuous backup: not restorable until it has found a complete base".to_owned()
        };
        if is_restorable && self.age_seconds <= CHECKPOINT_AGE_SECONDS_MAX {
            return Finding::without_remedy(message);
        }

        let remedy = format!(
            "check that `tinykv backup DIR --follow` is running, and read its log; if that backup \
             is no longer wanted, run `tinykv barriers remove {}`",
            escape(self.name.as_bytes())
        );
        Finding::new(message, remedy)
    }
}

impl StandbyProgress {
    fn finding(&self) -> Finding {
        let standby = format!("read-only standby of cluster {}", self.source_cluster);
        if self.state == Phase::Promoting.name() {
            return Finding::new(
                format!("{standby}: the promotion has not finished"),
                "wait for `tinykv restore DIR --promote`, or rerun it if it has stopped",
            );
        }
        let Some(lag_seconds) = self.lag_seconds else {
            return Finding::new(
                format!("{standby}: the base backup has not been restored yet"),
                "wait for `tinykv restore DIR --follow`, or rerun it if it has stopped",
            );
        };

        let message = format!("{standby}: {} behind", age(lag_seconds));
        if lag_seconds <= CHECKPOINT_AGE_SECONDS_MAX {
            return Finding::without_remedy(message);
        }
        Finding::new(
            message,
            "check `tinykv restore DIR --follow`, and the continuous backup of the primary; if the \
             primary is lost, run `tinykv restore DIR --promote`",
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn problems(state: &str, lag_seconds: Option<u64>, age_seconds: u64) -> Vec<bool> {
        let backup = json!({ "name": "a", "checkpoint_ts": 1, "age_seconds": age_seconds });
        let standby = json!({ "state": state, "source_cluster": 7, "lag_seconds": lag_seconds });
        let backups = json!({ "continuous_backups": [backup], "standby": standby });
        let backups: Backups = serde_json::from_value(backups).unwrap();
        backups.findings().map(|finding| finding.remedy.is_some()).collect()
    }

    #[test]
    fn missed_nightly_backup_gets_a_remedy() {
        let has_remedy = |hours: u64| {
            let backups =
                Backups { last_backup_age_seconds: Some(hours * 3600), ..Backups::default() };
            backups.age_note().unwrap().remedy.is_some()
        };
        assert_eq!([0, 30, 31, 960].map(has_remedy), [false, false, true, true]);
        assert_eq!(Backups::default().age_note(), None);
    }

    #[test]
    fn stale_checkpoints_and_an_unfinished_standby_are_problems() {
        assert_eq!(problems("following", Some(300), 301), [false, true]);
        assert_eq!(problems("following", Some(301), 300), [true, false]);
        assert_eq!(problems("following", None, 0), [true, false]);
        assert_eq!(problems("promoting", Some(0), 0), [true, false]);
    }
}
