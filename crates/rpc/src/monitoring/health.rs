//! The `grpc.health.v1.Health` service, served on every gRPC port. client-go uses it to probe a
//! store after a failed request.
//!
//! `tinykv status` also uses a health check to fetch a node's TLS report, because status ports are
//! often unreachable.

use futures_util::{StreamExt, stream};
use proto::health::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_server::Health,
};
use proto::internal::{NodeSecurity, ProbeRequest};
use tls::{Report, Security};
use tokio::sync::watch;
use tonic::{Request, Response, Status, codegen::BoxStream, metadata::MetadataValue};

use crate::net::{
    acceptor::Caller,
    listen::{Phase, until_draining},
};

/// Describes a node's TLS configuration in the response to the dashboard's probe.
pub fn node_security(security: &Security, request: &ProbeRequest) -> NodeSecurity {
    let report = request.is_detailed.then(|| security.report()).flatten();
    NodeSecurity {
        accepts_plaintext: !security.has_tls() || security.allows_plaintext(),
        tls_report: report.map(|report| report.encode()).unwrap_or_default(),
    }
}

/// Reports `SERVING` until the process starts draining.
#[derive(Clone, Debug)]
pub struct HealthService {
    /// The names of the services on this port. A health check with an empty service name applies to
    /// the whole server.
    services: &'static [&'static str],
    phase: watch::Receiver<Phase>,
}

impl HealthService {
    /// Creates a health service that reports the status of `services` based on the process phase.
    pub fn new(services: &'static [&'static str], phase: watch::Receiver<Phase>) -> HealthService {
        HealthService { services, phase }
    }

    fn status(&self) -> HealthCheckResponse {
        let status = match *self.phase.borrow() {
            Phase::Running => ServingStatus::Serving,
            Phase::Draining | Phase::Stopped => ServingStatus::NotServing,
        };
        HealthCheckResponse { status: status.into() }
    }
}

impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let wants_report = request.metadata().contains_key(Report::METADATA_KEY);
        let caller = request.extensions().get::<Caller>().filter(|_| wants_report);
        let report = caller.and_then(Caller::node_report);
        let service = request.into_inner().service;
        if !service.is_empty() && !self.services.contains(&service.as_str()) {
            return Err(Status::not_found(format!("unknown service {service}")));
        }
        let mut response = Response::new(self.status());
        if let Some(report) = report {
            let report = MetadataValue::from_bytes(report.encode().as_bytes());
            response.metadata_mut().insert_bin(Report::METADATA_KEY, report);
        }
        Ok(response)
    }

    /// Sends the current status. When the process starts draining, sends the new status and ends
    /// the stream.
    async fn watch(
        &self,
        _: Request<HealthCheckRequest>,
    ) -> Result<Response<BoxStream<HealthCheckResponse>>, Status> {
        let this = self.clone();
        let changed = stream::once(async move {
            until_draining(this.phase.clone()).await;
            Ok(this.status())
        });
        Ok(Response::new(
            stream::once(std::future::ready(Ok(self.status()))).chain(changed).boxed(),
        ))
    }
}
