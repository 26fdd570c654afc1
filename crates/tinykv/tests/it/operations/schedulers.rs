//! Tests for the manual's procedures on schedulers.

use serde_json::Value;

use super::{page::Section, site::Site};

/// Restores the scheduler from a stale copy, which lacks the latest timestamps and IDs.
pub(super) fn restore_the_scheduler(_: &Section, site: &mut Site) {
    site.copy("scheduler-1/sched/scheduler", "copy");
    site.stop("scheduler-1");
    site.start_scheduler();
    site.ok("tinykv put x 2");
    site.stop("scheduler-1");
    site.remove("scheduler-1/sched/scheduler");
    site.copy("copy", "scheduler-1/sched/scheduler");
    site.start_scheduler();
    assert_eq!(site.ok("tinykv get x"), "2\n");
    site.ok("tinykv put x 3");
    assert_eq!(site.ok("tinykv get x"), "3\n");
}

pub(super) fn recover_lost_scheduler(section: &Section, site: &mut Site) {
    let recover = section.command("tinykv recover scheduler");
    let needless = site.run_at("shell", &format!("{recover} --yes"));
    assert!(needless.code != 0 && needless.err.contains("still serves cluster"), "{needless:?}");

    site.lose("scheduler-1");
    let plan = site.run_at("scheduler-1", recover);
    assert!(plan.code == 7 && plan.err.contains("--yes is required"), "{plan:?}");
    assert!(plan.out.contains("3 stores · 1 region"), "{plan:?}");
    assert!(!site.dir("scheduler-1").join("sched/scheduler").exists());

    let first_run = site.run_at("scheduler-1", &format!("{recover} --yes"));
    assert_eq!(first_run.code, 0, "{first_run:?}");
    let second_run = site.run_at("scheduler-1", &format!("{recover} --yes"));
    assert!(second_run.code == 1 && second_run.err.contains("already contains"), "{second_run:?}");

    site.start_scheduler();
    assert_eq!(site.ok("tinykv get x"), "1\n");
    site.ok("tinykv put y 1");
    site.wait_until_replicated(3);
}

pub(super) fn several_schedulers(section: &Section, site: &mut Site) {
    let node = |nth: usize| format!("scheduler-{nth}");
    let for_member = |text: &str, first: usize, nth: usize| {
        let at = |nth| format!("--scheduler-addr 10.0.0.{nth}:");
        text.replace(&at(first), &at(nth))
    };
    let list = section.command("tinykv scheduler");
    let members = |site: &Site| {
        let listed: Value = serde_json::from_str(&site.ok(&format!("{list} -o json"))).unwrap();
        listed["members"].as_array().unwrap().clone()
    };
    let id_of = |site: &Site, nth: usize| {
        let address = site.map_addresses(&format!("10.0.0.{nth}:2379"));
        let members = members(site);
        let found = members.iter().find(|member| member["address"] == address.as_str());
        found.unwrap()["id"].to_string()
    };
    let voter_count =
        |site: &Site| members(site).iter().filter(|member| member["voter"] == true).count();

    let start_command = section.command("tinykv start --roles scheduler");
    for nth in 1..=3 {
        site.spawn(&node(nth), &for_member(start_command, 1, nth));
    }
    for nth in 1..=3 {
        site.wait_ready(&node(nth));
    }
    site.start_store(1);
    site.ok("tinykv put x 1");

    let leader = |site: &Site| {
        let members = members(site);
        members.iter().find(|member| member["leader"] == true).map(|member| member["id"].clone())
    };
    let before = leader(site);
    site.ok(section.command("tinykv scheduler transfer"));
    site.wait_until("another member is the leader", |site| {
        leader(site).is_some_and(|id| Some(id) != before)
    });

    let id = members(site)[0]["id"].to_string();
    site.ok(&section.command("tinykv scheduler priority").replace("ID", &id));
    site.wait_until("the priority is listed", |site| {
        site.ok("tinykv scheduler priority -o plain").contains("\t5\n")
    });
    site.ok(&format!("tinykv scheduler priority {id} 0"));

    // Replace a member's disk: the member restarts on the same address with an empty data
    // directory.
    site.lose(&node(3));
    site.ok("tinykv put x 2");
    site.start(&node(3), &for_member(start_command, 1, 3));
    site.wait_until("there are three voters again", |site| voter_count(site) == 3);

    // Replace a member's machine: remove the member, and add a new member on another address.
    let remove = section.command("tinykv scheduler remove");
    let join = section.command("tinykv start --roles scheduler");
    let lost = id_of(site, 3);
    site.lose(&node(3));
    site.ok(&remove.replace("ID", &lost));
    site.start(&node(4), &for_member(join, 2, 4));
    site.wait_until("there are three voters again", |site| voter_count(site) == 3);

    // Shrink the scheduler by removing a running member.
    site.ok(&remove.replace("ID", &id_of(site, 4)));
    let (_, log) = site.wait_for_exit(&node(4));
    assert!(log.contains("TK3011"), "{log}");
    assert_eq!(site.ok("tinykv get x"), "2\n");
    site.ok("tinykv put x 3");
}
