//! Tests how commands pin, explain and release the key mode.
#![cfg(feature = "cli")]

use std::{
    process::{Command, Stdio},
    time::Duration,
};

use client::shell::http;
use testkit::command::shell;
use testkit::eventually_blocking;
use tinykv::{ApiMode, Cluster, ClusterBuilder, Key, Node};
use tokio::runtime::Runtime;
use types::KeyMode;

use crate::embedded::Patient;

struct Fixture {
    cluster: Cluster,
    runtime: Runtime,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn start(builder: ClusterBuilder) -> Fixture {
        let runtime = Runtime::new().unwrap();
        let cluster = runtime.block_on(builder.start()).unwrap();
        Fixture { cluster, runtime, dir: tempfile::tempdir().unwrap() }
    }

    fn command(&self, script: &str) -> Command {
        let endpoints = self.cluster.endpoints().join(",");
        let mut command = shell(env!("CARGO_BIN_EXE_tinykv"), self.dir.path(), &endpoints);
        command.args(["-ec", &format!("exec 2>&1; {script}")]);
        command
    }

    /// Runs a shell script that must succeed, and returns its stdout and stderr.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        let output = self.command(script).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{script}: {text}");
        text
    }

    #[track_caller]
    fn expect(&self, script: &str, expected: &str) {
        let text = self.run(script);
        assert!(text.contains(expected), "{script}: {text}");
    }

    #[track_caller]
    fn clear(&self) {
        self.expect(
            "tinykv del --prefix '' --yes; tinykv key-mode release --wait 2m",
            "not pinned",
        );
    }

    fn http(&self, line: &str, body: &str) -> http::Response {
        let address = &self.cluster.endpoints()[0];
        let security = Default::default();
        let request = http::send(&security, address, line, body, Duration::from_secs(60));
        self.runtime.block_on(request).unwrap()
    }
}

#[test]
fn only_a_pin_to_raw_keys_prints_a_notice() {
    let fixture = Fixture::start(Cluster::builder());
    fixture.run("tinykv put --raw a 1; tinykv backup backups; tinykv export > keys.jsonl");
    for (script, mode) in [
        ("tinykv set a 1", "transactional"),
        ("tinykv delete a", "transactional"),
        (r"printf 'put a 1\nput b 2\n' | tinykv shell", "transactional"),
        ("tinykv import < keys.jsonl", "transactional"),
        ("tinykv put --raw a 1", "raw"),
        ("! tinykv cas --raw a 1 2", "raw"),
        (r"printf '\\raw\nput a 1\nput b 2\n' | tinykv shell", "raw"),
        ("tinykv import --raw < keys.jsonl", "raw"),
        ("tinykv restore backups", "raw"),
    ] {
        fixture.clear();
        let text = fixture.run(script);
        assert_eq!(
            text.matches("the key mode is").count(),
            usize::from(mode == "raw"),
            "{script}: {text}"
        );
        assert_eq!(fixture.run("tinykv put c 3; tinykv key-mode -o plain"), format!("{mode}\n"));
    }
}

#[test]
fn raw_region_boundary_makes_raw_keys_the_default() {
    let fixture = Fixture::start(Cluster::builder());
    fixture.runtime.block_on(fixture.cluster.patient_faults().split(Key::raw("g"))).unwrap();
    assert_eq!(fixture.run("tinykv put a 1; tinykv get --raw a"), "1\n");
}

#[test]
fn release_switches_modes_across_boundaries_and_restarts() {
    let fixture = Fixture::start(Cluster::builder().stores(3).schedulers(3));
    let Fixture { cluster, runtime, .. } = &fixture;
    fixture.run("tinykv put --raw a 1; tinykv put --cf lock z 1; tinykv delete a");
    runtime.block_on(cluster.patient_faults().split(Key::raw("g"))).unwrap();
    runtime.block_on(cluster.patient_faults().split(Key::raw("p"))).unwrap();
    fixture.expect("! tinykv put --txn a 1", "tinykv key-mode release");
    fixture.expect("! tinykv key-mode release", "raw keys in column family lock");
    fixture.run("tinykv delete --cf lock z");

    runtime.block_on(cluster.patient_faults().crash(Node::Store(1))).unwrap();
    fixture.expect("! tinykv key-mode release --wait 500ms", "was not released");
    runtime.block_on(cluster.patient_faults().restart(Node::Store(1))).unwrap();
    fixture.clear();

    // A store that had kept its copy would pin the mode again when it reconnects.
    for node in (1..=3).map(Node::Store) {
        runtime.block_on(cluster.patient_faults().crash(node)).unwrap();
        runtime.block_on(cluster.patient_faults().restart(node)).unwrap();
    }
    let script = r"printf 'begin\nput a 1\nput z two\ncommit\nget z\n' | tinykv shell";
    fixture.expect(script, "two");
    fixture.expect("! tinykv key-mode release", "holds transactional keys");

    fixture.clear();
    assert_eq!(
        fixture.run("tinykv -q put --raw a 1; tinykv count; tinykv count --cf write"),
        "1\n0\n"
    );
}

#[test]
fn concurrent_write_is_never_released() {
    let fixture = Fixture::start(Cluster::builder());
    fixture.runtime.block_on(async {
        let client = fixture.cluster.patient_client().await;
        let write = async {
            for _ in 0..200 {
                client.raw().put("a", "1").await.unwrap();
                assert_eq!(client.cluster_state().await.unwrap().key_mode, Some(KeyMode::Raw));
                client.raw().delete("a").await.unwrap();
                client.timestamp().await.unwrap();
            }
        };
        let release = async {
            loop {
                // Most attempts lose against the writer.
                let _ = client.release_key_mode(Duration::ZERO).await;
            }
        };
        tokio::select! {
            () = write => {}
            _ = release => {}
        }
    });
}

#[test]
fn setting_pins_the_mode_in_advance() {
    let builder =
        Cluster::builder().configure(|config| config.storage.key_mode = Some(KeyMode::Txn));
    let fixture = Fixture::start(builder);
    fixture.expect("! tinykv put --raw a 1", "TK4101");
    fixture.expect("! tinykv key-mode release", "storage.key-mode");
    assert_eq!(fixture.run("tinykv put a 1; tinykv get --txn a"), "1\n");
}

#[test]
fn json_api_follows_a_release() {
    let fixture =
        Fixture::start(Cluster::builder().configure(|config| config.http.data_api = true));
    fixture.run("tinykv put --raw a raw");
    assert_eq!(fixture.http("GET /api/v1/kv/a", "").body, "raw");

    fixture.clear();
    fixture.run("tinykv put a txn");
    assert_eq!(fixture.http("GET /api/v1/kv/a", "").body, "txn");
}

#[test]
fn bench_removes_only_its_own_keys_and_pin() {
    let fixture = Fixture::start(Cluster::builder());
    let bench = |workload| {
        format!("tinykv bench {workload} --seconds 0.1 --warmup 0 --keys 20 --clients 2")
    };
    fixture.expect(&bench("tpcb"), "released the key mode");

    fixture.run("tinykv delete --raw a");
    fixture.run(&bench("ycsb-a"));
    assert_eq!(fixture.run("tinykv count; tinykv key-mode -o plain"), "0\nraw\n");

    fixture.run("tinykv put a 1");
    fixture.run(&bench("ycsb-a"));
    fixture.expect(&bench("ycsb-a --keep"), "tinykv delete --raw --prefix 'tinykv-bench:'");
    fixture.expect(&bench("ycsb-a"), "existed before this run");
    assert_eq!(fixture.run("tinykv count"), "21\n");
}

#[test]
fn interrupted_bench_cleans_up() {
    let fixture = Fixture::start(Cluster::builder());
    let mut command =
        fixture.command("exec tinykv bench raw-put --seconds 120 --keys 20 --clients 2");
    let mut bench = command.stdout(Stdio::null()).spawn().unwrap();
    eventually_blocking(
        "the benchmark writes",
        || fixture.run("tinykv count"),
        |count| count == "20\n",
    );

    fixture.run(&format!("kill -INT {}", bench.id()));
    bench.wait().unwrap();
    assert_eq!(fixture.run("tinykv count; tinykv key-mode -o plain"), "0\nnone\n");
}

#[test]
fn missed_read_names_the_api_that_has_the_key() {
    let fixture = Fixture::start(Cluster::builder().api(ApiMode::V2));
    assert_eq!(fixture.run("tinykv put a 1; tinykv put --raw b 2"), "");
    fixture.runtime.block_on(async {
        use proto::etcdserverpb::{PutRequest, kv_client::KvClient};
        let address = &fixture.cluster.endpoints()[0];
        let dialer =
            client::dial::Dialer::to(address, Duration::from_secs(60), &Default::default());
        let mut etcd = KvClient::new(dialer.unwrap().connect().await.unwrap());
        etcd.put(PutRequest { key: "c".into(), ..Default::default() }).await.unwrap();
    });

    for (script, hint) in [
        ("! tinykv get --txn b", "use --raw"),
        ("! tinykv get c", "etcdctl"),
        ("! tinykv get d", "never written"),
    ] {
        // A command omits the hint if its search is slow.
        eventually_blocking(script, || fixture.run(script), |text| text.contains(hint));
    }
}

#[test]
fn keyspace_defaults_to_transactional_keys_until_it_is_changed() {
    let fixture = Fixture::start(Cluster::builder().api(ApiMode::V2));
    fixture.run("tinykv keyspaces create shop");
    for name in ["DEFAULT", "shop"] {
        let run = |command: &str| fixture.run(&format!("tinykv {command} --keyspace {name}"));
        let set_default =
            |value| format!("tinykv keyspaces update {name} default_key_mode={value}");

        assert_eq!(run("put a 1 --ttl 1h"), "");
        fixture.run(&set_default("raw"));
        run("put b 2");
        fixture.expect(&format!("! {}", set_default("both")), "expected txn or raw");
        // An upgraded keyspace has no entry.
        fixture.run(&set_default(""));
        run("put c 3");
        fixture.run(&set_default("txn"));
        run("put d 4");

        assert_eq!(run("scan --keys-only -o plain --txn"), "a\nd\n");
        assert_eq!(run("scan --keys-only -o plain --raw"), "b\nc\n");
    }
}

#[test]
fn command_without_a_kind_fails_rather_than_miss_a_key_of_the_other_kind() {
    for (default, other) in [("txn", "raw"), ("raw", "txn")] {
        let fixture = Fixture::start(Cluster::builder().api(ApiMode::V2));
        fixture.run(&format!(
            "tinykv keyspaces update DEFAULT default_key_mode={default}; tinykv put --{other} a/1 other; \
             tinykv put a/2 own; tinykv export --{default} own.jsonl"
        ));
        for command in [
            "tinykv get a/1",
            "tinykv ttl a/1",
            "tinykv put a/1 own",
            "tinykv cas --absent a/1 own",
            "tinykv add a/1",
            "tinykv expire a/1 1h",
            "tinykv delete a/1",
            "tinykv get --prefix a/",
            "tinykv scan --limit 1",
            "tinykv count",
            "tinykv export own.jsonl",
            "tinykv delete --prefix a/ --yes",
            "tinykv delete-range a b --yes",
            "tinykv watch a/ --once",
            "echo scan | tinykv shell",
        ] {
            let text = fixture.run(&format!("{command} || echo exit $?"));
            assert!(text.starts_with("error[TK4101]"), "{default}: {command}: {text}");
            assert!(text.contains("use --txn or --raw") && text.ends_with("exit 7\n"), "{text}");
        }

        let shell_scan = format!(r"printf '%s\n' '\{default}' 'scan keys' | tinykv shell -o plain");
        for (script, output) in [
            ("wc -l < own.jsonl", "1\n"),
            (&format!("tinykv scan --{default} -o plain"), "a/2\town\n"),
            (&format!("tinykv scan --{other} -o plain"), "a/1\tother\n"),
            ("tinykv count --prefix a/2", "1\n"),
            (&shell_scan, "a/2\n"),
        ] {
            assert_eq!(fixture.run(script), output, "{script}");
        }

        // A TTL implies a raw key only where raw keys are the default.
        let text = fixture.run("tinykv put a/1 cached --ttl 1h && tinykv get a/1 || true");
        assert!(text.contains(if default == "raw" { "cached" } else { "TK4101" }), "{text}");
    }
}

#[test]
fn watch_without_a_kind_fails_once_it_misses_a_key() {
    let fixture = Fixture::start(Cluster::builder().api(ApiMode::V2));
    let script = "tinykv watch a/ 2>&1 | { read started; tinykv put --raw a/1 1; cat; }";
    fixture.expect(script, "would miss the raw key a/1");
}

#[test]
fn first_mistakes_get_a_command_that_works() {
    let fixture = Fixture::start(Cluster::builder());
    fixture.expect("! tinykv put a 1 --ttl 1h --raw", "use transactional keys");
    fixture.clear();
    fixture.run("tinykv put a 1 --ttl 1h");
    fixture.expect("! tinykv keys", "'scan'");
    assert!(!fixture.run("! tinykv cert keys").contains("'scan'"));
    fixture.expect("! tinykv export --raw", "TK4101");
}

#[test]
fn count_spans_pages_in_both_modes() {
    let fixture = Fixture::start(Cluster::builder().api(ApiMode::V2));
    let rows: Vec<_> =
        (0..2500).map(|n| format!(r#"{{"key":"k{n:04}","value":"0xff"}}"#)).collect();
    std::fs::write(fixture.dir.path().join("keys.jsonl"), rows.join("\n")).unwrap();

    for mode in ["--raw", "--txn"] {
        let run = |command| fixture.run(&format!("tinykv {command} {mode}"));
        run("import keys.jsonl");
        assert_eq!(run("count"), "2500\n");
        assert_eq!(run("count --prefix k1 -o json"), "{\"count\":1000}\n");
        assert_eq!(run("scan k0010 --count --limit 7"), "7\n");
        assert_eq!(run("get --prefix k0007 -o plain"), "k0007\t0xff\n");
    }
}
