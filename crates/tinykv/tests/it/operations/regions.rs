//! Tests of region merges, hot-region listings and scattering, on clusters with real stores.

use std::{collections::BTreeSet, time::Duration};

use client::{Client, Security, shell::http};
use serde_json::Value;
use testkit::eventually;
use tinykv::{ApiMode, Cluster};
use types::{Bytes, KeyRange};

use crate::{
    backup::{run, tinykv},
    embedded::Patient,
};

async fn api(cluster: &Cluster, method: &str, path: &str, body: &str) -> Value {
    let address = &cluster.endpoints()[0];
    let line = format!("{method} /pd/api/v1/{path}");
    let timeout = Duration::from_secs(60);
    let response = http::send(&Security::default(), address, &line, body, timeout).await.unwrap();
    assert!(response.is_success(), "{line}: {}", response.body);
    serde_json::from_str(&response.body).unwrap()
}

async fn regions(client: &Client) -> Vec<client::RegionInfo> {
    client.regions(KeyRange::all(), 1000).await.unwrap()
}

/// Writes each key as a raw pair, and makes it the start of a region.
async fn split(client: &Client, keys: &[&'static str]) {
    let layout = client.layout();
    let mut bounds = Vec::new();
    for key in keys {
        client.raw().put(*key, *key).await.unwrap();
        bounds.push(layout.region_key(&layout.request_key(Bytes::from(*key))));
    }
    let split = async || client.split_regions(&bounds).await.unwrap();
    eventually("the regions have split", split, |percent| *percent == 100).await;
}

/// Starts a cluster in which regions have one replica, and move only on request.
async fn unbalanced_cluster(api: ApiMode, stores: usize) -> (Cluster, Client) {
    let builder = Cluster::builder().api(api).stores(stores).configure(|config| {
        config.replication.max_replicas = 1;
        config.schedule.region_schedule_limit = 0;
        config.schedule.hot_region_schedule_limit = 0;
        config.raftstore.pd_heartbeat_tick_interval = Duration::from_secs(1);
        config.raftstore.pd_store_heartbeat_tick_interval = Duration::from_secs(1);
        config.raftstore.split_region_check_tick_interval = Duration::from_millis(100);
    });
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;

    let stores = async || client.stores().await.unwrap();
    let has_reported = |store: &client::StoreInfo| store.last_heartbeat_ms > 0;
    eventually("all stores report", stores, |stores| stores.iter().all(has_reported)).await;
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scattered_regions_merge_on_request_and_automatically() {
    let (cluster, client) = unbalanced_cluster(ApiMode::V2, 3).await;
    let keys = ["a", "b", "c", "d", "e", "f"];
    split(&client, &keys).await;
    // The first two regions and the last three are initial regions.
    let ids: Vec<_> = regions(&client).await.iter().map(|info| info.region.id).collect();
    let mut remaining = ids[2..8].to_vec();
    let scatter = async || {
        remaining = client.scatter_regions(&remaining, "test").await.unwrap();
        remaining.clone()
    };
    eventually("scattering starts", scatter, Vec::is_empty).await;
    for id in &ids {
        let is_scattering = async || client.is_scattering(*id).await.unwrap();
        eventually("scattering ends", is_scattering, |is_scattering| !is_scattering).await;
    }
    let stores: Vec<_> = regions(&client).await[2..8].iter().map(|info| info.leader).collect();
    for store in client.stores().await.unwrap() {
        assert_eq!(stores.iter().filter(|id| **id == Some(store.id)).count(), 2, "{stores:?}");
    }

    let merge = |source: usize, target: usize| {
        let source = ids[source].to_string();
        let target = ids[target].to_string();
        run(&cluster, &["regions", "merge", &source, &target, "-o", "json"], b"")
    };
    for key in ["merge", "help"] {
        let lookup = |args: &[&str]| run(&cluster, args, b"").1.lines().count();
        assert_eq!(lookup(&["regions", key, "-o", "plain"]), 1, "{key} should be a key");
    }
    assert!(merge(2, 4).2.contains("not adjacent"));
    assert!(merge(0, 1).2.contains("API v2 clients"));
    for (source, target) in [(2, 3), (5, 4)] {
        let kept = ids[source.min(target)];
        let removed = ids[source.max(target)];
        // A slow store may decline the merge.
        let outcome = eventually(
            "the merge is not declined",
            async || merge(source, target),
            |(_, _, stderr)| !stderr.contains("declined"),
        )
        .await;
        assert_eq!(
            outcome.1,
            format!("{{\"id\":{kept},\"removed_id\":{removed}}}\n"),
            "{outcome:?}"
        );
    }
    assert!(merge(2, 3).2.contains("not found"));
    assert_eq!(regions(&client).await.len(), 9);

    api(&cluster, "POST", "config", r#"{"split-merge-interval":"0s"}"#).await;
    let list = async || regions(&client).await;
    eventually("only the initial regions are left", list, |regions| regions.len() == 5).await;
    for key in keys {
        assert_eq!(client.raw().get(key).await.unwrap(), Some(key.into()));
    }
    let stats = api(&cluster, "GET", "stats/region?start_key=r&end_key=s", "").await;
    assert_eq!(stats["count"], 3, "{stats}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_regions_are_listed_with_their_rates() {
    let (cluster, client) = unbalanced_cluster(ApiMode::V1, 1).await;
    split(&client, &["read", "write"]).await;
    let value = Bytes::from(vec![b'v'; 64 << 10]);
    client.raw().put("read", value.clone()).await.unwrap();
    let all = regions(&client).await;
    let store = all[0].leader.unwrap().to_string();

    let is_listed = async |direction: &str, nth: usize| {
        let hot = api(&cluster, "GET", &format!("hotspot/regions/{direction}"), "").await;
        let peers = hot["as_leader"][&store]["statistics"].as_array().unwrap().iter();
        let mut peers = peers.filter(|peer| peer["flow_bytes"].as_f64() > Some(8192.0));
        peers.any(|peer| peer["region_id"] == all[nth].region.id.0)
    };

    let is_reported = async || {
        client.raw().get("read").await.unwrap();
        client.raw().put("write", value.clone()).await.unwrap();
        let stores = api(&cluster, "GET", "hotspot/stores", "").await;
        let has_store_rate = stores["bytes-write-rate"][&store].as_f64() > Some(0.0);
        if !(has_store_rate && is_listed("read", 1).await && is_listed("write", 2).await) {
            return false;
        }
        tinykv(&cluster, &["regions", "--hot", "-o", "json"]).lines().any(|line| {
            let region: Value = serde_json::from_str(line).unwrap();
            assert_ne!(region["id"], all[0].region.id.0, "an idle region should not be listed");
            region["start"] == "read" && region["read_rate"]["bytes"].as_u64() > Some(8192)
        })
    };
    eventually("the traffic is reported", is_reported, |is_reported| *is_reported).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_fills_all_stores() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let (source, client) = unbalanced_cluster(ApiMode::V1, 1).await;
    for number in 0..96 {
        client.raw().put(format!("key/{number:02}"), vec![b'v'; 256 << 10]).await.unwrap();
    }
    tinykv(&source, &["backup", dir]);

    let (target, client) = unbalanced_cluster(ApiMode::V1, 3).await;
    tinykv(&target, &["restore", dir]);
    let restored = regions(&client).await;
    let stores: BTreeSet<_> = restored.iter().map(|info| info.leader).collect();
    assert_eq!(stores.len(), 3, "{restored:?}");
    assert_eq!(
        tinykv(&target, &["scan", "--keys-only", "--limit", "100", "-o", "plain"]).lines().count(),
        96
    );

    tinykv(&target, &["restore", dir]);
    assert_eq!(regions(&client).await, restored, "a second restore should move nothing");
}
