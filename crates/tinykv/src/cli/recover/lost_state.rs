//! The scheduler state that stores have no copy of, and what the operator must do about each loss.
//! A test keeps the manual's table equal to this one.

/// The state that a backup contains.
const IN_BACKUPS: &[(&str, &str)] = &[
    (
        "Keyspace names, states and configs",
        "Recreate each keyspace with its old ID, before you create a new one. \
         Check the `default_key_mode` of each, including `DEFAULT`.",
    ),
    (
        "Placement rules, label rules and resource groups",
        "Create them again. Until then, ranges get the default voters on any store, and no learners.",
    ),
];

/// The state that every rebuild loses.
const ALWAYS_LOST: &[(&str, &str)] = &[
    ("Live settings", "Apply them again. GC stays off until you set or reset `gc.life-time`."),
    ("The replica count", "Check it, because it reverts to `replication.max-replicas`."),
    ("Assigned store labels", "Assign them again."),
    ("Leader evictions", "Repeat the manual evictions."),
    ("Decommissioning in progress", "Decommission those stores again."),
    ("The list of removed stores", "Keep those stores switched off."),
    ("The record of each store's latest start", "Do not start a store from an old copy."),
    ("The other scheduler members", "Add them again, with empty directories."),
    ("GC barriers (service safe points)", "Have their owners set them again."),
    (
        "The record of recent forward clock steps",
        "After such a step, raise the GC life time by its size.",
    ),
    ("The status of backups", "Take a backup, and check that continuous backups resume."),
    (
        "The state of a standby",
        "Set up a new standby. This one accepts writes, and may hold partial transactions.",
    ),
    ("The start of a restored cluster's history", "Do not flash back to before the restore."),
    (
        "The records of range deletions",
        "Take a full backup. Restores to just before the loss may lack a warning.",
    ),
    ("Keys and leases of the etcd API", "Restart TiDB and other etcd clients."),
    ("The global configuration and the external timestamp", "Have their clients set them again."),
    (
        "The default of in-memory pessimistic locks",
        "Set `pessimistic-txn.in-memory` to keep using them.",
    ),
];

/// Lists the losses with their actions. `backup_time` is the time of the backup that is used, if any.
pub(super) fn list(backup_time: Option<&str>) -> Vec<(String, &'static str)> {
    let suffix = backup_time.map(|time| format!(", if changed after {time}")).unwrap_or_default();
    let in_backups = IN_BACKUPS.iter().map(|&(state, action)| (format!("{state}{suffix}"), action));
    let always = ALWAYS_LOST.iter().map(|&(state, action)| (state.to_owned(), action));
    in_backups.chain(always).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn manual_has_the_same_table() {
        let mut table = "| Lost state | Action |\n|---|---|\n".to_owned();
        for (state, action) in super::list(None) {
            table += &format!("| {state} | {action} |\n");
        }
        let page = std::fs::read_to_string("../../docs/operating/disaster-recovery.md").unwrap();
        assert!(page.contains(&format!("{table}\n")), "the manual should contain:\n{table}");
    }
}
