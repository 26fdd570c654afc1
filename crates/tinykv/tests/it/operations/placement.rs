//! Tests `tinykv placement` and the recipes in docs/operating/placement.md.

use client::shell::admin::Method;
use serde_json::{Value, json};
use testkit::block_on;
use tinykv::{ApiMode, Cluster};
use types::key::encode;

use super::{page::Section, site::Site};
use crate::{backup::run, embedded::Patient, processes::EPHEMERAL_PORTS};

pub(super) fn recipes(section: &Section, site: &mut Site) {
    let builder = Cluster::builder().zones(["a", "b", "c"]).stores(6);
    let builder = builder.configure(|config| config.schedule.low_space_ratio = 1.0);
    let cluster = block_on(builder.start()).unwrap();
    let ok = |command: &str| site.ok(&format!("{command} -e {}", cluster.endpoints()[0]));

    // The stores themselves report the peers. The leader's zone comes before the colon.
    let expect = |key: &str, zones: &str| {
        let zone_of = |node| {
            let has_node = |zone: &&str| cluster.zone_stores(zone).unwrap().contains(&node);
            ["a", "b", "c"].into_iter().find(has_node).unwrap()
        };
        let read = || {
            let region = block_on(cluster.patient_faults().region_of(key)).unwrap();
            let mut voters: Vec<_> = region.replicas.into_iter().map(zone_of).collect();
            voters.sort_unstable();
            format!("{}:{}", zone_of(region.leader), voters.concat())
        };
        testkit::eventually_blocking(zones, read, |found| found.ends_with(zones));
    };

    ok(section.command("tinykv placement set --cluster --isolation"));
    expect("k", ":abc");
    let stores = ok("tinykv stores");
    let zones: String = stores.lines().filter_map(|line| line.split("zone=").nth(1)).collect();
    assert_eq!(zones, "aabbcc", "{stores}");

    ok(section.command("tinykv placement set --cluster --leader"));
    expect("k", "a:aabbc");
    let member = cluster.node_info(cluster.scheduler_nodes()[0]).unwrap().id;
    ok(&section.command("tinykv scheduler priority").replace("ID", &member.to_string()));

    ok(section.command("tinykv placement set --prefix"));
    expect("eu/1", "b:abb");
    expect("eu0", "a:aabbc");

    // A region that cannot move is reported with its reason.
    for store in cluster.zone_stores("c").unwrap() {
        ok(&format!("tinykv stores label {} zone=d", cluster.node_info(store).unwrap().id));
    }
    assert!(ok(section.command("tinykv regions --check")).contains("follower"));
    let (code, listed, _) = run(&cluster, &["placement", "--wait", "1ms"], b"");
    assert!(code == Some(8) && listed.contains("! cluster: "), "{listed}");

    ok(section.command("tinykv placement remove"));
    assert!(!ok("tinykv placement").contains("eu/"));
}

pub(super) fn lose_a_zone(section: &Section, site: &mut Site) {
    let commands = [
        json!({ "op": "crash_zone", "zone": "a", "timeout": 120 }),
        json!({ "op": "region_of", "key": "k", "timeout": 120 }),
        json!({ "op": "node_info", "node": "store-4" }),
    ];
    let output = site.ok(&format!(
        "echo '{}' | {} {} --config schedule.low-space-ratio=1.0",
        commands.map(|command| command.to_string()).join("\n"),
        section.command("tinykv dev"),
        EPHEMERAL_PORTS.join(" "),
    ));
    assert!(output.contains("\"leader\"") && output.contains("\"crashed\""), "{output}");
}

/// Runs `tinykv placement`, checks its exit code, and returns the listed placements.
#[track_caller]
fn placement(cluster: &Cluster, line: &str, expected: i32) -> Vec<Value> {
    let args: Vec<_> = ["placement", "-o", "json"].into_iter().chain(line.split(' ')).collect();
    let (code, out, stderr) = run(cluster, &args, b"");
    assert_eq!(code, Some(expected), "{line}: {stderr}");
    out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn bounds_follow_the_api_mode_and_the_key_mode() {
    let halves = [b"r\0\0\0", b"r\0\0\x01", b"x\0\0\0", b"x\0\0\x01"].map(|key| encode(key));
    for (api, keys, expected) in [
        (ApiMode::V1, "--prefix a --txn", vec![encode(b"a"), encode(b"b")]),
        (ApiMode::V1, "--prefix 0xff --txn", vec!["".into(), encode(b"\xff")]),
        (ApiMode::V1Ttl, "--prefix a", vec!["a".into(), "b".into()]),
        (ApiMode::V2, "--prefix a --txn", vec![encode(b"x\0\0\0a"), encode(b"x\0\0\0b")]),
        (ApiMode::V2, "--keyspace DEFAULT", halves.to_vec()),
    ] {
        let cluster = Cluster::builder().api(api).start().await.unwrap();
        let mut bounds = Vec::new();
        for set in placement(&cluster, &format!("set {keys} --replicas 1"), 0) {
            let bound = |name: &str| set["rules"][0][name].as_str().unwrap().to_lowercase();
            bounds.extend(["start_key", "end_key"].map(bound));
        }
        bounds.sort();
        assert_eq!(bounds, Vec::from_iter(expected.iter().map(hex::encode)), "{keys}");
        assert_eq!(placement(&cluster, &format!("remove {keys}"), 0)[0]["group"], "pd");
    }
}

#[tokio::test]
async fn rejected_placements_change_nothing_and_longer_prefixes_win() {
    let cluster = &Cluster::builder().zones(["a", "a", "b"]).start().await.unwrap();
    for (options, code) in [
        ("--replicas 1", 2),
        ("--raw --in zone!=", 2),
        ("--raw --replicas 1 --voters 2:zone=a", 2),
        ("--raw --in zone=a", 7),
        ("--raw --leader zone=c", 7),
        ("--raw --leader zone=a --isolation zone", 7),
        ("--raw --learners 1", 7),
    ] {
        placement(cluster, &format!("set --prefix a {options}"), code);
    }
    placement(cluster, "remove --prefix a --raw", 5);

    // The key mode is still free, and the first placement pins it.
    placement(cluster, "set --prefix ab --txn --replicas 1 --learners 1:zone!=a", 0);
    placement(cluster, "set --prefix a --raw", 7);
    placement(cluster, "set --prefix a --in zone=*", 0);
    let listed = placement(cluster, "list --prefix abc", 0);
    assert_eq!(Vec::from_iter(listed.iter().map(|one| &one["keys"])), ["prefix ab"]);
}

#[tokio::test]
async fn commands_report_placements_that_do_not_work_as_written() {
    let cluster =
        Cluster::builder().api(ApiMode::V2).zones(["eu", "eu", "us"]).start().await.unwrap();
    let expect = |line: &str, expected: i32, text: &str| {
        let (code, out, stderr) = run(&cluster, &Vec::from_iter(line.split(' ')), b"");
        let output = out + &stderr;
        assert!(code == Some(expected) && output.contains(text), "{line}: {code:?}: {output}");
        output
    };
    expect("regions --check one-machine", 0, "if zone eu failed");
    expect("placement set --cluster --in zone!=US", 0, "no store has the label zone=US");
    expect("config set max-replicas=2", 0, "max-replicas has no effect,");
    let output = expect("placement set --keyspace DEFAULT --in zone=eu", 0, "2 matching stores");
    assert!(!output.contains("warning"), "{output}");

    // TiDB's global policy overrides the cluster's placement, but not that of a keyspace.
    let admin = cluster.patient_client().await.admin();
    let put_global = async |index: i64, overrides: bool| {
        let rules = json!([{ "id": "all", "role": "voter", "count": 3 }]);
        let bundle = json!({ "group_index": index, "group_override": overrides, "rules": rules });
        let path = "/pd/api/v1/config/placement-rule/TiDB_GLOBAL";
        admin.request(Method::Post(bundle), path).await.unwrap().to_string()
    };
    assert!(!put_global(20, true).await.contains("excludes"));
    expect("placement list --keyspace DEFAULT", 0, "2 voters zone=eu");
    expect("placement set --cluster --wait 1m", 8, "has no effect");

    for overrides in [true, false] {
        assert!(put_global(50, overrides).await.contains("allows stores that it excludes"));
        expect("status", 8, "allows stores that it excludes");
    }
}

#[tokio::test]
async fn lost_zone_is_one_problem_and_blocks_its_placement() {
    let builder = Cluster::builder().zones(["a", "b", "b"]);
    let cluster =
        &builder.configure(|config| config.schedule.low_space_ratio = 1.0).start().await.unwrap();
    cluster.patient_faults().crash_zone("b").await.unwrap();

    let state = || placement(cluster, "--quiet", 0)[0]["state"].clone();
    testkit::eventually_blocking("the quorum loss", state, |state| state == "blocked");

    let status = || {
        serde_json::from_str::<Value>(&run(cluster, &["status", "-o", "json"], b"").1).unwrap()["problems"].take()
    };
    let problems = testkit::eventually_blocking("one problem", status, |all| all[1].is_null());
    assert!(problems[0].as_str().unwrap().starts_with("zone b is down: 2 stores"), "{problems}");
}
