//! Tests that send TiDB's requests to whole clusters, without a TiDB server.
#![cfg(feature = "cli")]

mod backups;
mod flashback;
pub(crate) mod ingest;
mod placement;
mod standby;

use client::{Client, wire};
use proto::kvrpcpb::Context;
use testkit::wire::dial_lazy;
use tinykv::{Cluster, Key};
use tonic::transport::Channel;
use types::{Bytes, KeyRange, StoreId, TimeStamp};

use crate::embedded::Patient;

/// Returns a channel to the leader of the region that contains `key`, and a request context.
async fn leader_of(cluster: &Cluster, key: &'static str) -> (Channel, Context) {
    let leader = cluster.patient_faults().region_of(Key::txn(key)).await.unwrap().leader;
    let store = cluster.node_info(leader).unwrap();
    let channel = dial_lazy(&store.address);

    let client = cluster.patient_client().await;
    let region = client.region_of(client.txn_layout(), key).await.unwrap().unwrap().region;
    let region_epoch = Some(wire::epoch_to_proto(region.epoch));
    let peer = region.peer_on(StoreId(store.id)).map(wire::peer_to_proto);
    (channel, Context { region_id: region.id.0, region_epoch, peer, ..Context::default() })
}

async fn put(client: &Client, pairs: &[(&'static str, &'static str)]) {
    let mut txn = client.txn().begin().await.unwrap();
    for (key, value) in pairs {
        txn.put(*key, *value).await.unwrap();
    }
    txn.commit().await.unwrap();
}

/// Returns all pairs at `ts` in the form `a=1 b=2`.
async fn contents_at(client: &Client, ts: TimeStamp) -> String {
    let pairs = client.txn().snapshot(ts).scan(KeyRange::all(), 10_000).await.unwrap();
    let text = |bytes: &Bytes| bytes.escape_ascii().to_string();
    let pairs = pairs.iter().map(|pair| format!("{}={}", text(&pair.key), text(&pair.value)));
    pairs.collect::<Vec<_>>().join(" ")
}

async fn contents(client: &Client) -> String {
    contents_at(client, client.timestamp().await.unwrap()).await
}
