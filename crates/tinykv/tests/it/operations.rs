//! Tests the procedures in docs/operating. The tests extract their commands from the manual's
//! pages, and fail if a page has a command that no procedure runs.
#![cfg(all(feature = "cli", target_os = "linux"))]

mod encryption;
mod machines;
mod migration;
mod page;
mod placement;
mod point_in_time;
mod regions;
mod schedulers;
mod site;
mod standby;
mod status;

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
};

use self::{page::Section, site::Site};

/// A test that follows one section of the manual. The test starts from the cluster state that the
/// previous procedures in its group left behind.
type Procedure = fn(&Section, &mut Site);

/// The procedures, by section title. Each inner slice is a group of procedures that run
/// sequentially on a separate [`Site`].
const PROCEDURES: [&[(&str, Procedure)]; 6] = [
    &[
        ("Start and stop nodes", machines::start_and_stop),
        ("Check whether a node can stop", machines::ok_to_stop),
        ("Drain a worker", machines::drain_worker),
        ("Check cluster health", machines::check_health),
        ("Alerts", machines::alerts),
        ("Collect a debug bundle", machines::debug_bundle),
        ("MVCC garbage collection", status::remove_gc_barrier),
        ("Manage keyspaces", machines::keyspaces),
        ("Move and split regions manually", machines::run_operators),
        ("Change a setting", machines::change_settings),
        ("Compact a store", machines::compaction),
        ("Disk latency", machines::benchmark_disk),
        ("Check data integrity", machines::verify_replicas),
        ("Leader eviction", machines::evict_leaders),
        ("Decommission a store", machines::remove_a_store),
        ("Replace a lost disk", machines::replace_lost_disk),
        ("Stale or copied data directories", machines::restored_and_copied_data),
    ],
    &[
        ("Restore a single scheduler from a copy", schedulers::restore_the_scheduler),
        ("Rebuild the scheduler from the stores", schedulers::recover_lost_scheduler),
        ("Recover from quorum loss", machines::recover_lost_quorum),
    ],
    &[
        ("Set up a standby", standby::set_up),
        ("Fail over to the standby", standby::fail_over),
        ("Promote without the backup", standby::promote_without_backup),
        ("Add and remove schedulers", schedulers::several_schedulers),
    ],
    &[
        ("Failure domains", machines::store_address_and_labels),
        ("Perform a rolling upgrade", machines::upgrade),
        ("Back up and restore a cluster", machines::backups),
        ("Export and import a file", machines::export_and_import),
        ("Restore to a point in time", point_in_time::undo_a_delete),
    ],
    &[
        ("Encrypt a cluster", encryption::enable),
        ("Rotate a key", encryption::rotate),
        ("Encrypt backups", encryption::backups),
        ("Handle a full disk", machines::disk_space),
    ],
    &[
        ("Set up TLS", machines::set_up_tls),
        ("Copy a cluster", migration::copy_cluster),
        ("Copy a keyspace or a prefix", migration::copy_part),
        ("Copy from a cluster with TLS", migration::copy_with_tls),
        ("Recipes", placement::recipes),
        ("Try the loss of a zone", placement::lose_a_zone),
    ],
];

#[test]
fn each_procedure_has_exactly_one_section() {
    let sections = page::read();
    for (title, _) in PROCEDURES.iter().copied().flatten() {
        let count = sections.iter().filter(|section| section.title == *title).count();
        assert_eq!(count, 1, "sections titled {title:?} in docs/operating");
    }
}

#[test]
fn manual_procedures_work_as_written() {
    let page = page::read();
    let run_group = |number: u8, procedures: &[(&str, Procedure)]| {
        let mut site = Site::new(number);
        for (title, procedure) in procedures {
            let Some(section) = page.iter().find(|section| section.title == *title) else {
                return Some(format!("{title}: section not found"));
            };
            // The panic message has already been printed. Skip the rest of the group, because the
            // site is now in an unknown state.
            if catch_unwind(AssertUnwindSafe(|| procedure(section, &mut site))).is_err() {
                return Some((*title).to_owned());
            }
        }
        None
    };

    let failed: Vec<String> = thread::scope(|scope| {
        let sites = (1..)
            .zip(PROCEDURES)
            .map(|(number, group)| scope.spawn(move || run_group(number, group)));
        let sites: Vec<_> = sites.collect();
        sites.into_iter().filter_map(|site| site.join().unwrap()).collect()
    });
    assert!(failed.is_empty(), "docs/operating: these procedures failed: {failed:?}");

    let executed: BTreeSet<&str> = page.iter().flat_map(Section::executed_commands).collect();
    let untested = page
        .iter()
        .flat_map(Section::untested_commands)
        .filter(|command| !executed.contains(command));
    let untested: Vec<&str> = untested.collect();
    assert!(untested.is_empty(), "docs/operating: no test runs these commands: {untested:#?}");
}
