//! The startup gate. A node opens its port before its services exist, because other nodes must
//! reach it while it joins the cluster. The node decides how to handle these early requests.

use std::{fmt::Debug, sync::Arc};

use http::Request;
use tokio::sync::SetOnce;

use super::mux::{Mux, RequestBody, ResponseFuture};

/// The services behind a [`StartupGate`].
pub trait Gated: Debug + Send + Sync + Sized + 'static {
    /// The service that is available while the gate is closed.
    type Early: Debug + Send + Sync;

    /// Routes a request that arrives at `gate`, which may be open or closed.
    fn on_request(gate: &StartupGate<Self>, request: Request<RequestBody>) -> ResponseFuture;
}

/// Serves a port whose services `S` become available later. Clones share the same gate.
#[derive(Debug)]
#[non_exhaustive]
pub struct StartupGate<S: Gated>(Arc<Shared<S>>);

#[derive(Debug)]
struct Shared<S: Gated> {
    early: S::Early,
    services: SetOnce<S>,
}

impl<S: Gated> StartupGate<S> {
    /// Creates a closed gate.
    pub fn new(early: impl Into<S::Early>) -> Self {
        StartupGate(Arc::new(Shared { early: early.into(), services: SetOnce::new() }))
    }

    /// Opens the gate.
    ///
    /// # Panics
    ///
    /// Panics if the gate is already open.
    pub fn open(&self, services: S) {
        self.0.services.set(services).expect("the startup gate should be opened only once");
    }

    /// Returns the service that does not depend on the gate being open.
    pub fn early_service(&self) -> &S::Early {
        &self.0.early
    }

    /// Returns the services, or `None` while the gate is closed.
    pub fn services(&self) -> Option<&S> {
        self.0.services.get()
    }

    /// Waits until the gate is open, and returns the services.
    pub async fn opened(&self) -> &S {
        self.0.services.wait().await
    }
}

impl<S: Gated> Clone for StartupGate<S> {
    fn clone(&self) -> Self {
        StartupGate(Arc::clone(&self.0))
    }
}

impl<S: Gated> Mux for StartupGate<S> {
    fn serve(&self, request: Request<RequestBody>) -> ResponseFuture {
        S::on_request(self, request)
    }
}
