//! Collects the reports of `tinykv top` and `tinykv du` while a page shows them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::model::{self, Problem, Tables};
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

/// A scan and its result are dropped after this long without a request.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// How long a request waits for a scan to finish.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The time limit for one page of a scan.
pub(crate) const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks all stores for their profiles. Returns `None` if the scheduler has failed.
pub(crate) async fn top(nodes: &Nodes) -> Option<Tables> {
    let top = nodes.monitor(CALL_TIMEOUT)?.top(None, ROWS).await;
    let warnings = top.failures.iter().map(|failure| failure.finding().into()).collect();
    Some(Tables { tables: top.tables().into(), warnings })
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
    result: watch::Receiver<Tables>,
    demand: Arc<Notify>,
}

impl Scans {
    /// Returns a scan's result so far. Starts the scan if no page shows it yet.
    pub(crate) async fn get(
        &self,
        monitor: Monitor,
        keyspace: Option<u32>,
        prefix: &str,
    ) -> model::Result<Tables> {
        let mut scan = self.0.lock().find_or_start(monitor, keyspace, prefix)?;
        scan.demand.notify_one();

        // After the timeout, the page shows the partial result with its warning.
        let _ = timeout(WAIT_MAX, scan.result.wait_for(|it| it.warnings.is_empty())).await;
        Ok(scan.result.borrow().clone())
    }
}

impl Running {
    fn find_or_start(
        &mut self,
        monitor: Monitor,
        keyspace: Option<u32>,
        prefix: &str,
    ) -> model::Result<Scan> {
        while self.tasks.try_join_next().is_some() {}
        self.scans.retain(|_, scan| scan.result.has_changed().is_ok());

        let key = (keyspace, prefix.to_owned());
        if let Some(scan) = self.scans.get(&key) {
            return Ok(scan.clone());
        }
        if self.scans.len() >= SCANS_MAX {
            let remedy = "close their pages and wait a few seconds, or run `tinykv du`";
            return Err(problem("too many other prefixes are being measured", remedy));
        }

        let space = SpaceScan::new(&monitor.keys, keyspace, prefix).map_err(invalid_key)?;
        let (sender, result) = watch::channel(still_running(0).into());
        let demand = Arc::<Notify>::default();
        let scan = Scan { result, demand: Arc::clone(&demand) };
        self.tasks.spawn(async move {
            tokio::select! {
                () = measure(&monitor, space, sender) => {}
                () = async { while timeout(IDLE_MAX, demand.notified()).await.is_ok() {} } => {}
            }
        });
        Ok(self.scans.entry(key).or_insert(scan).clone())
    }
}

/// Publishes the result after each page, and then keeps it available.
async fn measure(monitor: &Monitor, mut scan: SpaceScan, result: watch::Sender<Tables>) {
    while !scan.is_complete() {
        if let Err((_, finding)) = scan.advance(monitor).await {
            result.send_modify(|result| result.warnings = vec![finding.into()]);
            break;
        }

        let tables = vec![scan.report(&monitor.keys, ROWS).table()];
        let warnings = Vec::from_iter((!scan.is_complete()).then(|| still_running(scan.bytes())));
        result.send_replace(Tables { tables, warnings });
    }
    result.closed().await;
}

fn still_running(bytes: u64) -> Problem {
    let bytes = format::bytes(bytes);
    let message = format!("the scan has read {bytes}, and continues while this page is open");
    Problem { message, remedy: None }
}
