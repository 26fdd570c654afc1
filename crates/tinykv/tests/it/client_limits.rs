//! Tests the limits on the client's calls: their time, their memory, their streams and their kind
//! of key.

use std::time::Duration;

use client::ScanOptions;
use tinykv::{Cluster, Code, Key, KeyRange};

use crate::embedded::Patient;

#[tokio::test]
async fn calls_to_the_scheduler_last_until_their_own_deadline() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = cluster.patient_client().await;
    let txns = client.txn();
    let faults = cluster.patient_faults();
    faults.crash(cluster.scheduler_nodes()[0]).await.unwrap();

    // The scheduler returns only after the hasty call has failed, so the others must outlast it.
    let restart = async {
        let hasty = txns.clone().with_timeout(Duration::from_millis(300));
        assert!(hasty.begin().await.unwrap_err().is_retryable());
        faults.recover().await.unwrap();
    };
    let (txn, state, ()) = tokio::join!(txns.begin(), client.cluster_state(), restart);
    assert_eq!((txn.err(), state.err()), (None, None));
}

#[tokio::test]
async fn scan_holds_few_large_values_after_many_small_ones() {
    // The quota also covers the sum of the responses from several regions.
    for splits in [&[][..], &["b08", "b16"]] {
        let cluster = Cluster::builder().start().await.unwrap();
        let raw = cluster.patient_client().await.raw();
        let key = |prefix: &str, n: usize| format!("{prefix}{n:02}");
        for n in 0..24 {
            raw.put(key("a", n), "small").await.unwrap();
            raw.put(key("b", n), vec![0; 1 << 20]).await.unwrap();
        }
        for split in splits {
            cluster.patient_faults().split(Key::raw(*split)).await.unwrap();
        }

        // A raw scan sees this deletion unless it has already read the last value.
        let mut scanner = raw.scanner(ScanOptions::new(KeyRange::all()));
        let mut count = 0;
        while let Some(page) = scanner.next_page().await.unwrap() {
            count += page.len();
            if count > 24 {
                raw.delete(key("b", 23)).await.unwrap();
            }
        }
        assert_eq!(count, 47);
    }
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn leaked_streams_are_rejected_and_starve_no_other_client() {
    use futures_util::stream::pending;
    use proto::{pdpb::pd_client::PdClient, tikvpb::tikv_client::TikvClient};
    use tonic::transport::Endpoint;

    use crate::{
        addresses,
        processes::{EPHEMERAL_PORTS, TINYKV},
    };

    /// One stream per 256 KiB of the memory limit.
    const SHARE: usize = 256;

    // The budget belongs to a process.
    let root = tempfile::tempdir().unwrap();
    let dev = format!("dev --memory --config memory.limit=64MiB {}", EPHEMERAL_PORTS.join(" "));
    let (_node, ready) = addresses::start(TINYKV, root.path(), "node", &dev);
    let [scheduler, store] =
        [&ready["scheduler"], &ready["stores"][0]].map(|address| address.as_str().unwrap());
    let dial = async |address| {
        Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap()
    };

    let mut pd = PdClient::new(dial(scheduler).await);
    let mut timestamps = Vec::new();
    for _ in 0..SHARE {
        timestamps.push(pd.tso(pending()).await.unwrap());
    }
    assert_eq!(pd.tso(pending()).await.unwrap_err().code(), tonic::Code::ResourceExhausted);

    // These connections want more than the whole budget, so the node closes some of them.
    let mut batches = Vec::new();
    for _ in 0..10 {
        let mut tikv = TikvClient::new(dial(store).await);
        for _ in 0..SHARE {
            batches.extend(tikv.batch_commands(pending()).await);
        }
    }
    let ends = batches.iter_mut().map(|batch| Box::pin(batch.get_mut().message()));
    let first_end = testkit::WithDeadline::with_deadline(futures_util::future::select_all(ends));
    assert!(first_end.await.0.is_err());

    addresses::run(root.path(), &format!("put --txn key value -e {scheduler}"));
}

#[tokio::test]
async fn raw_reads_of_a_transactional_cluster_fail() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = cluster.patient_client().await;
    client.txn().transaction(async |txn| txn.put("a", "1").await).await.unwrap();

    let raw = client.raw();
    for error in [
        raw.get("a").await.unwrap_err(),
        raw.batch_get(["a"]).await.unwrap_err(),
        raw.scan(KeyRange::all(), 1).await.unwrap_err(),
        raw.checksum(KeyRange::all()).await.unwrap_err(),
    ] {
        assert_eq!(error.code(), Code::KeyModeConflict, "{error}");
    }
}
