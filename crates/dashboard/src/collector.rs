//! Collects the data that the dashboard shows, on every scheduler member.
//!
//! | module | responsibility |
//! |---|---|
//! | `source` | the interface to the pages |
//! | `recorder` | continuous recording into `history`, `rollups`, `heatmap` and `timeline` |
//! | `describe` | the wording of events |
//! | `cache` | on-demand computation that all open pages share |
//! | `facts`, `view` | the nodes, the regions and the health, on demand |
//! | `transactions` | locks, lock waits and safe points, on demand |
//! | `workload` | hot keys, clients and space by prefix, on demand |
//! | `diagnostics` | the routes for `tinykv debug bundle` |
//! | `nodes`, `service` | calls to other nodes, and calls from other members |
//!
//! Invariant: a page never waits for a node directly. Nothing here changes the cluster's state.

mod cache;
mod describe;
mod diagnostics;
mod facts;
mod heatmap;
mod history;
mod nodes;
mod recorder;
mod rollups;
mod service;
mod source;
#[cfg(test)]
mod tests;
mod timeline;
mod transactions;
mod view;
mod workload;

use std::{sync::Arc, time::Duration};

use crate::model::{self, Metric};
use axum::{Router, http::StatusCode, routing::get};
use config::Config;
use futures_util::future::join_all;
use proto::internal::console_server::ConsoleServer;
use rpc::{
    monitoring::usage::UsageMeter,
    net::{listen, web_guard},
    process::Process,
};
use scheduler_server::web::{CONSOLE_SERVICE, PdService};
use tokio::{task::JoinSet, time::Instant};

use cache::{Aged, Cache};
use facts::Detail;
use nodes::Nodes;
use recorder::Recorder;
use service::ConsoleService;
use source::ClusterSource;
use view::View;

const DISABLED: &str = "The dashboard is disabled. To enable it, set http.dashboard = true \
                        and restart the scheduler.\n";

/// Spawns the collecting tasks on `tasks`, and builds the routes of the dashboard and of
/// [`CONSOLE_SERVICE`].
pub fn start(
    config: &Arc<Config>,
    pd: &PdService,
    process: &Process,
    tasks: &mut JoinSet<()>,
) -> Router {
    let source = config.http.dashboard.then(|| collect(config, pd, process, tasks));
    let recorder = source.as_ref().map(|source| source.recorder.clone());
    let pages = match source {
        Some(source) => crate::router(Arc::new(source)),
        None => {
            let disabled = get(async || (StatusCode::NOT_FOUND, DISABLED));
            let paths = ["/dashboard", "/dashboard/", "/dashboard/{*page}"].into_iter();
            paths.fold(Router::new(), |router, path| router.route(path, disabled.clone()))
        }
    };

    // The other members need this service even if this member's dashboard is off.
    let usage = UsageMeter::new(Arc::clone(&process.clock));
    let local = ConsoleService { pd: pd.clone(), recorder, usage };
    let diagnostics = diagnostics::router(config, local.clone(), process);
    let service = ConsoleServer::new(local);
    let service = Router::new().route_service(&format!("/{CONSOLE_SERVICE}/{{method}}"), service);
    service.merge(diagnostics).merge(web_guard::protect(pages, config, &pd.member().client_address))
}

/// Spawns the task that records and that fills the caches, until the process starts shutting down.
fn collect(
    config: &Arc<Config>,
    pd: &PdService,
    process: &Process,
    tasks: &mut JoinSet<()>,
) -> ClusterSource {
    pd.scheduler().record_events();
    let clock = Arc::clone(&process.clock);
    let recorder = Recorder::new(Arc::clone(&process.clock));

    // Each cache has a worker that computes its value on demand.
    let (view, view_worker) = cache::new();
    let (listing, listing_worker) = cache::new();
    let (transactions, transactions_worker) = cache::new();
    let (top, top_worker) = cache::new();
    let metrics = [Metric::ReadBytes, Metric::WrittenBytes, Metric::ReadKeys, Metric::WrittenKeys];
    let heatmap_cache = |metric| {
        let (cache, worker) = cache::new();
        ((metric, cache), (metric, worker))
    };
    let (heatmaps, heatmap_workers): (_, Vec<_>) = metrics.into_iter().map(heatmap_cache).unzip();

    let nodes = Arc::new(Nodes::new(pd.clone(), config));
    let view = Arc::new(view);
    let listing = Arc::new(listing);
    let source = ClusterSource {
        config: Arc::clone(config),
        pd: pd.clone(),
        clock: Arc::clone(&clock),
        recorder: recorder.clone(),
        view: Arc::clone(&view),
        listing: Arc::clone(&listing),
        transactions,
        top,
        nodes: Arc::clone(&nodes),
        scans: Default::default(),
        heatmaps,
    };

    // One task runs the recorder and all workers.
    let usage = UsageMeter::new(Arc::clone(&clock));
    let local = ConsoleService { pd: pd.clone(), recorder: Some(recorder.clone()), usage };
    let draining = listen::until_draining(process.phase());
    tasks.spawn(async move {
        let nodes = &*nodes;
        let local = &local;
        let recorder = &recorder;
        let view = &*view;
        let listing = &*listing;
        let clock = &*clock;

        let mut heatmaps = Vec::new();
        for (metric, worker) in heatmap_workers {
            heatmaps.push(worker.run(move || compute_heatmap(recorder, view, listing, metric)));
        }
        let views =
            join_all([(view_worker, Detail::Counts), (listing_worker, Detail::Regions)].map(
                |(worker, detail)| {
                    worker.run(move || compute_view(nodes, local, clock.wall_ms(), detail))
                },
            ));
        let transactions = transactions_worker.run(move || async move {
            Some((transactions::gather(nodes, clock.wall_ms()).await?, Duration::ZERO))
        });
        let top = top_worker
            .run(move || async move { Some((workload::top(nodes).await?, Duration::ZERO)) });

        let work = async {
            tokio::join!(recorder.run(nodes), views, transactions, top, join_all(heatmaps))
        };
        tokio::select! {
            _ = work => {}
            () = draining => {}
        }
    });
    source
}

async fn compute_view(
    nodes: &Nodes,
    local: &ConsoleService,
    now_ms: u64,
    detail: Detail,
) -> Option<(View, Duration)> {
    let (facts, listing_cost) = facts::gather(nodes, local, now_ms, detail).await?;
    let (view, cost) = offload(move || View::new(facts)).await?;
    Some((view, listing_cost + cost))
}

/// Returns a view that lists all regions.
async fn all_regions(view: &Cache<View>, listing: &Cache<View>) -> Option<Aged<View>> {
    let view = view.get().await?;
    if view.value.regions.regions.is_empty() { listing.get().await } else { Some(view) }
}

async fn compute_heatmap(
    recorder: &Recorder,
    view: &Cache<View>,
    listing: &Cache<View>,
    metric: Metric,
) -> Option<(model::Heatmap, Duration)> {
    let regions = Arc::clone(&all_regions(view, listing).await?.value.regions);
    let columns = recorder.records().columns.all();

    let render = move || {
        let model::Regions { regions, format_key, .. } = &*regions;
        let grid = heatmap::render(&columns, metric, regions);
        let region_at = |key| {
            let region = regions[..regions.partition_point(|region| region.start <= key)].last()?;
            (region.end.is_empty() || key < region.end).then_some(region.id)
        };
        model::Heatmap {
            starts: grid.starts.iter().map(|key| format_key(key)).collect(),
            regions: grid.starts.iter().map(|key| region_at(key.clone()).unwrap_or(0)).collect(),
            times_ms: columns.iter().map(|column| column.at_ms).collect(),
            columns: grid.columns,
        }
    };
    offload(render).await
}

/// Runs `work` outside the threads that serve timestamps. Returns its result and its duration.
async fn offload<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<(T, Duration)> {
    let started_at = Instant::now();
    // The task fails only at shutdown or by a panic, which the panic hook reports.
    let result = tokio::task::spawn_blocking(work).await.ok()?;
    Some((result, started_at.elapsed()))
}
