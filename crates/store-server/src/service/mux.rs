//! Routes requests on a store's gRPC port to its services.

use std::future::ready;

use futures_util::future::{Either, FutureExt};
use http::Request;
use proto::{
    deadlock::deadlock_server::DeadlockServer,
    health::health_server::HealthServer,
    import_sstpb::import_sst_server::ImportSstServer,
    internal::{
        change_feed_server::ChangeFeedServer, presence_server::PresenceServer,
        raw_export_server::RawExportServer, store_monitor_server::StoreMonitorServer,
        store_recovery_server::StoreRecoveryServer, store_transport_server::StoreTransportServer,
        txn_export_server::TxnExportServer, verify_server::VerifyServer,
    },
    tikvpb::tikv_server::TikvServer,
    tinykvpb::tiny_kv_server::TinyKvServer,
};
use rpc::{
    monitoring::health::HealthService,
    net::{
        gate::{Gated, StartupGate},
        mux::{RequestBody, ResponseFuture, service_of, unimplemented_service},
        unsupported,
    },
};
use tonic::Status;
use tower::Service;
use transport::Receiver;

use super::{
    change_feed::ChangeFeedService, deadlock::DeadlockService, forward::Forwarding,
    import::ImportService, monitor::MonitorService, presence::PresenceService,
    raw_export::RawExportService, recovery::RecoveryService, tikv::TikvService,
    tinykv::TinyKvService, txn_export::TxnExportService, verify::VerifyService,
};

/// The services on a store's gRPC port.
#[derive(Clone, Debug)]
pub(crate) struct StoreMux {
    /// Forwards calls to the [`tikv`](StoreMux::tikv) service that are addressed to another store.
    pub(crate) forwarding: Forwarding,
    pub(crate) tikv: TikvServer<TikvService>,
    pub(crate) tinykv: TinyKvServer<TinyKvService>,
    pub(crate) import: ImportSstServer<ImportService>,
    pub(crate) deadlock: DeadlockServer<DeadlockService>,
    pub(crate) transport: StoreTransportServer<Receiver>,
    pub(crate) recovery: StoreRecoveryServer<RecoveryService>,
    pub(crate) raw_export: RawExportServer<RawExportService>,
    pub(crate) txn_export: TxnExportServer<TxnExportService>,
    pub(crate) change_feed: ChangeFeedServer<ChangeFeedService>,
    pub(crate) verify: VerifyServer<VerifyService>,
    pub(crate) monitor: StoreMonitorServer<MonitorService>,
    pub(crate) health: HealthServer<HealthService>,
}

impl StoreMux {
    /// The service names that the gRPC health check accepts.
    pub(crate) const SERVICES: &[&str] = &["tikvpb.Tikv", "tinykvpb.TinyKv"];

    fn route(&self, request: Request<RequestBody>) -> ResponseFuture {
        match service_of(&request) {
            "tikvpb.Tikv" => match self.forwarding.target(&request) {
                None => Either::Left(self.tikv.clone().call(request)),
                Some(target) => {
                    let forwarding = self.forwarding.clone();
                    Either::Left(async move { Ok(forwarding.call(target, request).await) }.boxed())
                }
            },
            "tinykvpb.TinyKv" => Either::Left(self.tinykv.clone().call(request)),
            "import_sstpb.ImportSST" | "debugpb.Debug"
                if let Some(status) = reject_lightning(&request) =>
            {
                Either::Right(ready(Ok(status.into_http())))
            }
            "import_sstpb.ImportSST" => Either::Left(self.import.clone().call(request)),
            "deadlock.Deadlock" => Either::Left(self.deadlock.clone().call(request)),
            "tinykv.internal.StoreTransport" => Either::Left(self.transport.clone().call(request)),
            "tinykv.internal.StoreRecovery" => Either::Left(self.recovery.clone().call(request)),
            "tinykv.internal.RawExport" => Either::Left(self.raw_export.clone().call(request)),
            "tinykv.internal.TxnExport" => Either::Left(self.txn_export.clone().call(request)),
            "tinykv.internal.ChangeFeed" => Either::Left(self.change_feed.clone().call(request)),
            "tinykv.internal.Verify" => Either::Left(self.verify.clone().call(request)),
            "tinykv.internal.StoreMonitor" => Either::Left(self.monitor.clone().call(request)),
            "grpc.health.v1.Health" => Either::Left(self.health.clone().call(request)),
            _ => Either::Right(ready(Ok(unimplemented_service(&request)))),
        }
    }
}

/// Rejects the calls behind TiDB Lightning's unsupported options, and names those options.
fn reject_lightning(request: &Request<RequestBody>) -> Option<Status> {
    let is_compressed = request.headers().get("grpc-encoding").is_some_and(|it| it != "identity");
    let (feature, alternative) = match request.uri().path() {
        "/import_sstpb.ImportSST/Write" if is_compressed => {
            ("TiDB Lightning's tikv-importer.compress-kv-pairs", "omit the option")
        }
        "/import_sstpb.ImportSST/Compact" => (
            "TiDB Lightning's compaction (post-restore.compact, level-1-compact or --compact)",
            "omit the option, and send POST /compact to each store's status port if needed",
        ),
        "/debugpb.Debug/GetMetrics" => (
            "Debug/GetMetrics, which tidb-lightning-ctl --fetch-mode calls,",
            "stores have no import mode, and serve /metrics on their status port",
        ),
        _ => return None,
    };

    // Lightning takes a store that responds with Unimplemented for TiFlash, and reports success.
    Some(Status::invalid_argument(unsupported::message(feature, alternative)))
}

/// The startup gate for a store's gRPC port. The port opens before the store registers with the
/// scheduler. The gate serves the Presence service immediately, and holds all other requests until
/// the store is ready. Clones share the same gate.
pub(crate) type StoreGate = StartupGate<StoreMux>;

impl Gated for StoreMux {
    type Early = PresenceServer<PresenceService>;

    fn on_request(gate: &StoreGate, request: Request<RequestBody>) -> ResponseFuture {
        if service_of(&request) == "tinykv.internal.Presence" {
            return Either::Left(gate.early_service().clone().call(request));
        }
        if let Some(services) = gate.services() {
            return services.route(request);
        }

        let gate = gate.clone();
        Either::Left(async move { gate.opened().await.route(request).await }.boxed())
    }
}

impl From<PresenceService> for PresenceServer<PresenceService> {
    fn from(service: PresenceService) -> Self {
        PresenceServer::new(service)
    }
}
