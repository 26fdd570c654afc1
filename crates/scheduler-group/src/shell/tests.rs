//! Shell tests, covering which requests wait for an fsync, failed and stalled fsyncs, startup and
//! shutdown.
//!
//! The simulated disk blocks fsyncs explicitly, so the tests do not depend on timing.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    pin::{Pin, pin},
    sync::mpsc,
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use runtime::sim::{SimClock, SimFs};
use scheduler::{ClusterConfig, Instruction, RegionInfo, Store, StoreFilter, StoreStats};
use testkit::eventually_blocking;
use types::{KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId};

use super::*;

const START: Duration = Duration::from_secs(1_000_000);

struct TestEnv {
    fs: SimFs,
    clock: Arc<SimClock>,
}

impl TestEnv {
    fn new() -> TestEnv {
        TestEnv { fs: SimFs::new(), clock: Arc::new(SimClock::new(START)) }
    }

    /// Blocks fsyncs until the returned guard is dropped. If a test fails, the guard is dropped
    /// before the scheduler, so that the scheduler's shutdown does not hang on a blocked fsync.
    fn hold_syncs(&self) -> SyncGuard<'_> {
        self.fs.hold_syncs();
        SyncGuard(&self.fs)
    }

    fn open_with(&self, options: Options) -> Result<SchedulerHandle> {
        SchedulerHandle::open(
            Arc::new(self.fs.clone()),
            self.clock.clone(),
            Path::new("/data/scheduler"),
            options,
        )
    }

    fn open(&self) -> SchedulerHandle {
        self.open_with(options()).unwrap()
    }

    fn bootstrapped(&self) -> SchedulerHandle {
        let handle = self.open();
        block_on(handle.run(|s, _| s.bootstrap(store(1), vec![region(2)], ApiMode::V1))).unwrap();
        handle
    }
}

struct SyncGuard<'a>(&'a SimFs);

impl Drop for SyncGuard<'_> {
    fn drop(&mut self) {
        self.0.release_syncs();
    }
}

fn options() -> Options {
    Options::new(ApiMode::V1, Rng::new(1))
}

fn store(id: u64) -> Store {
    Store { id: StoreId(id), address: format!("host:{id}"), ..Store::default() }
}

fn region(id: u64) -> Region {
    Region {
        id: RegionId(id),
        range: KeyRange::all(),
        epoch: RegionEpoch::FIRST,
        peers: vec![Peer { id: PeerId(id + 1), store_id: StoreId(1), role: PeerRole::Voter }],
    }
}

async fn put_store(handle: &SchedulerHandle, id: u64) -> Result<()> {
    handle.run(|s, _| s.put_store(store(id))).await
}

/// A waker that sends each wakeup to a channel.
struct ChannelWaker(mpsc::SyncSender<()>);

impl Wake for ChannelWaker {
    fn wake(self: Arc<ChannelWaker>) {
        // If the channel is full, a wakeup is already pending.
        let _ = self.0.try_send(());
    }
}

/// Runs a future to completion. Panics if the future is not woken for two minutes.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let (sender, wakeups) = mpsc::sync_channel(1);
    let waker = Waker::from(Arc::new(ChannelWaker(sender)));
    let mut future = pin!(future);

    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return value;
        }
        wakeups.recv_timeout(Duration::from_secs(120)).expect("the request should complete");
    }
}

fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Poll<T> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Polls a future once and returns its output. Panics if it is not ready.
fn expect_ready<T>(future: impl Future<Output = T>) -> T {
    match poll(pin!(future)) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("the request should complete without waiting"),
    }
}

#[test]
fn response_waits_for_fsync_of_its_dependencies() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let sync_guard = env.hold_syncs();
    let mut put = pin!(put_store(&handle, 5));
    assert!(poll(put.as_mut()).is_pending());
    env.fs.wait_for_held_sync();
    let mut read = pin!(handle.run(|s, _| s.get_store(StoreId(5))));
    assert!(poll(read.as_mut()).is_pending(), "a store must not be visible before it is durable");
    let rejected = pin!(handle.run(|s, _| s.get_store(StoreId(6))));
    assert!(poll(rejected).is_pending(), "an error should wait for all earlier records");

    let region = expect_ready(handle.run(|s, _| s.get_region(b"k"))).unwrap().unwrap();
    assert_eq!(region.region.id, RegionId(2), "region queries should not wait for the fsync");
    expect_ready(handle.run(|s, _| Ok(s.is_bootstrapped()))).unwrap();

    drop(sync_guard);
    block_on(put).unwrap();
    assert_eq!(block_on(read).unwrap().store, store(5));
}

#[test]
fn timestamps_and_ids_wait_only_for_their_window() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let first = block_on(handle.tso(1)).unwrap();
    let ids = block_on(handle.run(|s, _| s.alloc_id(1))).unwrap();
    let sync_guard = env.hold_syncs();
    let put = pin!(put_store(&handle, 5));
    assert!(poll(put).is_pending());
    let mut last = first;
    for _ in 0..100 {
        let ts = expect_ready(handle.tso(10)).unwrap();
        assert!(last < ts);
        last = ts;
    }
    assert_eq!(expect_ready(handle.run(|s, _| s.alloc_id(5))).unwrap().first, ids.last + 1);

    env.clock.advance(Duration::from_secs(4));
    let mut beyond_window = pin!(handle.tso(1));
    assert!(
        poll(beyond_window.as_mut()).is_pending(),
        "a timestamp should wait until its window is durable"
    );
    drop(sync_guard);
    assert!(last < block_on(beyond_window).unwrap());
}

#[test]
fn waiting_requests_share_one_fsync() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let sync_guard = env.hold_syncs();
    let mut first = pin!(put_store(&handle, 100));
    assert!(poll(first.as_mut()).is_pending());
    env.fs.wait_for_held_sync();
    let before = env.fs.syncs();
    let mut rest: Vec<_> = (200..300).map(|id| Box::pin(put_store(&handle, id))).collect();
    assert!(rest.iter_mut().all(|put| poll(put.as_mut()).is_pending()));
    drop(sync_guard);
    block_on(first).unwrap();
    for put in rest {
        block_on(put).unwrap();
    }
    assert_eq!(env.fs.syncs() - before, 1);
}

#[test]
fn ticks_extend_tso_window_in_advance() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    block_on(handle.tso(1)).unwrap();
    for _ in 0..200 {
        env.clock.advance(Duration::from_millis(50));
        handle.tick();
        // Once this write is durable, all records from the tick are durable too.
        let config = ClusterConfig { max_peer_count: 1 + env.fs.syncs() as u32 };
        block_on(handle.run(|s, _| s.put_cluster_config(config))).unwrap();
        let sync_guard = env.hold_syncs();
        expect_ready(handle.tso(1)).unwrap();
        drop(sync_guard);
    }
}

#[test]
fn idle_scheduler_writes_nothing() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    block_on(handle.tso(1)).unwrap();
    env.clock.advance(Duration::from_secs(2));
    handle.tick();
    put_and_count(&env, &handle, 1);
    let before = put_and_count(&env, &handle, 2);
    for _ in 0..1000 {
        env.clock.advance(Duration::from_secs(1));
        handle.tick();
    }
    assert_eq!(
        put_and_count(&env, &handle, 3),
        before + 1,
        "only this request should have caused an fsync"
    );
}

/// Performs a write, waits until it and all earlier records are durable, and returns the total
/// fsync count.
fn put_and_count(env: &TestEnv, handle: &SchedulerHandle, max_peer_count: u32) -> u64 {
    block_on(handle.run(|s, _| s.put_cluster_config(ClusterConfig { max_peer_count }))).unwrap();
    env.fs.syncs()
}

#[test]
fn failed_fsync_poisons_scheduler_until_restart() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let mut stopped = pin!(handle.stopped());
    assert!(poll(stopped.as_mut()).is_pending());
    env.fs.fail_sync(0);
    let failed = block_on(put_store(&handle, 5)).unwrap_err();
    assert!(failed.to_string().contains("sync failed for /data/scheduler/LOG-1"), "{failed}");
    assert!(matches!(block_on(stopped), Error::Poisoned { .. }));
    let reads = expect_ready(handle.run(|s, _| s.get_region(b"")));
    assert!(matches!(reads, Err(Error::Poisoned { .. })), "reads should fail too");
    assert!(matches!(expect_ready(handle.tso(1)), Err(Error::Poisoned { .. })));
    assert!(matches!(handle.shutdown(), Err(Error::Poisoned { .. })));
    drop(handle);

    let restarted = env.open();
    let stores = block_on(restarted.run(|s, _| s.all_stores(StoreFilter::All))).unwrap();
    assert_eq!(stores[0].store.id, StoreId(1), "a restart should clear the error");
}

#[test]
fn failed_fsync_fails_all_waiting_requests() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let sync_guard = env.hold_syncs();
    env.fs.fail_sync(0);
    let mut waiting: Vec<_> = (5..15).map(|id| Box::pin(put_store(&handle, id))).collect();
    assert!(waiting.iter_mut().all(|put| poll(put.as_mut()).is_pending()));
    env.fs.wait_for_held_sync();
    drop(sync_guard);
    for put in waiting {
        assert!(matches!(block_on(put), Err(Error::Poisoned { .. })));
    }
}

#[test]
fn shutdown_flushes_pending_records() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let sync_guard = env.hold_syncs();
    let mut put = Box::pin(put_store(&handle, 5));
    assert!(poll(put.as_mut()).is_pending());
    let closing = handle.clone();
    let thread = task::spawn("closing", move || closing.shutdown()).unwrap();
    env.fs.wait_for_held_sync();
    drop(sync_guard);
    thread.join().unwrap().unwrap();
    block_on(put.as_mut()).unwrap();
    assert!(matches!(block_on(handle.stopped()), Error::ShutDown));
    assert!(matches!(expect_ready(handle.tso(1)), Err(Error::ShutDown)));
    handle.shutdown().unwrap();
    drop(put);
    drop(handle);
    assert_eq!(block_on(env.open().run(|s, _| s.get_store(StoreId(5)))).unwrap().store, store(5));
}

#[test]
fn restart_recovers_state_without_reusing_ids_or_timestamps() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let cluster_id = handle.cluster_id();
    let ts = block_on(handle.tso(100)).unwrap();
    let ids = block_on(handle.run(|s, _| s.alloc_id(3))).unwrap();
    drop(handle);

    env.clock.set_wall(START - Duration::from_secs(3600));
    let handle = env.open();
    assert_eq!(handle.cluster_id(), cluster_id);
    assert_eq!(handle.member_id(), 1);
    assert!(ts < block_on(handle.tso(1)).unwrap());
    assert!(ids.last < block_on(handle.run(|s, _| s.alloc_id(1))).unwrap().first);
    let found = expect_ready(handle.run(|s, _| s.get_region(b"k"))).unwrap().unwrap();
    assert_eq!(
        (found.region.clone(), found.leader.map(|leader| leader.store_id)),
        (region(2), Some(StoreId(1)))
    );
}

#[test]
fn cluster_ids_are_unique_and_contain_creation_time() {
    let ids: Vec<u64> = (0..100)
        .map(|seed| {
            TestEnv::new()
                .open_with(Options::new(ApiMode::V1, Rng::new(seed)))
                .unwrap()
                .cluster_id()
                .0
        })
        .collect();
    assert!(ids.iter().all(|id| id >> 32 == START.as_secs()));
    assert_eq!(ids.iter().collect::<std::collections::BTreeSet<_>>().len(), 100);
}

#[test]
fn shutdown_unlocks_directory_while_handles_exist() {
    let env = TestEnv::new();
    let stopped = env.open();
    stopped.shutdown().unwrap();
    assert_eq!(env.open().cluster_id(), stopped.cluster_id());
}

#[test]
fn open_rejects_locked_directory_and_api_mode_mismatch() {
    let env = TestEnv::new();
    let handle = env.open();
    let locked = env.open_with(options()).unwrap_err();
    assert!(matches!(locked, Error::Storage(disk::Error::Locked { .. })), "{locked}");
    drop(handle);
    let mismatch = env.open_with(Options::new(ApiMode::V2, Rng::new(1))).unwrap_err();
    assert!(
        mismatch.to_string().contains("was created with storage.api = \"v1\", not \"v2\""),
        "{mismatch}"
    );
    env.open();
}

#[test]
fn chosen_api_mode_is_persisted_despite_interruption() {
    let env = TestEnv::new();
    let adopting = || Options { adopts_api_mode: true, ..options() };
    let handle = env.open_with(adopting()).unwrap();
    let format = Path::new("/data/scheduler/FORMAT");
    let before = env.fs.read(format).unwrap().unwrap();
    for requested in [ApiMode::V2, ApiMode::V1, ApiMode::V1Ttl] {
        assert_eq!(
            handle.run_blocking(|s, _| Ok(s.choose_api_mode(requested))).unwrap(),
            ApiMode::V2
        );
    }
    drop(handle);
    let after = env.fs.read(format).unwrap().unwrap();
    assert_ne!(before, after);

    for options in [adopting(), Options::new(ApiMode::V2, Rng::new(1))] {
        env.fs.replace(format, &before).unwrap();
        assert_eq!(env.open_with(options).unwrap().api_mode(), ApiMode::V2);
        assert_eq!(env.fs.read(format).unwrap().unwrap(), after);
    }
    let mismatch = env.open_with(options()).unwrap_err();
    assert!(mismatch.to_string().contains("set storage.api = \"v2\""), "{mismatch}");
}

#[test]
fn missing_format_file_does_not_reinitialize_cluster() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let cluster_id = handle.cluster_id();
    let ts = block_on(handle.tso(1)).unwrap();
    drop(handle);
    let format = Path::new("/data/scheduler/FORMAT");
    env.fs.remove(format).unwrap();

    let other = env.open_with(Options::new(ApiMode::V2, Rng::new(9))).unwrap_err();
    assert!(matches!(other, Error::ApiModeMismatch { .. }), "{other}");
    assert!(env.fs.read(format).unwrap().is_none(), "a failed open should not recreate FORMAT");

    let handle = env.open_with(Options::new(ApiMode::V1, Rng::new(9))).unwrap();
    assert_eq!(handle.cluster_id(), cluster_id);
    assert!(ts < block_on(handle.tso(1)).unwrap());
    assert!(env.fs.read(format).unwrap().is_some());
}

#[test]
fn interrupted_first_start_can_be_retried() {
    let mut rng = Rng::new(2);
    for operations in 0.. {
        let env = TestEnv::new();
        env.fs.cut_power_after(operations);
        let succeeded = env.open_with(options()).is_ok();
        for _ in 0..10 {
            let after = TestEnv { fs: env.fs.crash(&mut rng), ..TestEnv::new() };
            let handle = after.bootstrapped();
            block_on(handle.tso(1)).unwrap();
            drop(handle);
            after.open();
        }
        if succeeded {
            break;
        }
    }
}

#[test]
fn log_is_compacted_while_serving_requests() {
    let env = TestEnv::new();
    env.fs.set_capacity(Some(1 << 30));
    let options = Options { log_bytes: 2000, ..options() };
    let handle = env.open_with(options.clone()).unwrap();
    handle.run_blocking(|s, _| s.bootstrap(store(1), vec![], ApiMode::V1)).unwrap();

    for id in 2..300 {
        handle.run_blocking(|s, _| s.put_store(store(id))).unwrap();
    }
    handle.shutdown().unwrap();
    drop(handle);

    let names: Vec<String> = env
        .fs
        .list(Path::new("/data/scheduler"))
        .unwrap()
        .iter()
        .map(|path| path.file_name().unwrap().to_string_lossy().into_owned())
        .collect();
    assert!(
        matches!(&names[..], [f, l, log, r, s] if f == "FORMAT" && l == "LOCK" && log != "LOG-1" && r == "RESERVE" && s == "SNAPSHOT")
    );

    let handle = env.open_with(options).unwrap();
    let stores = handle.run_blocking(|s, _| s.all_stores(StoreFilter::All)).unwrap();
    assert_eq!(stores.len(), 299);
}

#[test]
fn slow_disk_rejects_requests_when_backlog_is_full() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let sync_guard = env.hold_syncs();
    let first = pin!(put_store(&handle, 5));
    assert!(poll(first).is_pending());
    env.fs.wait_for_held_sync();

    let report = |version| {
        let key = vec![b'k'; 1 << 20];
        let epoch = RegionEpoch { conf_ver: 1, version };
        let region = Region { range: KeyRange::new(key, Vec::new()), epoch, ..region(2) };
        RegionInfo { region, ..RegionInfo::default() }
    };
    for version in 2..18 {
        assert!(poll(pin!(handle.run(|s, _| s.region_heartbeat(report(version))))).is_pending());
    }

    let rejected = expect_ready(handle.run(|s, _| s.region_heartbeat(report(18)))).unwrap_err();
    assert!(matches!(rejected, Error::Busy { .. }), "{rejected}");
    assert_eq!(rejected.class(), types::ErrorClass::BackOff);

    drop(sync_guard);
    // Requests are accepted again once the disk has caught up.
    eventually_blocking(
        "the disk catches up",
        || block_on(put_store(&handle, 6)),
        |result| !matches!(result, Err(Error::Busy { .. })),
    )
    .unwrap();
}

#[test]
fn operator_steps_wait_for_durable_peer_ids() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    block_on(put_store(&handle, 5)).unwrap();
    let heartbeats = |s: &mut Scheduler, now| {
        for store_id in [StoreId(1), StoreId(5)] {
            let _ = s.store_heartbeat(now, StoreStats { store_id, ..StoreStats::default() })?;
        }
        let leader = region(2).peers.first().copied();
        let report = RegionInfo { region: region(2), leader, ..RegionInfo::default() };
        s.region_heartbeat(report)
    };
    assert_eq!(block_on(handle.run(heartbeats)).unwrap(), None);

    let sync_guard = env.hold_syncs();
    handle.tick();
    let mut steps = pin!(handle.take_dispatched_steps());
    assert!(poll(steps.as_mut()).is_pending(), "a step should wait until its peer id is durable");
    drop(sync_guard);
    let steps = block_on(steps).unwrap();
    assert_eq!(steps.len(), 1);
    assert!(matches!(steps[0].instruction, Instruction::ChangePeer(_)));
    assert_eq!(expect_ready(handle.take_dispatched_steps()).unwrap(), []);
}

#[test]
fn panic_stops_all_writes_and_requests() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let syncs = env.fs.syncs();
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        handle.run_blocking::<()>(|s, _| {
            let _ = s.put_store(store(5));
            panic!("injected panic")
        })
    }));
    assert!(panicked.is_err());
    assert!(matches!(expect_ready(handle.tso(1)), Err(Error::Panicked)));
    assert!(matches!(expect_ready(handle.stopped()), Error::Panicked));
    assert!(matches!(handle.shutdown(), Err(Error::Panicked)));
    assert_eq!(env.fs.syncs(), syncs);
}

#[test]
fn hung_fsync_is_reported_as_a_disk_delay() {
    let env = TestEnv::new();
    let handle = env.bootstrapped();
    let _sync_guard = env.hold_syncs();
    assert!(poll(pin!(put_store(&handle, 5))).is_pending());
    env.fs.wait_for_held_sync();
    assert_eq!(handle.disk_delay(), None);

    let delay = Duration::from_secs(50);
    env.clock.advance(delay);
    assert_eq!(handle.disk_delay(), Some(delay));
}
