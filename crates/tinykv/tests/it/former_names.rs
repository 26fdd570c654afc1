//! Checks that released programs still compile with the former names of renamed API items.
#![expect(deprecated, reason = "these tests use the former names on purpose")]

use std::time::Duration;

use testkit::patient;
use tinykv::Cluster;

#[test]
fn former_type_names_denote_the_renamed_types() {
    // A type alias would not allow this import.
    use client::Answer::Done;

    let response: client::Response = Done;
    assert!(matches!(response, Done));
    assert_eq!(
        std::any::TypeId::of::<client::LastingPair>(),
        std::any::TypeId::of::<client::ExpiringPair>()
    );
}

#[tokio::test]
async fn former_method_names_call_the_renamed_methods() {
    let cluster = Cluster::builder().in_memory().start().await.unwrap();
    let client = patient::connect(cluster.endpoints()).await;
    let stores = client.stores().await.unwrap();
    assert!(client.unreached(&stores).await.is_empty());
    assert_eq!(client.store_programs().await.unwrap().len(), stores.len());

    let timestamp = client.timestamp().await.unwrap();
    let ttl = Duration::from_secs(60);
    assert!(client.txn().hold_versions("test", timestamp, ttl).await.unwrap());
    client.txn().release_versions("test").await.unwrap();
}
