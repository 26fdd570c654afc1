//! Which service answers a request, by the prefix of its path. One mux per listening socket.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::future::{BoxFuture, Either, FutureExt};
use http::{HeaderValue, Request, Response, Uri, header};
use hyper::body::Incoming;
use proto::{
    deadlock::deadlock_server::DeadlockServer,
    etcdserverpb::{cluster_server::ClusterServer, kv_server::KvServer},
    health::health_server::HealthServer,
    internal::{
        members_server::MembersServer, placement_server::PlacementServer,
        presence_server::PresenceServer, raw_export_server::RawExportServer,
        regions_recovery_server::RegionsRecoveryServer, store_recovery_server::StoreRecoveryServer,
        store_transport_server::StoreTransportServer, txn_export_server::TxnExportServer,
    },
    keyspacepb::keyspace_server::KeyspaceServer,
    meta_storagepb::meta_storage_server::MetaStorageServer,
    pdpb::pd_server::PdServer,
    tikvpb::tikv_server::TikvServer,
    tinykvpb::tiny_kv_server::TinyKvServer,
};
use tokio::sync::SetOnce;
use tonic::{Status, body::Body};
use tower::Service;

use crate::forward::Forwarding;
use crate::service::{
    deadlock::DeadlockService, etcd::EtcdService, health::HealthService, keyspace::KeyspaceService,
    meta_storage::MetaStorageService, pd::PdService, placement::PlacementService,
    presence::PresenceService, raw_export::RawExportService, recovery::RecoveryService,
    regions_recovery::RegionsRecoveryService, tikv::TikvService, tinykv::TinyKvService,
    txn_export::TxnExportService,
};
use crate::transport::Receiver;
use crate::{
    http::probes,
    members::{Forward, MembersService, begin::Newcomer},
};

type Answer = Response<Body>;
type Answering =
    Either<BoxFuture<'static, Result<Answer, Infallible>>, Ready<Result<Answer, Infallible>>>;

/// The services on a store's port.
#[derive(Clone, Debug)]
pub(crate) struct StoreMux {
    /// For calls to [`tikv`](StoreMux::tikv) that are meant for another store.
    pub(crate) forwarding: Forwarding,
    pub(crate) tikv: TikvServer<TikvService>,
    pub(crate) tinykv: TinyKvServer<TinyKvService>,
    pub(crate) deadlock: DeadlockServer<DeadlockService>,
    pub(crate) transport: StoreTransportServer<Receiver>,
    pub(crate) recovery: StoreRecoveryServer<RecoveryService>,
    pub(crate) raw_export: RawExportServer<RawExportService>,
    pub(crate) txn_export: TxnExportServer<TxnExportService>,
    pub(crate) health: HealthServer<HealthService>,
}

impl StoreMux {
    /// What a client may ask the health of.
    pub(crate) const SERVICES: &[&str] = &["tikvpb.Tikv", "tinykvpb.TinyKv"];
}

impl StoreMux {
    fn answer(&self, request: Request<Incoming>) -> Answering {
        match service_of(&request) {
            "tikvpb.Tikv" => match self.forwarding.target(&request) {
                None => Either::Left(self.tikv.clone().call(request)),
                Some(target) => {
                    let forwarding = self.forwarding.clone();
                    Either::Left(async move { Ok(forwarding.call(target, request).await) }.boxed())
                }
            },
            "tinykvpb.TinyKv" => Either::Left(self.tinykv.clone().call(request)),
            "deadlock.Deadlock" => Either::Left(self.deadlock.clone().call(request)),
            "tinykv.internal.StoreTransport" => Either::Left(self.transport.clone().call(request)),
            "tinykv.internal.StoreRecovery" => Either::Left(self.recovery.clone().call(request)),
            "tinykv.internal.RawExport" => Either::Left(self.raw_export.clone().call(request)),
            "tinykv.internal.TxnExport" => Either::Left(self.txn_export.clone().call(request)),
            "grpc.health.v1.Health" => Either::Left(self.health.clone().call(request)),
            _ => Either::Right(ready(Ok(unimplemented_service(&request)))),
        }
    }
}

/// A store's port from the moment on at which the store asks for its place in the cluster. It says who is there; all other
/// requests wait until it serves. Clones are the same.
#[derive(Clone, Debug)]
pub(crate) struct StoreDoor(Arc<Door>);

#[derive(Debug)]
struct Door {
    presence: PresenceServer<PresenceService>,
    services: SetOnce<StoreMux>,
}

impl StoreDoor {
    /// A port on which nothing is served yet.
    pub(crate) fn new(presence: PresenceService) -> StoreDoor {
        let (presence, services) = (PresenceServer::new(presence), SetOnce::new());
        StoreDoor(Arc::new(Door { presence, services }))
    }

    /// Serves from now on.
    pub(crate) fn open(&self, services: StoreMux) {
        self.0.services.set(services).expect("a store begins to serve once");
    }
}

impl Service<Request<Incoming>> for StoreDoor {
    type Response = Answer;
    type Error = Infallible;
    type Future = Answering;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Incoming>) -> Answering {
        if service_of(&request) == "tinykv.internal.Presence" {
            return Either::Left(self.0.presence.clone().call(request));
        }
        if let Some(services) = self.0.services.get() {
            return services.answer(request);
        }
        let door = Arc::clone(&self.0);
        Either::Left(async move { door.services.wait().await.answer(request).await }.boxed())
    }
}

/// The services on a scheduler's port: gRPC by path, everything else is HTTP.
#[derive(Clone, Debug)]
pub(crate) struct SchedulerMux {
    pub(crate) pd: PdServer<PdService>,
    pub(crate) keyspace: KeyspaceServer<KeyspaceService>,
    pub(crate) meta_storage: MetaStorageServer<MetaStorageService>,
    pub(crate) etcd_kv: KvServer<EtcdService>,
    pub(crate) etcd_cluster: ClusterServer<EtcdService>,
    pub(crate) placement: PlacementServer<PlacementService>,
    pub(crate) recovery: RegionsRecoveryServer<RegionsRecoveryService>,
    pub(crate) members: MembersServer<MembersService>,
    pub(crate) health: HealthServer<HealthService>,
    pub(crate) http: axum::Router,
    pub(crate) forward: Forward,
}

impl SchedulerMux {
    /// What a client may ask the health of.
    pub(crate) const SERVICES: &[&str] = &[
        "pdpb.PD",
        "schedulerpb.Scheduler",
        "keyspacepb.Keyspace",
        "meta_storagepb.MetaStorage",
        "etcdserverpb.KV",
        "etcdserverpb.Cluster",
    ];
}

impl SchedulerMux {
    fn answer(&self, request: Request<Incoming>) -> Answering {
        let passed_on = match is_grpc(&request) {
            true => self.forward.call(request),
            false => self.forward.http(request),
        };
        match passed_on {
            Ok(answer) => Either::Left(answer),
            Err(own) => self.answer_here(own),
        }
    }

    fn answer_here(&self, mut request: Request<Incoming>) -> Answering {
        match service_of(&request) {
            "pdpb.PD" => Either::Left(self.pd.clone().call(request)),
            // The course's scheduler: the same messages under another name.
            "schedulerpb.Scheduler" => {
                rename_service(&mut request, "pdpb.PD");
                Either::Left(self.pd.clone().call(request))
            }
            "keyspacepb.Keyspace" => Either::Left(self.keyspace.clone().call(request)),
            "meta_storagepb.MetaStorage" => Either::Left(self.meta_storage.clone().call(request)),
            "etcdserverpb.KV" => Either::Left(self.etcd_kv.clone().call(request)),
            "etcdserverpb.Cluster" => Either::Left(self.etcd_cluster.clone().call(request)),
            "tinykv.internal.Placement" => Either::Left(self.placement.clone().call(request)),
            "tinykv.internal.RegionsRecovery" => Either::Left(self.recovery.clone().call(request)),
            "tinykv.internal.Members" => Either::Left(self.members.clone().call(request)),
            "grpc.health.v1.Health" => Either::Left(self.health.clone().call(request)),
            _ if is_grpc(&request) => Either::Right(ready(Ok(unimplemented_service(&request)))),
            _ => Either::Left(http(self.http.clone(), request)),
        }
    }
}

/// A scheduler's port, also while the process waits to become a member of one: then it says so, and refuses everything
/// else. Clones are the same.
#[derive(Clone, Debug)]
pub(crate) struct SchedulerDoor(Arc<SchedulerServices>);

#[derive(Debug)]
struct SchedulerServices {
    newcomer: MembersServer<Newcomer>,
    services: SetOnce<SchedulerMux>,
}

impl SchedulerDoor {
    /// A port on which nothing is served yet.
    pub(crate) fn new(newcomer: Newcomer) -> SchedulerDoor {
        let (newcomer, services) = (MembersServer::new(newcomer), SetOnce::new());
        SchedulerDoor(Arc::new(SchedulerServices { newcomer, services }))
    }

    /// Serves from now on.
    pub(crate) fn open(&self, services: SchedulerMux) {
        self.0.services.set(services).expect("a scheduler begins to serve once");
    }
}

impl Service<Request<Incoming>> for SchedulerDoor {
    type Response = Answer;
    type Error = Infallible;
    type Future = Answering;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Incoming>) -> Answering {
        if let Some(services) = self.0.services.get() {
            return services.answer(request);
        }
        match service_of(&request) {
            "tinykv.internal.Members" => Either::Left(self.0.newcomer.clone().call(request)),
            // PD's words.
            _ if is_grpc(&request) => {
                let status = Status::unavailable("server not started");
                Either::Right(ready(Ok(status.into_http())))
            }
            _ => Either::Left(http(probes::starting("it waits for other schedulers"), request)),
        }
    }
}

/// A mux of HTTP alone, for the status port of a store.
#[derive(Clone, Debug)]
pub(crate) struct HttpMux(pub(crate) axum::Router);

impl Service<Request<Incoming>> for HttpMux {
    type Response = Answer;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Answer, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Incoming>) -> Self::Future {
        http(self.0.clone(), request)
    }
}

fn http(
    mut router: axum::Router,
    request: Request<Incoming>,
) -> BoxFuture<'static, Result<Answer, Infallible>> {
    async move { router.call(request).await.map(|answer| answer.map(Body::new)) }.boxed()
}

/// The service in the path of a gRPC request: `/package.Service/Method`.
fn service_of<B>(request: &Request<B>) -> &str {
    request
        .uri()
        .path()
        .strip_prefix('/')
        .and_then(|path| path.split_once('/'))
        .map_or("", |(service, _)| service)
}

pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
    request
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

fn unimplemented_service<B>(request: &Request<B>) -> Answer {
    Status::unimplemented(format!("there is no {} here", request.uri().path())).into_http()
}

/// Puts another service's name into the path. The generated servers compare whole paths.
fn rename_service<B>(request: &mut Request<B>, service: &str) {
    let method = request.uri().path().rsplit('/').next().unwrap_or_default();
    let Ok(path) = HeaderValue::try_from(format!("/{service}/{method}")) else { return };
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = path.to_str().ok().and_then(|path| path.parse().ok());
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_found_by_path() {
        let request = |path: &str| Request::builder().uri(path).body(()).unwrap();
        assert_eq!(service_of(&request("/tikvpb.Tikv/RawGet")), "tikvpb.Tikv");
        assert_eq!(service_of(&request("http://host:1/tikvpb.Tikv/RawGet")), "tikvpb.Tikv");
        assert_eq!(service_of(&request("/metrics")), "");
    }

    #[test]
    fn a_renamed_service_keeps_its_method() {
        for uri in ["/schedulerpb.Scheduler/Tso", "http://127.0.0.1:2379/schedulerpb.Scheduler/Tso"]
        {
            let mut request = Request::builder().uri(uri).body(()).unwrap();
            rename_service(&mut request, "pdpb.PD");
            assert_eq!(request.uri().path(), "/pdpb.PD/Tso");
        }
    }
}
