//! Tests a standby of a cluster that TiDB uses.

use tinykv::ApiMode;

use super::{contents, ingest::ingest, put};
use crate::standby::Sites;

#[tokio::test]
async fn standby_promoted_during_add_index_has_the_ingested_keys() {
    let sites = Sites::start(ApiMode::V1).await;
    put(&sites.source, &[("row1", "a"), ("row2", "b")]).await;
    let job_ts = sites.source.timestamp().await.unwrap();
    sites.back_up().await;

    // Both ingests commit below a checkpoint that the standby has already reached.
    let add_index = async {
        for (key, row) in [("index-a", "row1"), ("index-b", "row2")] {
            sites.wait_for_replay().await;
            ingest(&sites.primary, job_ts, key, row).await;
            sites.back_up().await;
        }
        sites.promote().await.unwrap();
    };
    tokio::join!(sites.follow(), add_index).0.unwrap();

    assert_eq!(contents(&sites.target).await, "index-a=row1 index-b=row2 row1=a row2=b");
}
