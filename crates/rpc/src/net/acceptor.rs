//! Authenticates each connection before its first request, and authorizes each request before it
//! reaches a service.
//!
//! A TLS client must present a certificate signed by the cluster's CA, or the handshake fails.
//! Plaintext is served if no certificates are configured, or while a cluster is migrating to TLS.
//! Otherwise, each plaintext request gets a gRPC or HTTP error that explains the problem, which is
//! more helpful than a closed connection. If a roles file is configured, each request also requires
//! a role (`auth/`).
//!
//! A node that forwards a request names the original sender in a header. The receiving node
//! authorizes the request as that sender, not as the forwarding node.

use std::{
    convert::Infallible,
    fmt,
    future::{Ready, ready},
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use config::{SecuritySettings, StartError};
use futures_util::future::Either;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use tls::{PeerCheck, Security, Stream};
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{Instant, timeout},
};
use tonic::{Status, body::Body};
use tower::Service;
use types::{ApiMode, Code, limits::HANDSHAKE_TIMEOUT};

use super::{listen::Phase, mux::is_grpc};
use crate::{
    admission::large_requests::Aside,
    auth::{InSpace, Rights, Role, Space, needed_by_request},
};

/// The header that identifies the original sender of a forwarded request.
const SENDER: HeaderName = HeaderName::from_static("tinykv-sender");

/// The `SENDER` value for a plaintext client, and the prefix before a TLS client's common name.
const PLAIN: &str = "plain";
const BY_TLS: &[u8] = b"tls:";

/// The minimum interval between log records about rejected clients.
const RECORD_EVERY: Duration = Duration::from_secs(1);

/// The TLS configuration and authorization rules of a process. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The TLS configuration.
    pub security: Security,
    /// The role-based authorizer. If `None`, every accepted client has full access.
    pub rights: Option<Arc<Rights>>,
}

impl Access {
    /// Loads a server's certificates and roles file. `api` is the API mode of the cluster.
    ///
    /// # Errors
    ///
    /// Returns an error if the certificates or the roles file cannot be loaded.
    pub fn open(settings: &SecuritySettings, api: ApiMode) -> Result<Access, StartError> {
        let rights = if settings.roles_path.as_os_str().is_empty() {
            None
        } else {
            Some(Arc::new(Rights::open(&settings.roles_path, api)?))
        };
        let peers = rights.clone().map(|rights| -> PeerCheck {
            Box::new(move |name| {
                let checked = rights.check(name, Role::Peer);
                // Strip the error code, since the TLS error adds its own.
                checked.map_err(|why| why.replace(&format!(" [{}]", Code::RoleMissing), ""))
            })
        });
        let security = settings.open_with(|files| Security::open_node(files, peers))?;
        if security.has_tls() && rights.is_none() {
            tracing::warn!(
                "roles are not enforced, so every certificate of the CA has full access: set security.roles-path to the \
                 roles.toml that `tinykv cert issue` writes"
            );
        }
        Ok(Access { security, rights })
    }
}

/// Authenticates incoming connections. All ports of a process use clones of the same acceptor.
#[derive(Clone, Debug)]
pub struct Acceptor {
    access: Access,
    /// The current phase of the process.
    pub phase: watch::Receiver<Phase>,
    /// The thread pool for connections that carry large requests.
    pub aside: Aside,
    refused: Arc<Refused>,
}

impl Acceptor {
    /// Creates an acceptor.
    pub fn new(access: Access, phase: watch::Receiver<Phase>, aside: Aside) -> Acceptor {
        Acceptor { access, phase, aside, refused: Arc::default() }
    }

    /// Detects TLS or plaintext and authenticates the client. Returns `None` if the client was
    /// rejected or has disconnected.
    pub(crate) async fn admit(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Option<(Stream, Arrival)> {
        let Access { security, rights } = &self.access;
        let stream = match timeout(HANDSHAKE_TIMEOUT, security.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            // Do not log a client that simply disconnects, as TCP health probes do.
            Ok(Err(error)) if error.get_ref().is_none() => return None,
            Ok(Err(error)) => {
                self.refused.record(from, None, &error);
                return None;
            }
            Err(_) => {
                self.refused.record(from, None, &io::Error::from(io::ErrorKind::TimedOut));
                return None;
            }
        };
        let arrival = match (stream.is_tls(), security.takes_plain()) {
            (true, _) => {
                let (name, rights) = (stream.peer_name(), rights.clone());
                let (refused, security) = (Arc::clone(&self.refused), security.clone());
                Arrival::Tls(Caller(Arc::new(Known { name, from, rights, refused, security })))
            }
            (false, true) => Arrival::Plain,
            (false, false) => Arrival::Unwanted,
        };
        Some((stream, arrival))
    }
}

/// How a client connected.
#[derive(Clone, Debug)]
pub(crate) enum Arrival {
    /// A plaintext connection to a node that accepts plaintext.
    Plain,
    /// A TLS connection from an authenticated caller.
    Tls(Caller),
    /// A plaintext connection to a node that requires TLS.
    Unwanted,
}

/// The authenticated sender of a request. It is stored in the extensions of every request from a
/// TLS client.
#[derive(Clone, Debug)]
pub struct Caller(Arc<Known>);

#[derive(Debug)]
struct Known {
    name: Option<String>,
    from: SocketAddr,
    rights: Option<Arc<Rights>>,
    refused: Arc<Refused>,
    /// This node's TLS configuration.
    security: Security,
}

impl Caller {
    /// Returns an anonymous caller with full access, for tests.
    #[cfg(feature = "testing")]
    pub fn anybody() -> Caller {
        let from = SocketAddr::from(([127, 0, 0, 1], 1));
        let (refused, security) = (Arc::default(), Security::default());
        Caller(Arc::new(Known { name: None, from, rights: None, refused, security }))
    }

    /// Returns the original sender of a request that this caller forwarded, or `None` if that
    /// sender used plaintext.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED` if this caller lacks the `peer` role. Returns `UNAUTHENTICATED`
    /// if the sender used plaintext and this node requires TLS.
    fn sender(&self, said: &HeaderValue) -> Result<Option<Caller>, Status> {
        self.check(Role::Peer)?;
        let Known { from, rights, refused, security, .. } = &*self.0;
        let Some(name) = said.as_bytes().strip_prefix(BY_TLS) else {
            return if security.takes_plain() { Ok(None) } else { Err(plain_text()) };
        };
        let name = std::str::from_utf8(name).ok().filter(|name| !name.is_empty());
        Ok(Some(Caller(Arc::new(Known {
            name: name.map(str::to_owned),
            from: *from,
            rights: rights.clone(),
            refused: Arc::clone(refused),
            security: security.clone(),
        }))))
    }

    /// Returns the TLS report of the node that the caller is connected to.
    pub(crate) fn node_report(&self) -> Option<tls::Report> {
        self.0.security.report()
    }

    /// Returns whether roles are enforced for this caller.
    pub fn has_limits(&self) -> bool {
        self.0.rights.is_some()
    }

    /// Checks that the caller has `role`. Always succeeds if no roles file is configured.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED` with a message that names the missing role.
    pub fn check(&self, role: Role) -> Result<(), Status> {
        let Some(rights) = &self.0.rights else { return Ok(()) };
        rights.check(self.0.name.as_deref(), role).map_err(|why| self.refuse(why))
    }

    /// Returns the common name of the caller's certificate.
    pub fn name(&self) -> Option<&str> {
        self.0.name.as_deref()
    }

    /// Returns whether the caller has `role`. Unlike [`check`](Caller::check), this does not log a
    /// rejection.
    pub fn has_role(&self, role: Role) -> bool {
        self.0.rights.as_ref().is_none_or(|rights| rights.has_role(self.name(), role))
    }

    /// Returns the key scope that the caller is limited to, or `None` if it may access all keys.
    pub fn space(&self) -> Option<Space> {
        self.0.rights.as_ref()?.space(self.0.name.as_deref()?)
    }

    /// Logs and returns the error for a request that accesses keys outside `scope`.
    pub fn refuse_keys(&self, space: &Space) -> Status {
        let name = self.0.name.as_deref().unwrap_or_default();
        self.refuse(format!("permission denied: {name} may only access {space} [{}]", Code::RoleMissing))
    }

    /// Logs the rejection and returns `PERMISSION_DENIED`.
    pub fn refuse(&self, why: String) -> Status {
        let Known { name, from, refused, .. } = &*self.0;
        refused.record(*from, name.as_deref(), &why);
        Status::permission_denied(why)
    }
}

/// Checks `request` against its sender's key scope. Returns that scope, or `None` if the sender may
/// access all keys.
///
/// # Errors
///
/// Returns `PERMISSION_DENIED` if the request accesses keys outside the scope.
pub fn space_of<Q: InSpace>(request: &tonic::Request<Q>) -> Result<Option<Space>, Status> {
    let caller = request.extensions().get::<Caller>();
    let Some((caller, space)) = caller.and_then(|caller| Some((caller, caller.space()?))) else {
        return Ok(None);
    };
    if request.get_ref().is_in(&space) { Ok(Some(space)) } else { Err(caller.refuse_keys(&space)) }
}

/// Sets the `SENDER` header on a request that is about to be forwarded. Without it, the receiving
/// node would authorize the request with this node's role.
pub(crate) fn name_sender<B>(request: &mut Request<B>) {
    let sender = match request.extensions().get::<Caller>() {
        None => HeaderValue::from_static(PLAIN),
        Some(Caller(known)) => {
            let name = known.name.as_deref().unwrap_or_default();
            // A name that is not a valid header value is sent as an empty name, which has no role.
            HeaderValue::from_bytes(&[BY_TLS, name.as_bytes()].concat())
                .unwrap_or(HeaderValue::from_static("tls:"))
        }
    };
    request.headers_mut().insert(SENDER, sender);
}

/// Wraps a service to authorize the requests of one connection.
#[derive(Clone, Debug)]
pub(crate) struct Admitted<S> {
    pub service: S,
    pub(crate) arrival: Arrival,
}

impl<S> Service<Request<Incoming>> for Admitted<S>
where
    S: Service<Request<Incoming>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Incoming>) -> Self::Future {
        let refusal = match &self.arrival {
            Arrival::Plain => None,
            Arrival::Tls(caller) => match check(caller, &mut request) {
                Ok(()) => None,
                Err(status) if is_grpc(&request) => Some(status.into_http()),
                Err(status) => Some(sentence(StatusCode::FORBIDDEN, status.message())),
            },
            Arrival::Unwanted => Some(no_plain_text(&request)),
        };
        match refusal {
            None => Either::Left(self.service.call(request)),
            Some(refusal) => Either::Right(ready(Ok(refusal))),
        }
    }
}

/// Authorizes a request that arrived over TLS, and stores its original sender in the request
/// extensions.
fn check<B>(caller: &Caller, request: &mut Request<B>) -> Result<(), Status> {
    let sender = match request.headers_mut().remove(SENDER) {
        None => Some(caller.clone()),
        Some(said) => caller.sender(&said)?,
    };
    if let Some(sender) = sender {
        check_role(&sender, request)?;
        request.extensions_mut().insert(sender);
    }
    Ok(())
}

fn check_role<B>(caller: &Caller, request: &Request<B>) -> Result<(), Status> {
    if !caller.has_limits() {
        return Ok(());
    }
    let path = request.uri().path();
    caller.check(needed_by_request(request.method(), path, is_grpc(request)))?;
    match caller.space() {
        // Key scopes are only enforced for TiKV's protocol, so a scoped caller may not use the
        // TinyKV services.
        Some(space) if path.starts_with("/tinykvpb.") => Err(caller.refuse_keys(&space)),
        _ => Ok(()),
    }
}

/// Returns the gRPC error for a plaintext request to a node that requires TLS.
fn plain_text() -> Status {
    let code = Code::TlsMismatch;
    Status::unauthenticated(format!("requires TLS, but the request was sent in plaintext [{code}]"))
}

fn no_plain_text<B>(request: &Request<B>) -> Response<Body> {
    if is_grpc(request) {
        return plain_text().into_http();
    }
    let why = format!("this port requires TLS: use https:// [{}]", Code::TlsMismatch);
    sentence(StatusCode::BAD_REQUEST, &why)
}

fn sentence(status: StatusCode, text: &str) -> Response<Body> {
    let mut answer = Response::new(Body::new(format!("{text}\n")));
    *answer.status_mut() = status;
    answer
}

/// Logs rejected clients. The log is rate-limited so that a client cannot fill the disk.
#[derive(Debug, Default)]
struct Refused(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    next: Option<Instant>,
    left_out: u64,
}

impl Refused {
    fn record(&self, from: SocketAddr, name: Option<&str>, why: &dyn fmt::Display) {
        let mut records = self.0.lock().expect("rejection log mutex should not be poisoned");
        let now = Instant::now();
        if records.next.is_some_and(|next| now < next) {
            records.left_out += 1;
            return;
        }
        records.next = Some(now + RECORD_EVERY);
        let left_out = std::mem::take(&mut records.left_out);
        drop(records);
        tracing::warn!(%from, name = name.unwrap_or_default(), left_out, "client rejected: {why}");
    }
}
