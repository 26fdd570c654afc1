//! Tests heartbeats, operator steps and splits against a real scheduler, both in-process and over
//! loopback.

use std::{net::SocketAddr, sync::Arc};

use config::{Config, EngineKind, StopCause};
use raftstore::store::RequestKind;
use rpc::{
    net::{acceptor::Access, listen::Phase},
    process::Process,
};
use scheduler::{
    Change, ClusterConfig, DispatchedStep, Instruction, JoinRequest, PeerChange, PeerChangeKind,
    ProbeResult, Responder,
};
use scheduler_server::SchedulerNode;
use testkit::eventually;
use tokio::{sync::mpsc, task::JoinSet};
use types::{Bytes, KeyRange, Peer, PeerRole, RegionEpoch, TimeStamp, sync::Mutex};

use super::{
    heartbeats::{Heartbeats, Reporting},
    operators::OperatorRunner,
    *,
};

/// A running scheduler and the handles needed to stop it.
struct TestScheduler {
    node: SchedulerNode,
    process: Process,
    tasks: JoinSet<()>,
}

impl TestScheduler {
    async fn start(config: Config) -> TestScheduler {
        let process = Process::new(Access::default());
        let mut tasks = JoinSet::new();
        let node = SchedulerNode::start(
            &Arc::new(config),
            0,
            &process,
            |_, _, _, _| Default::default(),
            &mut tasks,
        )
        .await
        .unwrap();
        TestScheduler { node, process, tasks }
    }

    fn addr(&self) -> SocketAddr {
        self.node.addr().expect("scheduler should be listening")
    }

    fn local(&self) -> SchedulerClient {
        SchedulerClient::Local(self.node.local())
    }

    fn remote(&self) -> SchedulerClient {
        SchedulerClient::remote(&[self.addr().to_string()], &Security::default()).unwrap()
    }

    /// Registers a store, as if it had responded to the scheduler's probe.
    async fn join(&self, store: StoreMeta, first_regions: Vec<Region>) -> Result<(), Code> {
        let request = JoinRequest {
            store: scheduler::Store { id: store.id, address: store.address, ..Default::default() },
            first_regions,
            supported_level: FeatureLevel::NEWEST,
            registration: None,
            probe: ProbeResult { responder: Responder::SameProcess, is_duplicate: false },
        };
        let scheduler = self.node.local().scheduler.clone();
        let joined =
            scheduler.run(|scheduler, _| scheduler.join(request, ClusterConfig::default()));
        joined.await.map(drop).map_err(|error| error.code())
    }

    async fn stop(mut self) {
        self.process.phase.send_replace(Phase::Draining);
        self.process.phase.send_replace(Phase::Stopped);
        while self.tasks.join_next().await.is_some() {}
        tokio::task::spawn_blocking(move || self.node.stop()).await.unwrap();
    }
}

/// Returns the configuration of an in-memory scheduler, which can restart on its address.
fn config() -> Config {
    let mut config = Config::default();
    config.scheduler.addr = testkit::address::unused_address().unwrap().to_string();
    config.storage.engine = EngineKind::Memory;
    config
}

fn store(id: u64) -> StoreMeta {
    StoreMeta {
        id: StoreId(id),
        address: format!("127.0.0.1:{}", 20_000 + id),
        ..StoreMeta::default()
    }
}

fn region() -> Region {
    let peers = vec![Peer { id: PeerId(11), store_id: StoreId(1), role: PeerRole::Voter }];
    Region { id: RegionId(10), range: KeyRange::all(), epoch: RegionEpoch::FIRST, peers }
}

fn report() -> raftstore::RegionReport {
    let region = region();
    let leader = region.peers[0];
    raftstore::RegionReport { region, leader, term: 6, ..raftstore::RegionReport::default() }
}

/// Bootstraps a cluster of three stores, with one under-replicated region on the first store.
async fn bootstrap(running: &TestScheduler) {
    running.join(store(1), vec![region()]).await.unwrap();
    for id in [2, 3] {
        running.join(store(id), Vec::new()).await.unwrap();
    }
    send_other_store_heartbeats(&running.local()).await;
}

async fn send_other_store_heartbeats(client: &SchedulerClient) {
    for id in [2, 3] {
        client.report_seen(StoreId(id), &Seen::default()).await.unwrap();
        client.report_store(&store_report(id)).await.unwrap();
    }
}

fn store_report(id: u64) -> StoreReport {
    let capacity = 1 << 40;
    let available = 1 << 40;
    StoreReport { store_id: StoreId(id), capacity, available, ..StoreReport::default() }
}

/// A store's heartbeat task, with channels that record its callbacks.
struct Reporter {
    heartbeats: Heartbeats,
    steps: mpsc::UnboundedReceiver<DispatchedStep>,
    resends: mpsc::UnboundedReceiver<()>,
    process: Process,
    _tasks: JoinSet<()>,
}

impl Reporter {
    fn start(client: SchedulerClient, id: u64) -> Reporter {
        let (on_step, steps) = mpsc::unbounded_channel();
        let (on_resend, resends) = mpsc::unbounded_channel();
        let reporting = Reporting {
            reregister: Arc::default(),
            store: store(id),
            seen: Box::new(|| Ok(Seen::default())),
            tick: Duration::from_millis(100),
            store_interval: Duration::from_millis(20),
            store_report: Box::new(move || store_report(id)),
            resolved_ts: Box::new(|| TimeStamp(7)),
            resolve_interval: Duration::from_millis(20),
            resend: Box::new(move || on_resend.send(()).unwrap()),
            set_eviction: Box::new(drop),
            on_step: Box::new(move |step| drop(on_step.send(step))),
        };

        let process = Process::new(Access::default());
        let mut tasks = JoinSet::new();
        let heartbeats = Heartbeats::start(client, reporting, &process, &mut tasks);
        Reporter { heartbeats, steps, resends, process, _tasks: tasks }
    }

    /// Waits for the next operator step and checks that it adds a learner to the region.
    async fn expect_learner(&mut self) {
        let step = receive(&mut self.steps, "an operator step arrives").await;
        let Instruction::ChangePeer(PeerChange { kind: PeerChangeKind::Learner, peer }) =
            step.instruction
        else {
            panic!("expected a step that adds a learner, got {step:?}");
        };
        assert!([2, 3].contains(&peer.store_id.0), "{peer:?}");
        let expected = (region().id, region().epoch, region().peers[0]);
        assert_eq!((step.region, step.epoch, step.leader), expected);
    }

    async fn stopped(&self) -> StopCause {
        let cause = async || self.process.stopped.borrow().clone();
        eventually("the process stops", cause, Option::is_some).await.unwrap()
    }
}

/// Waits for the next value in `channel`, and fails the test if none arrives.
async fn receive<T: std::fmt::Debug>(channel: &mut mpsc::UnboundedReceiver<T>, what: &str) -> T {
    eventually(what, async || channel.recv().await, Option::is_some).await.unwrap()
}

#[tokio::test]
async fn under_replicated_region_receives_add_learner_step() {
    let running = TestScheduler::start(config()).await;
    bootstrap(&running).await;
    for client in [running.local(), running.remote()] {
        let mut reporter = Reporter::start(client, 1);
        reporter.heartbeats.send(report());
        reporter.expect_learner().await;
        // The scheduler resends the step even without a new heartbeat.
        reporter.expect_learner().await;
        assert!(reporter.resends.is_empty(), "no resend expected without a reconnect");
    }
    running.stop().await;
}

#[tokio::test]
async fn resends_reports_after_scheduler_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config();
    config.storage.engine = EngineKind::Lsm;
    config.node.data_dir = dir.path().to_owned();
    let running = TestScheduler::start(config.clone()).await;
    config.scheduler.addr = running.addr().to_string();
    let client = running.remote();
    bootstrap(&running).await;
    let mut reporter = Reporter::start(client.clone(), 1);
    reporter.heartbeats.send(report());
    reporter.expect_learner().await;

    running.stop().await;
    let running = TestScheduler::start(config).await;
    receive(&mut reporter.resends, "the store resends its reports").await;
    while reporter.steps.try_recv().is_ok() {}
    send_other_store_heartbeats(&running.local()).await;
    reporter.heartbeats.send(report());
    reporter.expect_learner().await;
    running.stop().await;
}

#[tokio::test]
async fn removed_store_stops_its_process() {
    let running = TestScheduler::start(config()).await;
    bootstrap(&running).await;
    let leader = Reporter::start(running.remote(), 1);
    leader.heartbeats.send(report());
    let removed = Reporter::start(running.remote(), 3);
    let scheduler = running.node.local().scheduler.clone();
    scheduler.run(|scheduler, _| scheduler.remove_store(StoreId(3))).await.unwrap();
    let cause = removed.stopped().await;
    assert_eq!(cause.code, Code::StoreRemoved, "{cause:?}");
    assert!(leader.process.stopped.borrow().is_none());

    let client = running.remote();
    let code = |error: SchedulerError| error.code;
    assert_eq!(running.join(store(3), Vec::new()).await, Err(Code::StoreRemoved));
    assert_eq!(client.store_address(StoreId(3)).await.map_err(code), Err(Code::StoreRemoved));
    running.stop().await;
}

#[tokio::test]
async fn looks_up_stores_and_regions_preserving_error_codes() {
    let running = TestScheduler::start(config()).await;
    bootstrap(&running).await;
    for client in [running.local(), running.remote()] {
        assert_eq!(client.store_address(StoreId(2)).await.unwrap(), "127.0.0.1:20002");
        let unknown = client.store_address(StoreId(77)).await.unwrap_err();
        assert_eq!(unknown.code, Code::InvalidRequest, "{unknown}");
        assert_eq!(client.region_by_id(RegionId(10)).await.unwrap(), Some(region()));
        assert_eq!(client.region_by_id(RegionId(77)).await.unwrap(), None);
    }
    running.stop().await;
}

#[tokio::test]
async fn rejects_different_cluster_at_same_address() {
    let running = TestScheduler::start(config()).await;
    let client = running.remote();
    bootstrap(&running).await;
    // The client learns the cluster's ID from its first request.
    client.alloc_id().await.unwrap();

    let config = Config {
        scheduler: config::SchedulerSettings {
            addr: running.addr().to_string(),
            ..config().scheduler
        },
        ..config()
    };
    running.stop().await;
    let running = TestScheduler::start(config).await;
    // The first request only detects that the old connection is dead.
    let _ = client.is_bootstrapped().await;
    let rejected = client.alloc_id().await.unwrap_err();
    assert_eq!(rejected.code, Code::ClusterMismatch, "{rejected}");
    running.stop().await;
}

/// A channel that records the admin requests submitted to the store.
type Proposals = Arc<Mutex<mpsc::UnboundedSender<(RegionId, RegionEpoch, RequestKind)>>>;

fn operator_runner(
    client: SchedulerClient,
) -> (OperatorRunner, mpsc::UnboundedReceiver<(RegionId, RegionEpoch, RequestKind)>) {
    let (sender, proposals) = mpsc::unbounded_channel();
    let sender: Proposals = Arc::new(Mutex::new(sender));
    let admin = move |region, epoch, kind| {
        let sender = sender.lock();
        sender.send((region, epoch, kind)).unwrap();
    };
    (OperatorRunner::new(StoreId(1), client, Arc::new(admin)), proposals)
}

fn operator_step(instruction: Instruction) -> DispatchedStep {
    let Region { id, epoch, peers, .. } = region();
    DispatchedStep { region: id, epoch, leader: peers[0], instruction }
}

#[tokio::test]
async fn split_allocates_ids_and_is_visible_once_reported() {
    let running = TestScheduler::start(config()).await;
    bootstrap(&running).await;
    for client in [running.local(), running.remote()] {
        let (runner, mut proposals) = operator_runner(client);
        // Invalid and duplicate split keys are dropped, and the remaining keys are sorted.
        let keys: Vec<Bytes> = ["m", "", "d", "m"].map(Bytes::from).to_vec();
        runner.split(region(), keys.clone());
        let from_split_check = receive(&mut proposals, "the split is proposed").await;
        runner.execute(operator_step(Instruction::Split { keys }));
        let from_step = receive(&mut proposals, "the step is proposed").await;

        for (id, epoch, kind) in [from_split_check, from_step] {
            assert_eq!((id, epoch), (region().id, region().epoch));
            let RequestKind::Split { children } = kind else {
                panic!("expected a split request, got {kind:?}")
            };
            assert_eq!(
                children.iter().map(|child| &child.start[..]).collect::<Vec<_>>(),
                [b"d", b"m"]
            );
            let mut ids: Vec<u64> = children
                .iter()
                .flat_map(|child| [child.region_id.0, child.peer_ids[0].0])
                .collect();
            assert!(children.iter().all(|child| child.peer_ids.len() == 1));
            ids.dedup();
            assert!(ids.len() == 4 && ids.is_sorted(), "{ids:?}");
        }
    }

    let client = running.remote();
    let epoch = RegionEpoch { version: 2, ..region().epoch };
    let range =
        |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: end.into() };
    let left = Region { range: range("", "d"), epoch, ..region() };
    let right = Region { id: RegionId(20), range: range("d", ""), epoch, ..region() };
    client.report_batch_split(&[left.clone(), right.clone()]).await.unwrap();
    assert_eq!(client.region_by_id(left.id).await.unwrap(), Some(left));
    assert_eq!(client.region_by_id(right.id).await.unwrap(), Some(right));
    let stale = client.ask_batch_split(&region(), 1).await.unwrap_err();
    assert_eq!(stale.code, Code::EpochNotMatch, "{stale}");
    running.stop().await;
}

#[tokio::test]
async fn admin_operators_reach_the_leader() {
    let running = TestScheduler::start(config()).await;
    bootstrap(&running).await;
    let mut reporter = Reporter::start(running.remote(), 1);
    reporter.heartbeats.send(report());
    reporter.expect_learner().await;

    let scheduler = running.node.local().scheduler.clone();
    let keys: Vec<Bytes> = vec!["k".into()];
    let split = Change::Split { keys: keys.clone() };
    let replace = scheduler.run(|scheduler, _| {
        // Cancel the replica repair operator first. A manual operator has the same priority and
        // cannot preempt it.
        let _ = scheduler.cancel_operator(RegionId(10))?;
        scheduler.add_operator(RegionId(10), split)
    });
    replace.await.unwrap();

    let next = async || reporter.steps.recv().await.unwrap().instruction;
    let is_new = |instruction: &Instruction| !matches!(instruction, Instruction::ChangePeer(_));
    let instruction = eventually("the new operator's step arrives", next, is_new).await;
    assert_eq!(instruction, Instruction::Split { keys });
    running.stop().await;
}
