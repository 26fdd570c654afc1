//! Tests that a standby rejects other writers.

use client::{Client, Options, shell::http};
use proto::{
    import_sstpb::import_sst_client::ImportSstClient, tikvpb::tikv_client::TikvClient,
    tinykvpb::tiny_kv_client::TinyKvClient,
};
use testkit::{patient, wire};
use tinykv::{ApiMode, Cluster, Db};
use tonic::Request;
use types::standby::{Phase, Standby};

use super::{TIMEOUT, set_state};
use crate::embedded::Patient;

async fn fence(client: &Client, token: u64) {
    let change = |state: &mut Standby| {
        state.phase = Phase::Preparing;
        state.token = token;
    };
    set_state(client, change).await;
}

/// Sends every kind of write to the store at `address`, and asserts that the fence rejects it.
async fn assert_store_is_fenced(address: &str) {
    let channel = wire::dial_lazy(address);
    macro_rules! assert_fenced {
        ($client:ident: $($method:ident)*) => {$(
            let mut client = $client::new(channel.clone());
            let response = client.$method(empty_request()).await;
            assert!(format!("{response:?}").contains("read-only standby"), "{response:?}");
        )*};
    }

    assert_fenced!(TikvClient: raw_put raw_batch_put raw_delete raw_batch_delete raw_delete_range);
    assert_fenced!(TikvClient: raw_compare_and_swap kv_delete_range unsafe_destroy_range);
    assert_fenced!(TikvClient: kv_prewrite kv_commit kv_flush kv_pessimistic_lock);
    assert_fenced!(TikvClient: kv_prepare_flashback_to_version kv_flashback_to_version);
    assert_fenced!(TinyKvClient: raw_put raw_delete kv_prewrite kv_commit);
    assert_fenced!(ImportSstClient: ingest);
}

fn empty_request<T: Default>() -> Request<T> {
    Request::new(T::default())
}

#[tokio::test]
async fn only_the_current_follower_can_write() {
    let builder = Cluster::builder().configure(|config| config.http.data_api = true);
    let cluster = builder.api(ApiMode::V2).schedulers(3).start().await.unwrap();
    let options = Options { batch: Some(8), ..patient::options() };
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    let put = async |token| {
        client
            .with_standby_token(token)
            .raw()
            .put("k", "v")
            .await
            .map_err(|error| error.to_string())
    };

    fence(&client, 1).await;
    assert!(put(0).await.unwrap_err().contains("read-only standby"));
    assert_eq!(put(1).await, Ok(()));
    let mut txn = client.txn().begin().await.unwrap();
    txn.put("k", "v").await.unwrap();
    let error = txn.commit().await.unwrap_err();
    assert!(error.to_string().contains("read-only standby"));
    assert_eq!(error.code(), types::Code::ReadOnlyStandby);
    let response =
        http::delete(&cluster.endpoints()[0], "/api/v1/kv/k?mode=raw", TIMEOUT).await.unwrap();
    assert!(response.status == 400 && response.body.contains("--promote"), "{response:?}");

    let leader = cluster.patient_faults().scheduler_leader().await.unwrap();
    let other = cluster.scheduler_nodes().into_iter().find(|node| *node != leader).unwrap();
    cluster.patient_faults().transfer_scheduler_leader(other).await.unwrap();
    fence(&client, 2).await;
    assert!(put(1).await.unwrap_err().contains("has taken over"));

    backup::standby::force_promote(&client, &drop).await.unwrap();
    assert!(put(2).await.unwrap_err().contains("has taken over"));
    assert_eq!(put(0).await, Ok(()));
}

#[tokio::test]
async fn restarted_new_and_embedded_stores_reject_all_writes() {
    let dir = tempfile::tempdir().unwrap();
    let start = |stores| Cluster::builder().data_dir(dir.path()).stores(stores).start();
    let cluster = start(1).await.unwrap();
    fence(&cluster.patient_client().await, 1).await;
    cluster.shutdown().await.unwrap();

    let path = dir.path().to_owned();
    let embedded = tokio::task::spawn_blocking(|| Db::open(path).map(drop)).await.unwrap();
    assert!(embedded.unwrap_err().to_string().contains("read-only standby"));

    let cluster = start(2).await.unwrap();
    for address in cluster.stores() {
        Box::pin(assert_store_is_fenced(&address)).await;
    }
}
