//! Tests `tinykv watch` as a process.

use std::{
    io::{BufRead as _, BufReader, Read as _},
    path::Path,
};

use rustix::process::Signal;
use serde_json::Value;
use testkit::command::{Running, command};
use testkit::eventually_blocking;
use tinykv::{ApiMode, Cluster};

use crate::{backup::tinykv, processes::TINYKV};

/// Starts a watch of `w/`, and waits until it is open.
fn spawn(cluster: &Cluster) -> Running {
    let args = ["watch", "w/", "-e", &cluster.endpoints()[0]];
    let mut process = Running(command(TINYKV, Path::new(".")).args(args).spawn().unwrap());
    process.wait_for("watching");
    process
}

fn exit_code(process: &mut Running) -> Option<i32> {
    eventually_blocking("the watch exits", || process.0.try_wait().unwrap(), Option::is_some)?
        .code()
}

#[tokio::test]
async fn idle_watch_exits_when_its_pipe_is_closed() {
    let cluster = Cluster::builder().start().await.unwrap();
    let mut process = spawn(&cluster);
    tinykv(&cluster, &["put", "w/a", "1"]);

    let first = BufReader::new(process.0.stdout.take().unwrap()).lines().next();
    assert_eq!(first.unwrap().unwrap(), "put     w/a  1");
    assert_eq!(exit_code(&mut process), Some(0));
}

#[tokio::test]
async fn ctrl_c_on_a_full_pipe_prints_a_token_that_loses_nothing() {
    let cluster = Cluster::builder().start().await.unwrap();
    let mut process = spawn(&cluster);
    let value = "x".repeat(2 << 20);
    super::commit(&super::connect(&cluster).await, &["w/a"], Some(&value)).await;
    process.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

    process.signal(Signal::INT);
    assert_eq!(exit_code(&mut process), Some(130));
    let note = std::io::read_to_string(process.0.stderr.take().unwrap()).unwrap();
    let token = note.trim().rsplit_once("--since ").unwrap().1;

    let resumed = tinykv(&cluster, &["watch", "w/", "--once", "--since", token]);
    assert!(resumed == format!("put     w/a  {value}\n"));
}

#[tokio::test]
async fn put_shows_its_deadline_and_is_followed_by_a_delete() {
    let cluster = Cluster::builder().api(ApiMode::V2).start().await.unwrap();
    let mut process = spawn(&cluster);
    tinykv(&cluster, &["put", "w/a", "1", "--ttl", "3s"]);

    let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
    let put = lines.next().unwrap().unwrap();
    assert!(put.starts_with("put     w/a  1  (expires 2"), "{put}");
    assert_eq!(lines.next().unwrap().unwrap(), "delete  w/a");
}

#[tokio::test]
async fn each_event_of_a_keyspace_is_one_line() {
    let cluster = Cluster::builder().api(ApiMode::V2).start().await.unwrap();
    let run = |line: &str| tinykv(&cluster, &Vec::from_iter(line.split(' ')));
    run("keyspaces create shop");
    run("put w/other 1");
    run("put --keyspace shop --raw w/\\xff a\nb --ttl 1h");
    run("put --keyspace shop --txn w/t a\nb");

    let watch = |flags| run(&format!("watch w/ --keyspace shop --snapshot --once {flags}"));
    assert_eq!(watch("--txn -o plain"), "reset\tw/\tw0\nput\tw/t\ta\\nb\n");

    let events: Vec<Value> =
        watch("--raw -o json").lines().map(|line| line.parse().unwrap()).collect();
    let [reset, put, checkpoint] = &events[..] else { panic!("{events:?}") };
    assert_eq!(reset.to_string(), r#"{"end":"w0","event":"reset","start":"w/"}"#);
    assert_eq!([&put["key_hex"], &put["value"]], ["0x772fff", "a\nb"]);
    assert!(put["expire_at_ms"].is_u64() && checkpoint["token"].is_string());
}
