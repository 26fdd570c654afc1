//! `grpc.health.v1.Health`, on every gRPC port. client-go probes stores with it after a failed request.
//!
//! `tinykv status` also fetches a node's TLS report with a health check, because status ports are often not reachable.

use futures_util::{StreamExt, stream};
use proto::health::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_server::Health,
};
use tls::Report;
use tokio::sync::watch;
use tonic::{Request, Response, Status, codegen::BoxStream, metadata::MetadataValue};

use crate::net::{
    acceptor::Caller,
    listen::{Phase, until_draining},
};

/// Says whether this process serves. It does until it drains.
#[derive(Clone, Debug)]
pub struct HealthService {
    /// The services of the port; the empty name stands for all of them.
    services: &'static [&'static str],
    phase: watch::Receiver<Phase>,
}

impl HealthService {
    /// Creates a service that reports on `services` according to the phase of the process.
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
            return Err(Status::not_found(format!("there is no {service} here")));
        }
        let mut response = Response::new(self.status());
        if let Some(report) = report {
            let report = MetadataValue::from_bytes(report.encode().as_bytes());
            response.metadata_mut().insert_bin(Report::METADATA_KEY, report);
        }
        Ok(response)
    }

    /// The status now, and once more when it changes; then the stream ends.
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
