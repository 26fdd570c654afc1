//! Collects the reports of `tinykv top` and `tinykv du` while a page shows them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::model::{self, Problem, Space, Table, Visit};
use health::{
    format,
    workload::{Monitor, SpaceScan},
};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::timeout,
};
use types::sync::Mutex;

use crate::collector::{
    nodes::{CALL_TIMEOUT, Nodes},
    source::invalid_key,
    view::problem,
};

/// The number of rows in a table.
const ROWS: usize = 10;

/// The number of scans that run at once.
const SCANS_MAX: usize = 4;

/// The number of scans that are kept, including the finished ones.
const RESULTS_MAX: usize = 32;

/// A scan and its result are dropped after this long without a request.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// How long a request waits for a scan to finish.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The time limit for one page of a scan.
pub(crate) const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks all stores for their profiles, and returns the tables with their gaps. Returns `None` if the
/// scheduler has failed.
pub(crate) async fn top(nodes: &Nodes) -> Option<(Vec<Table>, Vec<Problem>)> {
    // The extra row tells whether a list is cut.
    let top = nodes.monitor(CALL_TIMEOUT)?.top(None, ROWS + 1).await;
    let mut tables = top.tables();
    for table in &mut tables {
        table.truncate(ROWS);
    }
    Some((tables.into(), top.failures.iter().map(|failure| failure.finding().into()).collect()))
}

/// The space scans that open pages show.
#[derive(Default)]
pub(crate) struct Scans(Mutex<Running>);

#[derive(Default)]
struct Running {
    /// The scans by keyspace and prefix.
    scans: BTreeMap<(Option<u32>, String), Scan>,
    tasks: JoinSet<()>,
}

#[derive(Clone)]
struct Scan {
    result: watch::Receiver<Space>,
    demand: Arc<Notify>,
    /// Whether a page has shown the end of the scan.
    is_seen: Arc<AtomicBool>,
}

/// A request for the space below a prefix.
#[derive(Clone, Copy)]
pub(crate) struct SpaceRequest<'a> {
    pub(crate) keyspace: Option<u32>,
    pub(crate) prefix: &'a str,
    pub(crate) visit: Visit,
    pub(crate) now_ms: u64,
}

impl Scans {
    /// Returns a scan's result so far. Starts the scan if no page shows it yet, or if the user asks
    /// again for a result that has been shown.
    pub(crate) async fn get(
        &self,
        monitor: Monitor,
        request: SpaceRequest<'_>,
    ) -> model::Result<Space> {
        let mut scan = self.0.lock().find_or_start(monitor, request)?;
        scan.demand.notify_one();

        // After the timeout, the page shows the partial result with its gap.
        let _ = timeout(WAIT_MAX, scan.result.wait_for(|it| !it.is_running)).await;
        let space = scan.result.borrow().clone();
        scan.is_seen.fetch_or(!space.is_running, Relaxed);
        Ok(space)
    }
}

impl Running {
    fn find_or_start(
        &mut self,
        monitor: Monitor,
        request: SpaceRequest<'_>,
    ) -> model::Result<Scan> {
        let SpaceRequest { keyspace, prefix, visit, now_ms } = request;
        while self.tasks.try_join_next().is_some() {}
        self.scans.retain(|_, scan| scan.result.has_changed().is_ok());

        let key = (keyspace, prefix.to_owned());
        if let Some(scan) = self.scans.get(&key)
            && (visit == Visit::Refresh || !scan.is_seen.load(Relaxed))
        {
            return Ok(scan.clone());
        }

        let is_running = |scan: &Scan| scan.result.borrow().is_running;
        if self.scans.values().filter(|scan| is_running(scan)).count() >= SCANS_MAX {
            let remedy = "close their pages and wait a few seconds, or run `tinykv du`";
            return Err(problem("too many other prefixes are being measured", remedy));
        }
        if self.scans.len() >= RESULTS_MAX {
            self.scans.retain(|_, scan| is_running(scan));
        }

        let space = SpaceScan::new(&monitor.keys, keyspace, prefix).map_err(invalid_key)?;
        let gap = Some(still_running(0));
        let (sender, result) =
            watch::channel(Space { started_ms: now_ms, is_running: true, table: None, gap });
        let demand = Arc::<Notify>::default();
        let scan = Scan { result, demand: Arc::clone(&demand), is_seen: Arc::default() };
        self.tasks.spawn(async move {
            tokio::select! {
                () = measure(&monitor, space, sender) => {}
                () = async { while timeout(IDLE_MAX, demand.notified()).await.is_ok() {} } => {}
            }
        });
        self.scans.insert(key, scan.clone());
        Ok(scan)
    }
}

/// Publishes the result after each page, and then keeps it available.
async fn measure(monitor: &Monitor, mut scan: SpaceScan, result: watch::Sender<Space>) {
    let mut space = result.borrow().clone();
    while space.is_running {
        if let Err((_, finding)) = scan.advance(monitor).await {
            space.is_running = false;
            space.gap = Some(finding.into());
        } else {
            space.is_running = !scan.is_complete();
            space.gap = space.is_running.then(|| still_running(scan.bytes()));
            space.table = Some(scan.report(&monitor.keys, ROWS).table());
        }
        result.send_replace(space.clone());
    }
    result.closed().await;
}

fn still_running(bytes: u64) -> Problem {
    let bytes = format::bytes(bytes);
    Problem::new(format!("the scan has read {bytes}, and continues while this page is open"))
}
