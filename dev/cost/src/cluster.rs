//! Three stores that run in rounds on one thread.

use std::{
    path::Path,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use config::Config;
use engine::{ManualEngine, Work};
use futures_util::{StreamExt, stream::BoxStream};
use proto::{Batch, Wire, kvrpcpb, tikvpb::BatchCommandsResponse};
use rpc::{admission::memory_quota::MemoryQuota, convert, process::Process};
use runtime::sim::SimClock;
use storage::{StoreIdent, identity};
use store_server::SteppedStore;
use tokio::sync::mpsc;
use transport::{Counter, Pipe};
use types::{
    ApiMode, Bytes, ClusterId, KeyRange, Peer, PeerId, Region, RegionEpoch, RegionId, StoreId,
};

use crate::{
    Result,
    counted::{self, Counted},
    meter::{self, Counts},
};

pub(crate) const STORES: usize = 3;

/// The wall clock time at which a run starts.
pub(crate) const START_TIME: Duration = Duration::from_secs(1_800_000_000);

const CLUSTER_ID: ClusterId = ClusterId(7_400_000_000_000_000_000);

pub(crate) struct Cluster {
    clock: Arc<SimClock>,
    stores: Vec<Store>,
    pipes: Vec<Pipe>,
    regions: Vec<Region>,
    /// The response frames that the client has not taken yet.
    pub(crate) responses: Vec<Bytes>,
}

struct Store {
    server: SteppedStore,
    engine: ManualEngine,
    requests: mpsc::UnboundedSender<Bytes>,
    responses: BoxStream<'static, tonic::Result<BatchCommandsResponse>>,
}

impl Cluster {
    /// Starts a cluster whose regions are split at these stored keys, and elects their leaders.
    pub(crate) async fn start(dir: &Path, split_keys: Vec<Bytes>) -> Result<Cluster> {
        let bounds = [vec![Bytes::new()], split_keys, vec![Bytes::new()]].concat();
        let regions: Vec<Region> = bounds.windows(2).zip(1..).map(new_region).collect();

        let clock = Arc::new(SimClock::new(START_TIME));
        let open = |id| Store::open(StoreId(id), &dir.join(id.to_string()), &clock, &regions);
        let stores = (1..=STORES as u64).map(open).collect::<Result<Vec<_>>>()?;

        let mut pipes = Vec::new();
        for (index, from) in stores.iter().enumerate() {
            for (_, to) in stores.iter().enumerate().filter(|(other, _)| *other != index) {
                pipes.push(Pipe::new(&from.server.transport, &to.server.transport));
            }
        }

        let mut cluster = Cluster { clock, stores, pipes, regions, responses: Vec::new() };
        cluster.idle().await?;
        Ok(cluster)
    }

    /// Runs until elections have ended and all regions hibernate.
    pub(crate) async fn idle(&mut self) -> Result<()> {
        for _ in 0..2000 {
            self.round(Duration::from_millis(10)).await?;
        }
        Ok(())
    }

    /// Returns the store that leads the `nth` region, and the context that client-go sends there.
    pub(crate) fn route(&self, nth: usize) -> (usize, kvrpcpb::Context) {
        let region = &self.regions[nth];
        let leads = |store: &Store| {
            let views = store.server.storage().raft().views();
            views.inspect(region.id, |view| view.is_leader()) == Some(true)
        };
        let store = self.stores.iter().position(leads).expect("the region should have a leader");

        let mut region = convert::region_to_proto(region);
        let context = kvrpcpb::Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(region.peers.swap_remove(store)),
            max_execution_duration_ms: 20_000,
            request_source: "leader_unknown".to_owned(),
            resource_control_context: Some(Box::default()),
            cluster_id: CLUSTER_ID.0,
            ..Default::default()
        };
        (store, context)
    }

    /// Queues an encoded `BatchCommandsRequest`.
    pub(crate) fn send(&self, store: usize, message: Bytes) {
        self.stores[store].requests.send(message).expect("the stream should be open");
    }

    /// Lets each thread of each store handle its queued work, and then advances the time.
    pub(crate) async fn round(&mut self, duration: Duration) -> Result<()> {
        for store in &mut self.stores {
            store.step(&mut self.responses)?;
        }
        for pipe in &mut self.pipes {
            pipe.transfer().await;
        }

        self.clock.advance(duration);
        tokio::time::advance(duration).await;
        Ok(())
    }

    pub(crate) fn flush(&self) -> Result<()> {
        Ok(self.stores.iter().try_for_each(|store| store.engine.engine().flush())?)
    }

    pub(crate) fn counts(&self) -> Counts {
        let sent = |store: &Store| store.server.transport.counters().get(Counter::Sent) as f64;
        Counts {
            allocations: meter::allocations() as f64,
            messages: self.stores.iter().map(sent).sum(),
            engine_operations: counted::operations() as f64,
        }
    }
}

impl Store {
    fn open(
        store_id: StoreId,
        dir: &Path,
        clock: &Arc<SimClock>,
        regions: &[Region],
    ) -> Result<Store> {
        let mut config = Config::default();
        config.memory.limit.0 = 8 << 30;
        config.readpool.max_thread_count = 2;
        let process = Process {
            clock: clock.clone(),
            response_quota: MemoryQuota::for_responses(&config),
            ..Process::new(Default::default())
        };

        std::fs::create_dir_all(dir)?;
        let options = engine::Options::default();
        let engine =
            ManualEngine::open(process.fs.clone(), clock.clone(), &dir.join("engine"), &options)?;
        let counted = Arc::new(Counted(engine.engine()));

        let ident = StoreIdent { cluster_id: CLUSTER_ID, store_id, api: ApiMode::V1 };
        identity::bootstrap(&*counted, &ident, regions)?;
        let server = SteppedStore::open(&config, &process, &ident, counted, dir)?;

        let (requests, mut receiver) = mpsc::unbounded_channel();
        let messages = futures_util::stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let responses = server.serve(messages.map(Batch::parse_request).boxed());
        Ok(Store { server, engine, requests, responses })
    }

    fn step(&mut self, responses: &mut Vec<Bytes>) -> Result<()> {
        let mut cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(response)) = self.responses.poll_next_unpin(&mut cx) {
            responses.push(response?.frame());
        }
        meter::without_instructions(&mut || {
            while self.server.is_reading() {
                std::thread::yield_now();
            }
        });

        (self.server.step)()?;
        while self.engine.step(Work::Flush)? {}
        Ok(())
    }
}

fn new_region((bounds, number): (&[Bytes], u64)) -> Region {
    let id = 4 * number;
    let peer = |store| Peer { id: PeerId(id + store), store_id: StoreId(store), ..Peer::default() };
    Region {
        id: RegionId(id),
        range: KeyRange::new(bounds[0].clone(), bounds[1].clone()),
        epoch: RegionEpoch { conf_ver: 5, version: 2 },
        peers: (1..=STORES as u64).map(peer).collect(),
    }
}
