//! Tests the procedures in docs/operating. The tests extract their commands from the manual's
//! pages, and fail if a page has a command that no procedure runs.
//!
//! Two checks ensure this, although any test can run alone. Each test must run all commands of its
//! own sections, and each command of the manual must appear in a section that has a test.
#![cfg(feature = "cli")]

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

use std::collections::BTreeSet;

use self::{
    page::Section,
    site::{Site, Start},
};

/// Follows one section of the manual, from the state that the test's previous procedure has left.
type Procedure = fn(&Section, &mut Site);

/// Defines a test for each entry, and lists the titles of all their sections in `TESTED`.
macro_rules! procedures {
    ($($test:ident($start:ident) { $($title:literal => $procedure:path,)+ })+) => {
        const TESTED: &[&str] = &[$($($title),+),+];

        $(#[test]
        fn $test() {
            follow(Start::$start, &[$(($title, $procedure)),+]);
        })+
    };
}

procedures! {
    start_and_stop_nodes(Empty) {
        "Start and stop nodes" => machines::start_and_stop,
    }
    check_whether_nodes_can_stop(ThreeRawStores) {
        "Check whether a node can stop" => machines::ok_to_stop,
        "Drain a worker" => machines::drain_worker,
    }
    check_health(ThreeRawStores) {
        "Check cluster health" => machines::check_health,
    }
    handle_alerts_and_gc_barriers(ThreeRawStores) {
        "Alerts" => machines::alerts,
        "MVCC garbage collection" => status::remove_gc_barrier,
    }
    collect_a_debug_bundle(ThreeRawStores) {
        "Collect a debug bundle" => machines::debug_bundle,
    }
    inspect_an_application(OneTxnStore) {
        "Find what slows an application" => status::inspect_application,
    }
    manage_keyspaces(Keyspaces) {
        "Keyspaces" => machines::keyspaces,
    }
    move_regions_and_decommission_a_store(ThreeRawStores) {
        "Move and split regions manually" => machines::run_operators,
        "Leader eviction" => machines::evict_leaders,
        "Decommission a store" => machines::remove_a_store,
        "Follow and pace the moves" => machines::follow_moves,
    }
    change_a_setting(ThreeRawStores) {
        "Change a setting" => machines::change_settings,
    }
    compact_and_verify(ThreeRawStores) {
        "Compact a store" => machines::compaction,
        "Check data integrity" => machines::verify_replicas,
    }
    measure_disk_latency(Empty) {
        "Disk latency" => machines::benchmark_disk,
    }
    replace_a_lost_disk(ThreeRawStores) {
        "Replace a lost disk" => machines::replace_lost_disk,
    }
    reject_copied_directories(ThreeRawStores) {
        "Stale or copied data directories" => machines::restored_and_copied_data,
    }
    restore_a_volume(ThreeTxnStores) {
        "Restore a store from a volume snapshot" => machines::restore_volume,
    }
    restore_a_scheduler(ThreeTxnStores) {
        "Restore a single scheduler from a copy" => schedulers::restore_the_scheduler,
    }
    rebuild_a_scheduler(ThreeTxnStores) {
        "Rebuild the scheduler from the stores" => schedulers::recover_lost_scheduler,
    }
    recover_from_quorum_loss(ThreeTxnStores) {
        "Recover from quorum loss" => machines::recover_lost_quorum,
    }
    recover_without_any_raft_log(ThreeTxnStores) {
        "Recover a store without its Raft log" => machines::recover_lost_logs,
    }
    set_up_and_promote_a_standby(Empty) {
        "Set up a standby" => standby::set_up,
        "Fail over to the standby" => standby::fail_over,
        "Promote without the backup" => standby::promote_without_backup,
    }
    add_and_remove_schedulers(Empty) {
        "Add and remove schedulers" => schedulers::several_schedulers,
    }
    label_failure_domains(Empty) {
        "Failure domains" => machines::store_address_and_labels,
    }
    upgrade_a_cluster(ThreeTxnStores) {
        "Perform a rolling upgrade" => machines::upgrade,
        "Feature levels" => machines::raise_level,
    }
    back_up_and_restore(OneTxnStore) {
        "Back up and restore a cluster" => machines::backups,
    }
    export_and_import(OneTxnStore) {
        "Export and import a file" => machines::export_and_import,
    }
    restore_to_a_point_in_time(OneTxnStore) {
        "Restore to a point in time" => point_in_time::undo_a_delete,
    }
    encrypt_a_cluster_and_its_backups(Empty) {
        "Encrypt a cluster" => encryption::enable,
        "Rotate a key" => encryption::rotate,
        "Encrypt backups" => encryption::backups,
    }
    handle_a_full_disk(Empty) {
        "Handle a full disk" => machines::disk_space,
    }
    set_up_tls_and_copy_clusters(Empty) {
        "Set up TLS" => machines::set_up_tls,
        "Copy a cluster" => migration::copy_cluster,
        "Copy a keyspace or a prefix" => migration::copy_part,
        "Copy from a cluster with TLS" => migration::copy_with_tls,
    }
    apply_placement_recipes(Empty) {
        "Recipes" => placement::recipes,
    }
    lose_a_zone(Empty) {
        "Try the loss of a zone" => placement::lose_a_zone,
    }
}

#[test]
fn every_command_is_in_a_tested_section() {
    let manual = page::read();
    let sections = TESTED.iter().map(|title| find(&manual, title));
    let tested = sections.flat_map(Section::untested_commands).collect();
    assert_covered(&manual, &tested);
}

fn follow(start: Start, procedures: &[(&str, Procedure)]) {
    let manual = page::read();
    let Some(mut site) = Site::new(start) else { return };
    for (title, procedure) in procedures {
        procedure(find(&manual, title), &mut site);
    }

    let executed = manual.iter().flat_map(Section::executed_commands).collect();
    assert_covered(procedures.iter().map(|(title, _)| find(&manual, title)), &executed);
}

fn find<'a>(manual: &'a [Section], title: &str) -> &'a Section {
    let found: Vec<_> = manual.iter().filter(|section| section.title == title).collect();
    assert_eq!(found.len(), 1, "sections titled {title:?} in docs/operating");
    found[0]
}

fn assert_covered<'a>(sections: impl IntoIterator<Item = &'a Section>, tested: &BTreeSet<&str>) {
    for section in sections {
        let title = &section.title;
        for command in section.untested_commands() {
            assert!(tested.contains(command), "no test runs `{command}` of the section {title:?}");
        }
    }
}
