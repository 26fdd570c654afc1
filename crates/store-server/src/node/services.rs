//! Builds the services for a store's gRPC port and status port.

use std::sync::Arc;

use config::bytes;
use proto::{
    deadlock::deadlock_server::DeadlockServer,
    health::health_server::HealthServer,
    import_sstpb::import_sst_server::ImportSstServer,
    internal::{
        change_feed_server::ChangeFeedServer, raw_export_server::RawExportServer,
        store_monitor_server::StoreMonitorServer, store_recovery_server::StoreRecoveryServer,
        store_transport_server::StoreTransportServer, txn_export_server::TxnExportServer,
        verify_server::VerifyServer,
    },
    tikvpb::tikv_server::TikvServer,
    tinykvpb::tiny_kv_server::TinyKvServer,
};
use rpc::{
    admission::memory_quota::request_quota,
    monitoring::{health::HealthService, metrics::Metrics, probes::Probes},
    net::{mux::HttpMux, web_guard},
    process::Process,
};
use storage::Storage;
use tokio::task::JoinSet;
use transport::{Receiver, StoreTransport};
use types::limits;

use super::{Context, stop_check::StopCheck};
use crate::{
    kv::{KvService, feedback::Feedback, latency::RpcLatency, reads::Reads, txn::OnMissing},
    node::metrics::{ReadMetrics, StoreHealth, StoreMetrics, TransportMetrics},
    node::readiness::Readiness,
    scheduler_client::store_to_proto,
    service::{
        change_feed::ChangeFeedService, deadlock::DeadlockService, forward::Forwarding,
        import::ImportService, monitor::MonitorService, mux::StoreMux,
        raw_export::RawExportService, recovery::RecoveryService, status, tikv::TikvService,
        tinykv::TinyKvService, txn_export::TxnExportService, verify::VerifyService,
    },
    task::boxed,
    workers::deadlock_detector::DeadlockDetector,
};

/// Builds the key-value service.
pub(super) fn kv(
    context: &Context<'_>,
    storage: &Storage,
    reads: &Reads,
    latency: RpcLatency,
) -> KvService {
    KvService::new(
        storage.clone(),
        context.scheduler.clone(),
        context.unreported.clone(),
        latency,
        reads.clone(),
        Feedback::new(context.meta.start_timestamp_s),
    )
    .with_fence(Arc::clone(&context.fence))
}

/// Builds the services for the gRPC port.
pub(super) fn grpc(
    context: &Context<'_>,
    kv: KvService,
    transport: StoreTransportServer<Receiver>,
    status: HttpMux,
) -> StoreMux {
    let Context { config, process, scheduler, meta, .. } = context;
    let storage = kv.storage().clone();
    let reads = kv.reads().clone();
    let detector = DeadlockDetector::new(storage.clone(), scheduler.clone(), process.clock.clone());
    let kv = kv.with_detector(detector.clone());
    let on_missing =
        if config.compat.tinykv_commit_missing { OnMissing::Succeed } else { OnMissing::Fail };

    let response_quota = reads.memory().hook();
    let requests = request_quota(
        bytes(config.memory.requests()),
        bytes(config.memory.backlog()),
        rpc::net::windows::Windows::new(config).request_bytes,
        reads.memory().clone(),
    );

    let security = process.access.security.clone();
    // The monitor reports the memory of the whole process, but `config` has this store's share.
    let process_limit = config.memory.limit.0.saturating_mul(config.node.stores as u64);

    StoreMux {
        monitor: StoreMonitorServer::new(MonitorService::new(
            kv.clone(),
            security,
            process_limit,
            status.0,
        )),
        forwarding: Forwarding::new(scheduler.clone(), meta.address.clone()),
        tikv: TikvServer::new(TikvService::new(kv.clone(), process.phase()))
            .max_decoding_message_size(limits::BATCH_MESSAGE_BYTES_MAX)
            .request_quota(requests.clone())
            .response_quota(response_quota.clone()),
        import: ImportSstServer::new(ImportService::new(kv.clone(), context.dir.clone()))
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .request_quota(requests.clone())
            .response_quota(response_quota.clone()),
        change_feed: ChangeFeedServer::new(ChangeFeedService::new(kv.clone(), process.phase()))
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .request_quota(requests.clone())
            .response_quota(response_quota.clone()),
        txn_export: TxnExportServer::new(TxnExportService(kv.clone())),
        tinykv: TinyKvServer::new(TinyKvService::new(kv, on_missing))
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .request_quota(requests)
            .response_quota(response_quota),
        health: HealthServer::new(HealthService::new(StoreMux::SERVICES, process.phase())),
        deadlock: DeadlockServer::new(DeadlockService::new(detector)),
        transport,
        recovery: StoreRecoveryServer::new(RecoveryService::new(
            storage.clone(),
            store_to_proto(meta),
            Arc::clone(&context.wake_gc),
        )),
        verify: VerifyServer::new(VerifyService {
            busy_until: Arc::default(),
            stop_check: StopCheck::new(context, storage.clone()),
            storage: storage.clone(),
            process: Process::clone(process),
        }),
        raw_export: RawExportServer::new(RawExportService::new(storage, reads)),
    }
}

/// Builds the HTTP routes for the status port, and spawns the tasks behind `/readyz` and `/config`.
pub(super) fn status(
    context: &Context<'_>,
    storage: &Storage,
    reads: &Reads,
    latency: RpcLatency,
    transport: &Arc<StoreTransport>,
    tasks: &mut JoinSet<()>,
) -> HttpMux {
    let Context { config, process, engine, dir, .. } = context;
    let settings = super::settings::sync(context, storage, transport, &latency);
    tasks.spawn(boxed(Arc::clone(&settings).run(storage.clone(), Process::clone(process))));

    let metrics = Metrics::new(vec![
        Box::new(StoreMetrics { storage: storage.clone(), engine: Arc::clone(engine) }),
        Box::new(StoreHealth {
            storage: storage.clone(),
            engine: Arc::clone(engine),
            dir: dir.clone(),
        }),
        Box::new(context.health.clone()),
        Box::new(context.admission.clone()),
        Box::new(latency),
        Box::new(ReadMetrics(reads.clone())),
        Box::new(TransportMetrics(transport.counters())),
    ]);

    let readiness =
        Readiness::new(storage.clone(), context.scheduler.clone(), context.health.clone());
    tasks.spawn(boxed(Arc::clone(&readiness).run(Process::clone(process))));
    let probes = Probes::new(process, metrics, readiness);
    let routes = status::router(probes, settings, storage.clone(), Arc::clone(engine));
    HttpMux(web_guard::protect_from_browsers(routes, config, ""))
}
