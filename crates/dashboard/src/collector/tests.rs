//! Tests the [`Source`] on a real scheduler with synthetic regions and mock stores.

use std::{net::TcpListener, path::Path};

use crate::model::Source as _;
use rpc::net::{acceptor::Access, listen::Phase};
use runtime::{Rng, sim::SimFs};
use scheduler::{LogPosition, RegionInfo, Response, Scheduler, Store};
use scheduler_group::SchedulerHandle;
use scheduler_server::web::Member;
use testkit::eventually;
use types::{
    ApiMode, Bytes, KeyMode, KeyRange, Peer, PeerId, Region, RegionEpoch, RegionId, StoreId,
};

use super::*;

/// A scheduler with one store. The store accepts connections but never responds, like a paused
/// process. The scheduler's own HTTP API behaves in the same way.
struct Fixture {
    source: ClusterSource,
    process: Process,
    tasks: JoinSet<()>,
    _paused: TcpListener,
}

impl Fixture {
    async fn new(api_mode: ApiMode) -> Fixture {
        let paused = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = paused.local_addr().unwrap().to_string();
        let process = Process::new(Access::default());
        let mut config = Config::default();
        config.scheduler.addr.clone_from(&address);

        let options = scheduler_group::Options::new(api_mode, Rng::new(1));
        let fs = Arc::new(SimFs::new());
        let clock = Arc::clone(&process.clock);
        let handle = SchedulerHandle::open(fs, clock, Path::new("/s"), options).unwrap();
        let store = Store { id: StoreId(1), address: address.clone(), ..Store::default() };
        handle.run(|scheduler, _| scheduler.bootstrap(store, Vec::new(), api_mode)).await.unwrap();

        let member =
            Member { name: "s".into(), id: 1, client_address: address, ..Member::default() };
        let pd = PdService::new(handle.clone(), handle.cluster_id(), member, 3, &process);
        let mut tasks = JoinSet::new();
        let source = collect(&Arc::new(config), &pd, &process, &mut tasks);
        Fixture { source, process, tasks, _paused: paused }
    }

    async fn change(&self, change: impl FnOnce(&mut Scheduler)) {
        let changed = self.source.pd.scheduler().run(|scheduler, _| {
            change(scheduler);
            Ok(Response { value: (), after: LogPosition::default() })
        });
        changed.await.unwrap();
    }
}

#[tokio::test]
async fn hundred_thousand_regions_on_a_paused_store() {
    const REGIONS: u64 = 100_000;
    const HOT: u64 = 54_321;
    let fixture = Fixture::new(ApiMode::V1Ttl).await;
    let key = |nth: u64| match nth % REGIONS {
        0 => Bytes::new(),
        _ => format!("user/{nth:06}").into(),
    };
    let report = |id: u64| {
        let peer = Peer { id: PeerId(id), store_id: StoreId(1), ..Peer::default() };
        let range = KeyRange::new(key(id - 1), key(id));
        RegionInfo {
            region: Region {
                id: RegionId(id),
                range,
                epoch: RegionEpoch::FIRST,
                peers: vec![peer],
            },
            leader: Some(peer),
            bytes_written: if id == HOT {
                1_000_000
            } else {
                100 * u64::from(id.is_multiple_of(20))
            },
            interval: Duration::from_secs(10),
            ..RegionInfo::default()
        }
    };
    let report_all = |scheduler: &mut Scheduler| {
        for id in 1..=REGIONS {
            drop(scheduler.region_heartbeat(report(id)).unwrap());
        }
    };
    fixture.change(report_all).await;
    let source = &fixture.source;

    let read_regions = async || source.regions().await.map(drop);
    eventually("the regions are collected", read_regions, Result::is_ok).await.unwrap();
    let regions = source.regions().await.unwrap().value;
    assert!(regions.regions.iter().map(|region| region.id).eq(1..=REGIONS));
    assert_eq!(regions.regions[HOT as usize - 1].written_bytes, 100_000);
    let summary = source.summary().await;
    assert!(source.view.get().await.unwrap().value.regions.regions.is_empty(), "only counted");
    assert_eq!(summary.totals.unwrap().unavailable, REGIONS as usize);
    assert!(summary.problems[0].message.starts_with("store 1: unreachable"), "{summary:?}");
    assert!(summary.problems.iter().all(|problem| problem.remedy.is_some()), "{summary:?}");

    let heatmap = eventually(
        "the heatmap has a column",
        async || source.heatmap(Metric::WrittenBytes).await.map(|heatmap| heatmap.value),
        |heatmap| heatmap.as_ref().is_ok_and(|heatmap| !heatmap.columns.is_empty()),
    );
    let heatmap = heatmap.await.unwrap();
    let hottest = heatmap.columns[0].iter().enumerate().max_by_key(|(_, rate)| **rate);
    let (row, rate) = hottest.unwrap();
    assert_eq!((*rate, heatmap.regions[row]), (100_000, HOT));
    assert_eq!(heatmap.starts[row..row + 2], ["user/054320", "user/054321"]);
    assert!(heatmap.starts.len() <= 256 && heatmap.starts[0].is_empty());
}

#[tokio::test]
async fn region_that_a_split_left_empty_is_not_in_the_heatmap() {
    let peer = Peer { id: PeerId(1), store_id: StoreId(1), ..Peer::default() };
    let report = |version, end: &'static str, approximate_size| RegionInfo {
        region: Region {
            id: RegionId(1),
            range: KeyRange::new("", end),
            epoch: RegionEpoch { version, ..RegionEpoch::FIRST },
            peers: vec![peer],
        },
        leader: Some(peer),
        approximate_size,
        bytes_written: 1_000_000,
        interval: Duration::from_secs(10),
        ..RegionInfo::default()
    };

    let split_and_fill = |scheduler: &mut Scheduler| {
        for (info, active) in
            [(report(1, "", 99), 1), (report(2, "a", 1), 0), (report(2, "a", 9), 1)]
        {
            drop(scheduler.region_heartbeat(info).unwrap());
            assert_eq!(scheduler.active_regions(RegionId(0), 9).len(), active);
        }

        // The parent has counted the child's writes, until the child reports its own.
        for (bytes_written, end) in [(0, ""), (1000, "a")] {
            let mut child = RegionInfo { bytes_written, ..report(2, "", 9) };
            child.region.id = RegionId(2);
            child.region.range.start = "a".into();
            drop(scheduler.region_heartbeat(child).unwrap());
            assert_eq!(scheduler.active_regions(RegionId(0), 1)[0].1, KeyRange::new("", end));
        }
    };
    Fixture::new(ApiMode::V1Ttl).await.change(split_and_fill).await;
}

#[tokio::test]
async fn unreadable_faults_are_a_problem() {
    let fixture = Fixture::new(ApiMode::V1).await;
    let is_reported = |summary: &model::Summary| {
        summary.problems.iter().any(|problem| problem.message.contains("the faults of the nodes"))
    };
    eventually(
        "the summary names the unread faults",
        async || fixture.source.summary().await,
        is_reported,
    )
    .await;
}

#[tokio::test]
async fn shutdown_does_not_wait_for_a_paused_store() {
    let mut fixture = Fixture::new(ApiMode::V1).await;
    let drain = async {
        tokio::task::yield_now().await;
        fixture.process.phase.send_replace(Phase::Draining);
        fixture.tasks.join_next().await.unwrap().unwrap();
    };
    let (summary, ()) = tokio::join!(fixture.source.summary(), drain);
    assert!(summary.problems[0].message.contains("has not collected"), "{summary:?}");
    assert_eq!(summary.age_ms, None);
}

#[tokio::test]
async fn typed_keys_are_encoded_for_each_possible_key_mode() {
    let v1 = Fixture::new(ApiMode::V1).await;
    let encoded = types::key::encode(b"a\0");
    assert_eq!(v1.source.encode_key(r"a\x00", "").await.unwrap(), ["a\0".into(), encoded.clone()]);
    v1.change(|scheduler| assert!(scheduler.pin_key_mode(KeyMode::Txn).is_ok())).await;
    assert_eq!(v1.source.encode_key("0x6100", "").await.unwrap(), [encoded]);
    assert!(v1.source.encode_key("0xg", "").await.is_err());
    assert!(v1.source.encode_key("a", "DEFAULT").await.is_err());

    let v2 = Fixture::new(ApiMode::V2).await;
    let expected = [b"r\0\0\0a", b"x\0\0\0a"].map(|key| types::key::encode(key));
    for keyspace in ["", "DEFAULT", "0"] {
        assert_eq!(v2.source.encode_key("a", keyspace).await.unwrap(), expected);
    }
    assert_eq!(v2.source.encode_key("[DEFAULT txn] a", "").await.unwrap(), expected[1..]);
    assert!(v2.source.encode_key("a", "99999999").await.is_err());
}

#[tokio::test]
async fn settings_show_changes_at_run_time() {
    let fixture = Fixture::new(ApiMode::V1).await;
    let changed = async || {
        let settings = fixture.source.settings().await.into_iter();
        let changed = settings.filter(|setting| setting.origin.contains("HTTP API"));
        changed.map(|setting| format!("{}={}", setting.name, setting.value)).collect::<Vec<_>>()
    };
    assert_eq!(changed().await, [""; 0]);
    let change = |scheduler: &mut Scheduler| {
        let _ = scheduler.put_settings([("leader-schedule-limit".into(), "9".into())].into());
        let _ = scheduler.put_cluster_config(scheduler::ClusterConfig { max_peer_count: 5 });
    };
    fixture.change(change).await;
    assert_eq!(changed().await, ["schedule.leader-schedule-limit=9", "replication.max-replicas=5"]);
}
