//! Routes requests on a scheduler's port to its gRPC services or its HTTP API.

use std::{future::ready, sync::Arc};

use futures_util::future::Either;
use http::Request;
use proto::{
    etcdserverpb::{
        cluster_server::ClusterServer, kv_server::KvServer, lease_server::LeaseServer,
        maintenance_server::MaintenanceServer,
    },
    health::health_server::HealthServer,
    internal::{
        members_server::MembersServer, placement_server::PlacementServer,
        regions_recovery_server::RegionsRecoveryServer,
    },
    keyspacepb::keyspace_server::KeyspaceServer,
    meta_storagepb::meta_storage_server::MetaStorageServer,
    pdpb::pd_server::PdServer,
    resource_manager::resource_manager_server::ResourceManagerServer,
};
use rpc::{
    monitoring::{health::HealthService, probes},
    net::{
        gate::{Gated, StartupGate},
        mux::{
            RequestBody, ResponseFuture, is_grpc, rename_service, serve_http, service_of,
            unimplemented_service,
        },
        web_guard::Guard,
    },
};
use tonic::{Status, body::Body};
use tower::Service;

use super::{
    etcd::{EtcdService, WATCH_PATH},
    keyspace::KeyspaceService,
    pd::PdService,
    placement::PlacementService,
    regions_recovery::RegionsRecoveryService,
    resource_groups::ResourceGroupService,
};
use crate::{
    members::{Forwarder, MembersService, join::JoiningService},
    web,
};

/// The services on a scheduler's port. gRPC requests are routed by path, and all other requests go
/// to the HTTP API.
#[derive(Clone, Debug)]
pub(crate) struct SchedulerMux {
    pub(crate) pd: PdServer<PdService>,
    pub(crate) keyspace: KeyspaceServer<KeyspaceService>,
    pub(crate) meta_storage: MetaStorageServer<ResourceGroupService>,
    pub(crate) resource_manager: ResourceManagerServer<ResourceGroupService>,
    pub(crate) etcd_kv: KvServer<EtcdService>,
    pub(crate) etcd_lease: LeaseServer<EtcdService>,
    pub(crate) etcd_watch: Arc<EtcdService>,
    pub(crate) etcd_cluster: ClusterServer<EtcdService>,
    pub(crate) etcd_maintenance: MaintenanceServer<EtcdService>,
    pub(crate) placement: PlacementServer<PlacementService>,
    pub(crate) recovery: RegionsRecoveryServer<RegionsRecoveryService>,
    pub(crate) members: MembersServer<MembersService>,
    pub(crate) health: HealthServer<HealthService>,
    pub(crate) http: axum::Router,
    pub(crate) forward: Forwarder,
    pub(crate) guard: Guard,
}

impl SchedulerMux {
    /// Service names that the gRPC health check accepts.
    pub(crate) const SERVICES: &[&str] = &[
        "pdpb.PD",
        "schedulerpb.Scheduler",
        "keyspacepb.Keyspace",
        "meta_storagepb.MetaStorage",
        "resource_manager.ResourceManager",
        "etcdserverpb.KV",
        "etcdserverpb.Lease",
        "etcdserverpb.Watch",
        "etcdserverpb.Cluster",
        "etcdserverpb.Maintenance",
    ];

    fn route(&self, request: Request<RequestBody>) -> ResponseFuture {
        // A web page can also reach the gRPC services, which ignore the content type.
        if let Some(rejection) = self.guard.check_browser(&request) {
            return Either::Right(ready(Ok(rejection.map(Body::new))));
        }

        let forwarded = if is_grpc(&request) {
            self.forward.forward_grpc(request)
        } else {
            self.forward.forward_http(request)
        };
        match forwarded {
            Ok(response) => Either::Left(response),
            Err(local_request) => self.serve_locally(local_request),
        }
    }

    fn serve_locally(&self, mut request: Request<RequestBody>) -> ResponseFuture {
        match service_of(&request) {
            "pdpb.PD" => Either::Left(self.pd.clone().call(request)),
            // The TinyKV course's scheduler service uses PD's messages under a different service
            // name.
            "schedulerpb.Scheduler" => {
                rename_service(&mut request, "pdpb.PD");
                Either::Left(self.pd.clone().call(request))
            }
            "keyspacepb.Keyspace" => Either::Left(self.keyspace.clone().call(request)),
            "meta_storagepb.MetaStorage" => Either::Left(self.meta_storage.clone().call(request)),
            "resource_manager.ResourceManager" => {
                Either::Left(self.resource_manager.clone().call(request))
            }
            "etcdserverpb.KV" => Either::Left(self.etcd_kv.clone().call(request)),
            "etcdserverpb.Lease" => Either::Left(self.etcd_lease.clone().call(request)),
            "etcdserverpb.Watch" if request.uri().path() == WATCH_PATH => {
                Either::Left(self.etcd_watch.serve_watch(request.map(Body::new)))
            }
            "etcdserverpb.Cluster" => Either::Left(self.etcd_cluster.clone().call(request)),
            "etcdserverpb.Maintenance" => Either::Left(self.etcd_maintenance.clone().call(request)),
            "tinykv.internal.Placement" => Either::Left(self.placement.clone().call(request)),
            "tinykv.internal.RegionsRecovery" => Either::Left(self.recovery.clone().call(request)),
            "tinykv.internal.Members" => Either::Left(self.members.clone().call(request)),
            "grpc.health.v1.Health" => Either::Left(self.health.clone().call(request)),
            web::CONSOLE_SERVICE => Either::Left(serve_http(self.http.clone(), request)),
            _ if is_grpc(&request) => Either::Right(ready(Ok(unimplemented_service(&request)))),
            _ => Either::Left(serve_http(self.http.clone(), request)),
        }
    }
}

/// Guards the scheduler's port during startup. The gate is closed until the process has joined a
/// scheduler group, and then passes every request to [`SchedulerMux`]. Clones share state.
///
/// While closed, the gate responds to `Introduce` calls with a cluster ID of 0, meaning "no cluster
/// yet", and rejects other calls.
pub(crate) type SchedulerGate = StartupGate<SchedulerMux>;

impl Gated for SchedulerMux {
    type Early = MembersServer<JoiningService>;

    fn on_request(gate: &SchedulerGate, request: Request<RequestBody>) -> ResponseFuture {
        if let Some(services) = gate.services() {
            return services.route(request);
        }

        match service_of(&request) {
            "tinykv.internal.Members" => Either::Left(gate.early_service().clone().call(request)),
            // PD returns the same message while it is starting.
            _ if is_grpc(&request) => {
                let status = Status::unavailable("server not started");
                Either::Right(ready(Ok(status.into_http())))
            }
            _ => {
                let router = probes::starting(|| "waiting for other schedulers".to_owned());
                Either::Left(serve_http(router, request))
            }
        }
    }
}

impl From<JoiningService> for MembersServer<JoiningService> {
    fn from(service: JoiningService) -> Self {
        MembersServer::new(service)
    }
}
