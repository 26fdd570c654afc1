//! Tests that a cluster in a single process is complete and independent of other clusters.
#![cfg(all(feature = "cli", target_os = "linux"))]

use std::net::TcpListener;

use testkit::command::{Running, output};
use tinykv::Cluster;

use crate::processes::{EPHEMERAL_PORTS, TINYKV};

fn dev<'a>(args: &[&'a str]) -> Vec<&'a str> {
    [&["dev"], args, &EPHEMERAL_PORTS].concat()
}

#[test]
fn dev_never_joins_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let setting = format!("scheduler.join = '{}'", other.local_addr().unwrap());
    std::fs::write(dir.path().join("node.toml"), setting).unwrap();

    let (code, _, stderr) = output(TINYKV, dir.path(), &dev(&["--config-file", "node.toml"]));
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("node.toml:1:") && stderr.contains("tinykv start"), "{stderr}");
}

#[tokio::test]
async fn data_directory_is_not_reopened_without_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    Running::start(TINYKV, dir.path(), &dev(&["--stores", "2"])).0.stop();

    let (code, _, stderr) = output(TINYKV, dir.path(), &dev(&["--stores", "1"]));
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("holds 2 stores"), "{stderr}");

    let cluster = Cluster::builder().data_dir(dir.path().join("tinykv-data")).start().await;
    assert_eq!(cluster.unwrap().store_nodes().len(), 2);
}

#[test]
fn standalone_course_server_needs_no_other_process() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["-standalone", "-scheduler", "127.0.0.1:0", "-addr", "127.0.0.1:0"];
    let (_server, ready) = Running::start(env!("CARGO_BIN_EXE_tinykv-server"), dir.path(), &args);

    let put = ["put", "a", "1", "--timeout", "60s", "-e", ready["scheduler"].as_str().unwrap()];
    let (code, _, stderr) = output(TINYKV, dir.path(), &put);
    assert_eq!(code, 0, "{stderr}");
}
