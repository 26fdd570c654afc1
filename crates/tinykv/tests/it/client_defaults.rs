//! Tests a client with its default retries against lost responses, restarts and wrong endpoints.

mod recipes;
mod relay;

use std::{cell::Cell, time::Duration};

use client::{AmbiguousWrites, Client, Options};
use futures_util::future::join_all;
use testkit::eventually;
use testkit::patient;
use tinykv::{Cluster, KeyRange, Node};
use types::Code;

use crate::embedded::Patient;

/// Returns long timeouts with the default retries.
fn options() -> Options {
    let mut options = patient::options();
    options.call.ambiguous_writes = AmbiguousWrites::default();
    options
}

/// Runs `disturb` three times, while raw writes run with and without batching. No write may fail.
async fn write_during(endpoints: &[String], mut disturb: impl AsyncFnMut(usize)) {
    let unary = Client::connect(endpoints, options()).await.unwrap();
    let batching =
        Client::connect(endpoints, Options { batch: Some(8), ..options() }).await.unwrap();
    let writes = [const { Cell::new(0) }; 8];
    let is_done = Cell::new(false);

    let writers = writes.iter().zip([unary.raw(), batching.raw()].into_iter().cycle());
    let writers = join_all(writers.map(async |(count, raw)| {
        while !is_done.get() {
            raw.put("key", "value").await.unwrap();
            count.set(count.get() + 1);
        }
    }));
    let disturber = async {
        for round in 0..3 {
            let fewest = async || writes.iter().map(Cell::get).min().unwrap();
            eventually("all writers succeed", fewest, |count: &u64| *count >= 3).await;
            disturb(round).await;
            for count in &writes {
                count.set(0);
            }
        }
        is_done.set(true);
    };
    tokio::join!(writers, disturber);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_restart_fails_no_write() {
    let dir = tempfile::tempdir().unwrap();
    let address = testkit::address::unused_address().unwrap().to_string();
    let start = async || {
        let builder = Cluster::builder().data_dir(dir.path()).scheduler_addr(&address);
        builder.start().await.unwrap()
    };

    let mut cluster = Some(start().await);
    write_during(std::slice::from_ref(&address), async |_| {
        cluster.take().unwrap().shutdown().await.unwrap();
        cluster = Some(start().await);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfer_fails_no_write() {
    let cluster = Cluster::builder().stores(3).start().await.unwrap();
    let faults = cluster.patient_faults();
    faults.wait_for_replication().await.unwrap();
    write_during(&cluster.endpoints(), async |round| {
        faults.transfer_leader("key", Node::Store(3 - round)).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn endpoints_of_two_clusters_are_rejected() {
    let first = Cluster::builder().start().await.unwrap();
    let second = Cluster::builder().start().await.unwrap();
    let endpoints = [first.endpoints(), second.endpoints()].concat();

    let error = Client::connect(&endpoints, options()).await.unwrap_err();
    assert_eq!(error.code(), Code::ClusterMismatch);
    assert!(endpoints.iter().all(|endpoint| error.to_string().contains(endpoint)), "{error}");

    let admin = client::admin::AdminClient::new(&endpoints, Default::default(), patient::TIMEOUT);
    let response = admin.for_tinykv_only().get::<serde_json::Value>("/pd/api/v1/config").await;
    assert_eq!(client::Error::from(response.unwrap_err()).code(), Code::ClusterMismatch);
}

#[tokio::test]
async fn client_never_moves_to_a_cluster_that_takes_over_its_endpoint() {
    let address = testkit::address::unused_address().unwrap().to_string();
    let start = async || Cluster::builder().scheduler_addr(&address).start().await.unwrap();
    let first = start().await;
    let client = Client::connect([&address], options()).await.unwrap();
    client.raw().put("a", "1").await.unwrap();
    first.shutdown().await.unwrap();
    let second = start().await;

    assert_eq!(client.members().await.unwrap_err().code(), Code::ClusterMismatch);
    assert_eq!(client.timestamp().await.unwrap_err().code(), Code::ClusterMismatch);
    client.raw().with_timeout(Duration::from_secs(1)).put("a", "2").await.unwrap_err();
    assert_eq!(second.patient_client().await.raw().scan(KeyRange::all(), 1).await, Ok(Vec::new()));
}
