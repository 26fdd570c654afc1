//! Tests `tinykv gc`, and the advice that `tinykv status` and `tinykv doctor` give about garbage
//! collection.
#![cfg(all(feature = "cli", target_os = "linux"))]

use serde_json::Value;

use crate::processes::{EPHEMERAL_PORTS, Running, TINYKV, output};

#[test]
fn status_advises_gc_until_a_round_has_run() {
    let dir = tempfile::tempdir().unwrap();
    let dev = "dev --data data --config storage.api=v2 --config \
         raftstore.pd-store-heartbeat-tick-interval=100ms";
    let args: Vec<&str> = dev.split(' ').chain(EPHEMERAL_PORTS).collect();
    let (_cluster, ready) = Running::start(TINYKV, dir.path(), &args);
    let run = |line: &str| {
        let endpoint = ["-e", ready["scheduler"].as_str().unwrap()];
        output(TINYKV, dir.path(), &line.split(' ').chain(endpoint).collect::<Vec<_>>())
    };
    let json = |line: &str| serde_json::from_str::<Value>(&run(line).1).unwrap();
    let is_advised = |command: &str| run(command).1.contains("set gc.life-time");

    // Write raw data that does not compress.
    let mut rng = runtime::Rng::new(1);
    let mut value = || (0..4096).map(|_| format!("{:016x}", rng.u64())).collect::<String>();
    let lines = (0..300).map(|n| format!("{{\"key\":\"k{n}\",\"value\":\"{}\"}}\n", value()));
    std::fs::write(dir.path().join("pairs"), lines.collect::<String>()).unwrap();
    assert_eq!(run("import --raw pairs").0, 0);
    assert!(
        (0..1000).any(|_| Some(8 << 20) < json("status -o json")["stores"][0]["used"].as_u64())
    );
    assert!(!is_advised("status"), "raw data has no old versions");

    assert_eq!(run("put --txn a 1").0, 0);
    assert!(is_advised("status") && is_advised("doctor"));
    assert_eq!(json("status -o json")["notes"].as_array().unwrap().len(), 1);

    let (code, _, error) = run("gc");
    assert!(
        code == 2 && error.contains("--life-time") && error.contains("gc.life-time"),
        "{error}"
    );
    let safe_point = json("gc --life-time 1h -o json")["gc_safe_point"].as_u64().unwrap();
    assert_eq!(json("gc status -o json")["gc_safe_point"], safe_point);
    assert!(0 < safe_point && !is_advised("status"));
}
