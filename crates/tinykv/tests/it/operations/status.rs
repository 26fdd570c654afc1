//! Tests the advice that `tinykv status` gives about lost stores and GC barriers.

use std::time::Duration;

use testkit::eventually_blocking;
use testkit::{
    address::unused_address,
    block_on,
    command::{Running, output},
    patient,
};

use super::{
    page::Section,
    site::{Site, Start},
};
use crate::processes::TINYKV;

/// Creates a GC barrier with the name of a backup's barrier, and removes the barrier with the
/// manual's command. Also runs the manual's GC commands.
pub(super) fn remove_gc_barrier(section: &Section, site: &mut Site) {
    let name = "tinykv-backup-20200101-020000-000";
    block_on(async {
        let client = patient::connect([site.map_addresses("10.0.0.1:2379")]).await;
        let at = client.timestamp().await.unwrap();
        assert!(
            client.txn().set_service_safe_point(name, at, Duration::from_secs(3600)).await.unwrap()
        );
    });
    assert!(site.ok("tinykv barriers -o plain").starts_with(name));
    assert!(site.ok(section.command("tinykv gc status")).contains(name));
    let round = site.ok(section.command("tinykv gc --life-time"));
    assert!(round.contains("GC safe point") || round.contains("nothing to collect"), "{round}");
    site.ok(&section.command("tinykv barriers remove").replace("NAME", name));
    assert_eq!(site.ok("tinykv barriers"), "");

    for command in ["tinykv config set gc.life-time", "tinykv config reset gc.life-time"] {
        site.ok("tinykv config set gc.life-time=0s");
        site.ok(section.command(command));
        assert!(site.ok("tinykv gc status").contains("1d 0h, with a round"));
    }
    assert!(site.ok(section.command("tinykv gc resume")).contains("1d 0h, with a round"));

    let site = Site::new(Start::Keyspaces).unwrap();
    site.ok(section.command("tinykv keyspaces create"));
    let round = site.ok(section.command("tinykv gc --keyspace"));
    assert!(round.contains("GC safe point") || round.contains("nothing to collect"), "{round}");
    assert!(site.ok("tinykv gc status").contains("shop"));
}

#[test]
fn status_reports_down_store_and_suggests_recovery() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let start = |nth: usize, line: &str| {
        Running::start(TINYKV, dirs[nth].path(), &line.split(' ').collect::<Vec<_>>())
    };
    let (_scheduler, ready) = start(
        0,
        "start --roles scheduler --scheduler-addr 127.0.0.1:0 --config \
         schedule.max-store-down-time=50ms",
    );
    let endpoint = ready["scheduler"].as_str().unwrap();
    let address = unused_address().unwrap().to_string();
    let store =
        format!("start --roles store -e {endpoint} --status-addr 127.0.0.1:0 --addr {address}");
    let status = || output(TINYKV, dirs[0].path(), &["status", "-e", endpoint]).1;

    let (first, _) = start(1, &store);
    // Wait for the store's first heartbeat, which reports its disk size.
    eventually_blocking("the store reports", status, |text| {
        text.contains("healthy") && text.contains("B / ")
    });
    assert!(!status().contains(" down "), "a responsive store should not be shown as down");
    drop(first);
    eventually_blocking("the store is down", status, |text| text.contains(" down "));
    for (format, state) in [("table", "  unavailable\n"), ("plain", "\tunavailable\n")] {
        let args = ["regions", "-e", endpoint, "-o", format];
        let (_, regions, _) = output(TINYKV, dirs[0].path(), &args);
        assert!(regions.ends_with(state), "{regions}");
    }

    // An empty directory replaces the only copy only after the command that the error names.
    let (code, _, error) = output(TINYKV, dirs[2].path(), &store.split(' ').collect::<Vec<_>>());
    assert!(code != 0 && error.contains("TK3005"), "{error}");
    let remedy = error.split('`').find_map(|text| text.strip_prefix("tinykv ")).unwrap();
    let args: Vec<&str> = remedy.split(' ').chain(["-e", endpoint]).collect();
    assert_eq!(output(TINYKV, dirs[0].path(), &args).0, 0, "{remedy}");

    let empty = start(2, &store);
    let text = status();
    assert!(text.contains("no replica left") && text.contains("tinykv recover regions"), "{text}");
    assert!(!text.contains("add a store"), "{text}");

    drop(empty);
    let _original = start(1, &store);
    eventually_blocking("the original store serves", status, |text| text.contains(" healthy"));
}

/// Leaves a transaction open, and finds and ends it with the manual's commands.
pub(super) fn inspect_application(section: &Section, site: &mut Site) {
    site.ok("tinykv put stock/7 1");
    assert!(site.ok(section.command("tinykv du")).contains("stock/"));

    block_on(async {
        let client = patient::connect([site.map_addresses("10.0.0.1:2379")]).await;
        let mut txn = client.txn().begin_pessimistic().await.unwrap();
        txn.put("stock/7", "0").await.unwrap();
        let id = txn.start_ts().to_string();

        assert!(site.ok(section.command("tinykv top")).contains("127.0.0.1"));
        assert!(site.ok(section.command("tinykv locks")).contains(&id));
        site.ok(&section.command("tinykv locks end").replace("TRANSACTION", &(id + " --yes")));
        txn.commit().await.unwrap_err();
    });
    assert_eq!(site.ok("tinykv get stock/7"), "1\n");
}
