//! Tests for the manual's procedures on stores and their machines.

use std::{
    fs,
    io::{BufRead, BufReader},
    time::Duration,
};

use chaos::disk;
use serde_json::{Value, json};
use server::recovery::RegionsRecovery;

use super::{page::Section, site::Site};

pub(super) fn start_and_stop(section: &Section, site: &mut Site) {
    let node = |nth: usize| format!("store-{nth}");
    for nth in 1..=3 {
        site.spawn(&node(nth), &Site::store_command(nth));
    }
    site.start_scheduler();
    for nth in 1..=3 {
        site.wait_ready(&node(nth));
    }
    site.wait_until_replicated(3);

    let wait_for_catch_up = section.command("tinykv probe 127.0.0.1");
    let wait_to_stop = section.command("tinykv ok-to-stop --store");
    for nth in 1..=3 {
        site.ok(&wait_to_stop.replace("ID", &site.store_id(nth)));
        site.stop(&node(nth));
        site.ok(&format!("tinykv put restarted {nth}"));
        site.start_store(nth);
        site.ok(&wait_for_catch_up.replace("127.0.0.1", &format!("10.0.0.{nth}")));
        site.wait_until_replicated(3);
    }
    assert_eq!(site.ok("tinykv get restarted"), "3\n");

    let probe = section.command("tinykv probe 10.0.0.1");
    site.wait_until("store 1 is ready", |site| site.run_at("shell", probe).code == 0);
}

pub(super) fn ok_to_stop(section: &Section, site: &mut Site) {
    let wait = section.command("tinykv ok-to-stop");
    let check = section.command("tinykv ok-to-stop");
    site.ok(wait);
    site.kill("store-3");
    assert_ne!(site.run_at("shell", check).code, 0);
    let curl = section.command("curl");
    site.wait_until("the route says no", |site| site.run_at("shell", curl).code == 409);
    site.start_store(3);
    site.ok(wait);

    // The first machine has the only scheduler, and the ninth does not exist.
    for (host, code) in [("10.0.0.1", 8), ("10.0.0.9", 7)] {
        let check = check.replace("10.0.0.2", host);
        site.wait_until(&check, |site| site.run_at("shell", &check).code == code);
    }
}

pub(super) fn drain_worker(section: &Section, site: &mut Site) {
    site.ok(&section.command("tinykv ok-to-stop").replace("PODS", "10.0.0.3"));
}

pub(super) fn debug_bundle(section: &Section, site: &mut Site) {
    site.ok(&format!("{} bundle.tar.gz", section.command("tinykv debug bundle")));
    let archive = fs::read(site.dir("shell").join("bundle.tar.gz")).unwrap();
    assert!(archive.starts_with(b"\x1f\x8b"), "the bundle is not a gzip file");
}

pub(super) fn check_health(section: &Section, site: &mut Site) {
    let status = section.command("tinykv status");
    site.wait_until("the cluster is healthy", |site| site.run_at("shell", status).code == 0);
    site.kill("store-3");
    let result = site.run_at("shell", status);
    assert_eq!(result.code, 8, "{result:?}");
    let address = site.map_addresses("10.0.0.3:20160");
    assert!(result.out.contains(&format!("unreachable at {address}")), "{result:?}");
    site.start_store(3);
    site.wait_until_replicated(3);
}

pub(super) fn alerts(section: &Section, site: &mut Site) {
    assert_eq!(site.ok(&format!("{} -o plain", section.command("tinykv regions"))), "");
}

pub(super) fn keyspaces(section: &Section, site: &mut Site) {
    let command =
        |verb: &str| section.command(&format!("tinykv keyspaces {verb}")).replace("NAME", "orders");
    let disable = command("disable");

    for (command, state) in [
        (command("create"), "ENABLED"),
        (command("update"), "ENABLED"),
        (disable.clone(), "DISABLED"),
        (command("enable"), "ENABLED"),
        (disable, "DISABLED"),
        (command("archive") + " --yes", "ARCHIVED"),
        (command("show"), "ARCHIVED"),
    ] {
        let shown: Value = serde_json::from_str(&site.ok(&format!("{command} -o json"))).unwrap();
        assert_eq!((&shown["name"], &shown["state"]), (&json!("orders"), &json!(state)));
    }
}

pub(super) fn run_operators(section: &Section, site: &mut Site) {
    // Disable automatic scheduling, so that only the test's operators move replicas.
    site.set_schedule_limits(json!({
        "replica-schedule-limit": 0, "region-schedule-limit": 0, "leader-schedule-limit": 0
    }));
    site.start_store(4);
    site.wait_until("no operator is running", |site| site.api("operators") == json!([]));

    let region = || site.api("regions")["regions"][0].clone();
    let store_id = |nth: usize| site.store_id(nth).parse::<u64>().unwrap();
    let has_voter = |nth: usize| {
        let peers = region()["peers"].as_array().unwrap().clone();
        peers.iter().any(|peer| peer["store_id"] == store_id(nth) && peer["is_learner"] == false)
    };

    let operators = "curl -s -X POST http://10.0.0.1:2379/pd/api/v1/operators -d";
    // The manual uses store IDs 1 to 4 and region ID 2. Substitute the actual IDs.
    let submit = |name: &str| {
        let text = section.command(&format!("{operators} '{{\"name\":\"{name}\""));
        let mut text = text.replace("region_id\":2", &format!("region_id\":{}", region()["id"]));
        for nth in 1..=4 {
            text = text
                .replace(&format!("store_id\":{nth}"), &format!("store_id\":#{}", store_id(nth)));
        }
        let text = text.replace('#', "");
        // Retry, because the scheduler rejects a new operator while the region's previous operator
        // is still running.
        site.wait_until(name, |site| site.run_at("shell", &text).out.contains("is created"));
    };

    submit("transfer-leader");
    site.wait_until("store 3 is the leader", |_| region()["leader"]["store_id"] == store_id(3));
    submit("transfer-peer");
    site.wait_until("the replica has moved from store 1 to store 4", |_| {
        has_voter(4) && !has_voter(1)
    });
    submit("remove-peer");
    site.wait_until("the replica on store 2 is removed", |_| !has_voter(2));
    submit("add-peer");
    site.wait_until("store 1 has a replica", |_| has_voter(1));
    submit("split-region");
    site.wait_until("the region has split", |site| site.api("regions/count")["count"] == 2);
    submit("split-region");

    site.set_schedule_limits(json!({
        "replica-schedule-limit": 64, "region-schedule-limit": 2048, "leader-schedule-limit": 4
    }));
    site.wait_until_replicated(3);
}

pub(super) fn change_settings(section: &Section, site: &mut Site) {
    assert!(site.ok(section.command("tinykv config set")).contains("384MiB"));
    assert!(site.ok(section.command("tinykv config get")).contains("256MiB"));
    // This command shows only local settings if the scheduler is slow.
    let show = section.command("tinykv config show");
    site.wait_until("the change is shown", |site| site.ok(show).contains("cluster: changed"));
    assert!(site.ok(section.command("tinykv config reset")).contains("144MiB"));
}

pub(super) fn compaction(section: &Section, site: &mut Site) {
    let response = site.ok(section.command("curl"));
    assert!(response.contains("disk_bytes"), "{response}");
}

pub(super) fn benchmark_disk(section: &Section, site: &mut Site) {
    let bench = section.command("tinykv bench disk").replace("DIR", ". --seconds 1");
    assert!(site.ok(&bench).contains("sync"));
}

pub(super) fn verify_replicas(section: &Section, site: &mut Site) {
    let report = site.ok(section.command("tinykv verify"));
    assert!(report.contains("all replicas match"), "{report}");
}

pub(super) fn evict_leaders(section: &Section, site: &mut Site) {
    let store = site.store_id(4);
    let is_listed = || {
        let schedulers = site.ok("curl -s http://10.0.0.1:2379/pd/api/v1/schedulers");
        schedulers.contains("evict-leader-scheduler")
    };

    site.ok(&section.command("tinykv stores evict-leaders").replace('N', &store));
    assert!(is_listed());
    site.ok(&section.command("tinykv stores allow-leaders").replace('N', &store));
    assert!(!is_listed());
}

/// Decommissions the fourth store. Then checks that decommissioning another store is rejected,
/// because the cluster would have fewer stores than replicas.
pub(super) fn remove_a_store(section: &Section, site: &mut Site) {
    let remove = section.command("tinykv stores remove");
    let both = format!("{} {}", site.store_id(4), site.store_id(3));
    let rejected = site.run_at("shell", &remove.replace('N', &both));
    assert!(rejected.err.contains("TK3009"), "{rejected:?}");
    assert!(!site.ok("tinykv stores").contains("decommissioning"));

    site.ok(&remove.replace('N', &site.store_id(4)));
    let (_, log) = site.wait_for_exit("store-4");
    assert!(log.contains("TK3004"), "{log}");
    site.spawn("store-4", &Site::store_command(4));
    let (code, log) = site.wait_for_exit("store-4");
    assert!(code == Some(1) && log.contains("TK3004"), "{log}");

    site.wait_until_replicated(3);
    let rejected = site.run_at("shell", &remove.replace('N', &site.store_id(3)));
    assert!(rejected.err.contains("TK3009"), "{rejected:?}");
}

pub(super) fn follow_moves(section: &Section, site: &mut Site) {
    let wait = section.command("tinykv stores wait");
    let store = site.store_id(3);

    // This removal cannot finish.
    site.ok(&format!("tinykv stores remove --force {store}"));
    let result = site.run_at("shell", &wait.replace("2h", "1s"));
    assert!(result.code == 8 && result.err.contains("left to move"), "{result:?}");

    let status = site.run_at("shell", "tinykv status -o json").out;
    let status: Value = serde_json::from_str(&status).unwrap();
    assert!(status["rebalancing"]["bytes_left"].as_u64() > Some(0), "{status}");
    let progress = site.api(&format!("stores/progress?id={store}"));
    assert_eq!((&progress["action"], &progress["progress"]), (&json!("removing"), &json!(0.0)));

    site.ok(&format!("tinykv stores restore {store}"));
    site.ok(wait);
}

pub(super) fn replace_lost_disk(section: &Section, site: &mut Site) {
    for confirmation in [None, Some(section.command("tinykv stores remove"))] {
        let old = site.store_id(3);
        site.lose("store-3");
        if let Some(command) = confirmation {
            site.ok(&command.replace("ID", &old));
        }

        site.start_store(3);
        assert_ne!(site.store_id(3), old);
        site.wait_until("the old store is removed", |site| site.api("stores")["count"] == 3);
        site.wait_until_replicated(3);
    }
}

pub(super) fn restored_and_copied_data(_: &Section, site: &mut Site) {
    site.stop("store-2");
    site.copy("store-2/store", "store-5/store");
    site.start_store(2);
    site.spawn("store-5", &Site::store_command(5));
    let (code, log) = site.wait_for_exit("store-5");
    assert!(code == Some(1) && log.contains("TK3008"), "{log}");

    site.copy("scheduler-1/sched", "scheduler-9/sched");
    let elsewhere = "tinykv start --roles scheduler --data sched --scheduler-addr 10.0.0.9:2379";
    site.spawn("scheduler-9", elsewhere);
    let (code, log) = site.wait_for_exit("scheduler-9");
    assert!(code == Some(1) && log.contains("TK3008"), "{log}");
    site.ok("tinykv put after copy");
}

/// Restores the volume that holds a store and the only scheduler, while the one store with the newest
/// write is down. No evidence of the rollback is left, so only the command keeps that write.
pub(super) fn restore_volume(section: &Section, site: &mut Site) {
    let reset = section.command("tinykv recover log").replace("DIR", "../store-1/store");
    site.stop("store-3");
    site.stop("store-1");
    site.stop("scheduler-1");
    site.copy("store-1/store", "image/store");
    site.copy("scheduler-1/sched", "image/sched");
    site.start_scheduler();
    site.start_store(1);
    site.ok("tinykv put x 5");

    for node in ["store-1", "store-2", "scheduler-1"] {
        site.kill(node);
    }
    site.remove("store-1/store");
    site.remove("scheduler-1/sched");
    site.copy("image/store", "store-1/store");
    site.copy("image/sched", "scheduler-1/sched");
    site.ok(&format!("{reset} --yes"));
    site.start_scheduler();
    site.start_store(3);
    site.start_store(1);
    expect_repair_by_store_2(site, "5\n");

    // The scheduler rejects a copy from before a restart until it is reset.
    site.stop("store-1");
    site.remove("store-1/store");
    site.copy("image/store", "store-1/store");
    site.spawn("store-1", &Site::store_command(1));
    let (code, log) = site.wait_for_exit("store-1");
    assert!(code == Some(1) && log.contains("TK3008") && log.contains("recover log"), "{log}");
    site.ok(&format!("{reset} --yes"));
    site.start_store(1);
    site.wait_until("the replica is repaired", |site| {
        site.run_at("shell", "tinykv status").code == 0
    });

    // The scheduler proves a rollback within one incarnation. A store without a quorum writes
    // nothing, so its copy is consistent.
    for node in ["store-3", "store-2", "store-1"] {
        site.stop(node);
    }
    site.start_store(1);
    site.copy("store-1/store", "image/running");
    site.start_store(2);
    site.ok("tinykv put x 6");
    site.kill("store-2");
    site.kill("store-1");
    site.remove("store-1/store");
    site.copy("image/running", "store-1/store");
    site.start_store(3);
    site.start_store(1);
    expect_repair_by_store_2(site, "6\n");
}

/// Checks that store 1 has no say before store 2 returns, and that the key `x` then has `value`.
fn expect_repair_by_store_2(site: &mut Site, value: &str) {
    let status = |site: &Site| site.run_at("shell", "tinykv status");
    site.wait_until("the status reports the reset store", |site| {
        status(site).out.contains("has lost its Raft log")
    });
    site.start_store(2);
    site.wait_until("the replica is repaired", |site| status(site).code == 0);
    assert_eq!(site.ok("tinykv get x"), value);
}

/// Recovers from quorum loss. The test also kills the scheduler during the recovery, and checks
/// that a removed store cannot rejoin.
pub(super) fn recover_lost_quorum(section: &Section, site: &mut Site) {
    let lost = format!("{},{}", site.store_id(2), site.store_id(3));
    site.kill("store-2");
    site.kill("store-3");
    let recover = section.command("tinykv recover regions").replace("2,3", &lost);

    site.wait_until("the killed stores count as lost", |site| {
        let rejected = site.run_at("shell", &recover);
        assert_eq!(rejected.code, 7, "{rejected:?}");
        if rejected.err.contains("--yes is required") {
            assert!(rejected.out.contains("1 region lost quorum"), "{rejected:?}");
            return true;
        }
        assert!(rejected.err.contains("TK3021"), "{rejected:?}");
        false
    });

    let mut recovery = site.command("shell", &format!("{recover} --yes")).spawn().unwrap();
    let mut lines = BufReader::new(recovery.stderr.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains("Unsafe recovery started")));
    site.kill("scheduler-1");
    recovery.wait().unwrap();
    site.start_scheduler();
    assert_eq!(site.ok("tinykv get x"), "1\n");
    site.ok("tinykv put x 4");

    site.spawn("store-2", &Site::store_command(2));
    let (code, log) = site.wait_for_exit("store-2");
    assert!(code == Some(1) && log.contains("TK3004"), "{log}");
    assert_eq!(site.ok("tinykv get x"), "4\n");
}

pub(super) fn recover_lost_logs(section: &Section, site: &mut Site) {
    let reset = section.command("tinykv recover log");
    let lose_log = |site: &mut Site, store: usize| {
        let node = format!("store-{store}");
        site.remove(&format!("{node}/store/store-1/raft"));
        let reset = reset.replace("DIR", &format!("../{node}/store"));
        site.ok(&format!("{reset} --yes"));
        site.start_store(store);
    };
    let status = |site: &Site| site.run_at("shell", "tinykv status");

    // The other two replicas repair a reset one, so unsafe recovery has nothing to do.
    site.stop("store-1");
    lose_log(site, 1);
    site.wait_until("the replica is repaired", |site| status(site).code == 0);
    let recover = format!("{} --yes", section.command("tinykv recover regions"));
    assert_ne!(site.run_at("shell", &recover).code, 0);

    // Two reset replicas wait for the operator, whose recovery keeps the newest write.
    site.stop("store-1");
    site.ok("tinykv put x 3");
    site.stop("store-2");
    lose_log(site, 1);
    lose_log(site, 2);
    site.wait_until("the status reports both stores", |site| {
        status(site).out.matches("has lost its Raft log").count() == 2
    });

    site.ok(&recover);
    assert_eq!(site.ok("tinykv get x"), "3\n");
    site.wait_until("the replicas are rebuilt", |site| status(site).code == 0);
    site.ok("tinykv verify");

    // A recovery that waits for store 3 outlasts a restart of the scheduler and of a reset store.
    for node in ["store-3", "store-2", "store-1"] {
        site.stop(node);
    }
    lose_log(site, 1);
    lose_log(site, 2);
    begin_recovery(site);
    site.kill("scheduler-1");
    site.kill("store-2");
    site.start_scheduler();
    site.wait_until("the recovery resumes", |site| {
        site.api("admin/unsafe/remove-failed-stores/show").to_string().contains("is waiting")
    });

    site.start_store(2);
    site.start_store(3);
    site.wait_until("the region is recovered", |site| {
        site.run_at("shell", "tinykv get x").out == "3\n"
    });
}

/// Confirms a recovery of regions, which the command line would decline while it can only wait.
fn begin_recovery(site: &Site) {
    let endpoints = [site.map_addresses("10.0.0.1:2379")];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let recovery = RegionsRecovery::new(&endpoints, Duration::ZERO, Default::default());
        recovery.unwrap().start(&[]).await.unwrap();
    });
}

pub(super) fn store_address_and_labels(section: &Section, site: &mut Site) {
    site.start_scheduler();
    site.start("store-2", section.command("tinykv start"));
    site.ok(section.command("tinykv config set"));
    let labels = site.api("stores")["stores"][0]["store"]["labels"].to_string();
    assert!(labels.contains("\"zone\"") && labels.contains("\"host\""), "{labels}");
    assert_eq!(site.api("config/replicate")["location-labels"], "zone,host");

    site.ok(&section.command("tinykv stores label").replace("ID", &site.store_id(2)));
    assert_eq!(site.api("labels")[1], json!({ "key": "zone", "value": "b" }));
}

/// Runs the upgrade steps with a single version. The suite `upgrade` tests compatibility
/// between versions.
pub(super) fn upgrade(section: &Section, site: &mut Site) {
    site.ok(section.command("tinykv ok-to-stop"));
    site.stop("store-2");
    site.start_store(2);
    site.stop("scheduler-1");
    site.start_scheduler();
    assert_eq!(site.ok("tinykv get x"), "1\n");
}

pub(super) fn raise_level(section: &Section, site: &mut Site) {
    assert!(site.ok("tinykv level").contains("SUPPORTED LEVEL"));
    assert!(site.ok(section.command("tinykv level raise")).contains("up to date"));
    assert_eq!(site.ok("tinykv get x"), "1\n");
}

pub(super) fn backups(section: &Section, site: &mut Site) {
    let with_local_dir =
        |text: &str| text.replace("/mnt/backups", "backups").replace("DIR", "backups");
    for command in
        ["tinykv backup /", "tinykv backup verify", "tinykv backup prune", "tinykv backup list"]
    {
        site.ok(&with_local_dir(section.command(command)));
    }
    assert_restores_deleted_key(site, &with_local_dir(section.command("tinykv restore")));
}

pub(super) fn export_and_import(section: &Section, site: &mut Site) {
    site.ok(&section.command("tinykv export").replace("FILE", "pairs"));
    assert_restores_deleted_key(site, &section.command("tinykv import").replace("FILE", "pairs"));
}

fn assert_restores_deleted_key(site: &mut Site, command: &str) {
    site.ok("tinykv delete x");
    site.ok(command);
    assert_eq!(site.ok("tinykv get x"), "1\n");
}

/// Fills a store's disk, and checks that the store rejects writes until space is freed. The disk is
/// a loop device, so the test requires root.
pub(super) fn disk_space(_: &Section, site: &mut Site) {
    if let Err(why) = disk::check_supported() {
        return testkit::skip(&why);
    }

    site.start_scheduler();
    let disk = site.put_on_small_disk("store-1", 512);
    let filler = disk.path().join("filler");
    site.start_store(1);
    for key in ["old", "kept"] {
        site.ok(&format!("tinykv put {key} 1"));
    }

    site.fill_disk(&filler, 40 << 20);
    let put = "tinykv put new 1 --timeout 1s";
    site.wait_until("writes are rejected", |site| site.run_at("shell", put).err.contains("TK6002"));
    assert_eq!(site.ok("tinykv get kept"), "1\n");
    site.ok("tinykv delete old");

    fs::remove_file(filler).unwrap();
    site.wait_until("writes are accepted again", |site| site.run_at("shell", put).code == 0);
}

/// Issues certificates for three nodes and an application, and checks that a client without a
/// certificate is rejected.
pub(super) fn set_up_tls(section: &Section, site: &mut Site) {
    while section.untested_commands().any(|command| command.starts_with("tinykv cert")) {
        site.ok(section.command("tinykv cert"));
    }

    let tls = site.dir("shell").join("tls").display().to_string();
    let files = |name: &str| {
        format!("--ca {tls}/ca.pem --cert {tls}/{name}.pem --key {tls}/{name}-key.pem")
    };
    let node = format!("{} --config security.roles-path={tls}/roles.toml", files("node1"));
    let scheduler = "tinykv start --roles scheduler --data sched --scheduler-addr 10.0.0.1:2379";
    site.start("scheduler-1", &format!("{scheduler} {node}"));
    site.start("store-1", &format!("{} {node}", Site::store_command(1)));
    site.ok(&format!("tinykv put x 1 --raw {}", files("app")));
    assert_ne!(site.run_at("shell", "tinykv get x").code, 0);
}
