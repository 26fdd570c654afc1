//! Authenticates each connection before its first request, and authorizes each request before it
//! reaches a service.
//!
//! A TLS client must present a certificate signed by the cluster's CA, or the handshake fails.
//! Plaintext is served if no certificates are configured, or while a cluster is migrating to TLS. A
//! node that requires TLS responds to each plaintext request with a gRPC or HTTP error, because an
//! explanation is more helpful than a closed connection. Each request over TLS also requires a role
//! (`auth/`).
//!
//! The liveness and readiness probes are the only exception, because a kubelet or a load balancer
//! has no client certificate. A plaintext probe gets the verdict without the reasons.
//!
//! A node that forwards a request names the original sender in a header. The receiving node
//! authorizes the request with the original sender's role, not with the forwarding node's role.

use std::{
    convert::Infallible, fmt, future::ready, io, net::SocketAddr, sync::Arc, time::Duration,
};

use config::{SecuritySettings, StartError};
use futures_util::{FutureExt as _, TryFutureExt as _, future::Either};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, service::Service};
use runtime::LogLimiter;
use tls::{Claim, Identity, PeerCheck, Security, Stream};
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{Instant, timeout},
};
use tonic::{Status, body::Body};
use types::{ApiMode, Code, limits::HANDSHAKE_TIMEOUT, sync::Mutex};

use super::links::Links;
use super::{
    connections::{ClientConnection, Slot},
    listen::Phase,
    mux::{Mux, RequestBody, ResponseFuture, is_grpc},
    streams::Opener,
    windows::Windows,
};
use crate::{
    admission::large_requests::LargeRequestPool,
    auth::{Authorizer, InScope, KeyScope, Revocation, Role, role_for_request},
    methods,
    monitoring::probes,
};

/// The header that identifies the original sender of a forwarded request.
const SENDER: HeaderName = HeaderName::from_static("tinykv-sender");

/// The header with the role in the original sender's certificate, unless that is unrestricted.
const SENDER_ROLE: HeaderName = HeaderName::from_static("tinykv-sender-role");

/// The `SENDER` header is `PLAINTEXT` for a plaintext client. For a TLS client, it is `TLS_PREFIX`
/// followed by the client's common name.
const PLAINTEXT: &str = "plain";
const TLS_PREFIX: &[u8] = b"tls:";

/// The minimum interval between log records about rejected clients.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The TLS configuration and authorization rules of a process. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The TLS configuration.
    pub security: Security,
    /// The role-based authorizer, or `None` without TLS.
    pub authorizer: Option<Arc<Authorizer>>,
}

impl Access {
    /// Loads a server's certificates and roles file. `api` is the API mode of the cluster.
    ///
    /// # Errors
    ///
    /// Returns an error if the certificates or the roles file cannot be loaded, or if the role of
    /// the node's own certificate is unknown.
    pub fn open(settings: &SecuritySettings, api: ApiMode) -> Result<Access, StartError> {
        let has_roles_file = !settings.roles_path.as_os_str().is_empty();
        let authorizer = if has_roles_file {
            Authorizer::open(&settings.roles_path, api)?
        } else if settings.ca_path.as_os_str().is_empty() {
            return Ok(Access { security: settings.open()?, authorizer: None });
        } else {
            Authorizer::by_certificates(&settings.ca_path, api)?
        };
        let authorizer = Arc::new(authorizer);

        let roles = Arc::clone(&authorizer);
        let peers: PeerCheck = Box::new(move |identity| {
            let checked = roles.check(identity, Role::Peer);
            // Strip the error code, since the TLS error adds its own.
            checked.map_err(|reason| reason.replace(&format!(" [{}]", Code::RoleMissing), ""))
        });
        let security = settings.open_with(|files| Security::open_node(files, Some(peers)))?;

        // The other certificates are probably as old. A node that started would reject them all,
        // and a rolling upgrade would take the cluster down.
        let lacks_role = |own: Identity| !authorizer.has_role(&own, Role::Read);
        if !has_roles_file && security.identity().is_some_and(lacks_role) {
            let file = settings.cert_path.display();
            let message = format!("{file} holds no role, and security.roles-path is not set");
            return Err(StartError::new(Code::InvalidSetting, message).with_remedy(
                "set security.roles-path to a copy of the roles.toml that `tinykv cert issue` \
                 wrote, or reissue the certificates of all nodes and clients",
            ));
        }
        Ok(Access { security, authorizer: Some(authorizer) })
    }
}

/// Authenticates incoming connections. All ports of a process use clones of the same acceptor.
#[derive(Clone, Debug)]
pub struct Acceptor {
    access: Access,
    /// The current phase of the process.
    pub phase: watch::Receiver<Phase>,
    /// The thread pool for connections that carry large requests.
    pub large_request_pool: LargeRequestPool,
    /// The service for [links](super::links), if the port accepts them.
    pub(super) links: Option<Links>,
    /// Without windows, the port has the default request window and accepts no bulk connections.
    pub(super) windows: Option<Windows>,
    rejections: Arc<RejectionLog>,
}

impl Acceptor {
    /// Creates an acceptor.
    pub fn new(
        access: Access,
        phase: watch::Receiver<Phase>,
        large_request_pool: LargeRequestPool,
    ) -> Acceptor {
        let rejections = Arc::default();
        Acceptor { access, phase, large_request_pool, links: None, windows: None, rejections }
    }

    /// Returns an acceptor that also accepts links.
    pub fn with_links(self, links: Links) -> Acceptor {
        Acceptor { links: Some(links), ..self }
    }

    /// Returns an acceptor that uses `windows`, and also accepts bulk connections.
    pub fn with_windows(self, windows: Windows) -> Acceptor {
        Acceptor { windows: Some(windows), ..self }
    }

    /// Detects TLS or plaintext and authenticates the client. Returns `None` if the client was
    /// rejected or has disconnected.
    pub(crate) async fn admit(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Option<(Stream, ConnectionKind)> {
        let Access { security, authorizer } = &self.access;
        let stream = match timeout(HANDSHAKE_TIMEOUT, security.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            // Do not log a client that simply disconnects, as TCP health probes do.
            Ok(Err(error)) if error.get_ref().is_none() => return None,
            Ok(Err(error)) => {
                self.rejections.record(from, None, &error);
                return None;
            }
            Err(_) => {
                self.rejections.record(from, None, &io::Error::from(io::ErrorKind::TimedOut));
                return None;
            }
        };

        let kind = if let Some(identity) = stream.peer_identity() {
            ConnectionKind::Tls(Caller(Arc::new(CallerInfo {
                identity,
                from,
                authorizer: authorizer.clone(),
                rejections: Arc::clone(&self.rejections),
                security: security.clone(),
            })))
        } else if security.allows_plaintext() {
            ConnectionKind::Plaintext
        } else {
            ConnectionKind::RejectedPlaintext
        };
        Some((stream, kind))
    }
}

/// How a client connected.
#[derive(Clone, Debug)]
pub(crate) enum ConnectionKind {
    /// A plaintext connection to a node that accepts plaintext.
    Plaintext,
    /// A TLS connection from an authenticated caller.
    Tls(Caller),
    /// A plaintext connection to a node that requires TLS.
    RejectedPlaintext,
}

impl ConnectionKind {
    /// Starts watching the client's access.
    pub(super) fn revocation(&self) -> Revocation {
        let ConnectionKind::Tls(Caller(info)) = self else { return Revocation::default() };
        let watch = |authorizer| Revocation::new(authorizer, &info.identity);
        info.authorizer.as_ref().map(watch).unwrap_or_default()
    }
}

/// The authenticated sender of a request. Every request from a TLS client has a `Caller` in its
/// extensions.
#[derive(Clone, Debug)]
pub struct Caller(Arc<CallerInfo>);

#[derive(Debug)]
struct CallerInfo {
    identity: Identity,
    from: SocketAddr,
    authorizer: Option<Arc<Authorizer>>,
    rejections: Arc<RejectionLog>,
    /// This node's TLS configuration.
    security: Security,
}

impl Caller {
    /// Returns an anonymous caller with full access, for tests.
    #[cfg(feature = "testing")]
    pub fn anonymous() -> Caller {
        let from = SocketAddr::from(([127, 0, 0, 1], 1));
        let rejections = Arc::default();
        let security = Security::default();
        let identity = Identity::default();
        Caller(Arc::new(CallerInfo { identity, from, authorizer: None, rejections, security }))
    }

    /// Returns the original sender of a request that this caller forwarded, or `None` if the
    /// original sender used plaintext.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED` if this caller lacks the `peer` role. Returns `UNAUTHENTICATED`
    /// if the original sender used plaintext and this node requires TLS.
    fn forwarded_sender(
        &self,
        header: &HeaderValue,
        role: Option<&HeaderValue>,
    ) -> Result<Option<Caller>, Status> {
        self.check(Role::Peer)?;
        let CallerInfo { from, authorizer, rejections, security, .. } = &*self.0;
        let Some(name) = header.as_bytes().strip_prefix(TLS_PREFIX) else {
            return if security.allows_plaintext() { Ok(None) } else { Err(plaintext_status()) };
        };
        let name = std::str::from_utf8(name).ok().filter(|name| !name.is_empty());
        let parse = |role: &HeaderValue| Claim::parse(role.to_str().unwrap_or_default());
        let claim = role.map_or(Claim::Unrestricted, parse);
        Ok(Some(Caller(Arc::new(CallerInfo {
            identity: Identity { name: name.map(str::to_owned), claim },
            from: *from,
            authorizer: authorizer.clone(),
            rejections: Arc::clone(rejections),
            security: security.clone(),
        }))))
    }

    /// Returns the TLS report of this node. The report describes the node's own certificates, not
    /// the caller's.
    pub(crate) fn node_report(&self) -> Option<tls::Report> {
        self.0.security.report()
    }

    /// Returns whether roles are enforced for this caller.
    pub fn has_limits(&self) -> bool {
        self.0.authorizer.as_ref().is_some_and(|authorizer| authorizer.restricts(&self.0.identity))
    }

    /// Checks that the caller has `role`.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED` with a message that names the missing role.
    pub fn check(&self, role: Role) -> Result<(), Status> {
        let Some(authorizer) = &self.0.authorizer else { return Ok(()) };
        authorizer.check(&self.0.identity, role).map_err(|reason| self.reject(reason))
    }

    /// Returns the common name of the caller's certificate.
    pub fn name(&self) -> Option<&str> {
        self.0.identity.name.as_deref()
    }

    /// Returns whether the caller has `role`. Unlike [`check`](Caller::check), this does not log a
    /// rejection.
    pub fn has_role(&self, role: Role) -> bool {
        self.0
            .authorizer
            .as_ref()
            .is_none_or(|authorizer| authorizer.has_role(&self.0.identity, role))
    }

    /// Returns the key scope that the caller is limited to, or `None` if the caller may access all
    /// keys.
    pub fn scope(&self) -> Option<KeyScope> {
        self.0.authorizer.as_ref()?.key_scope(&self.0.identity)
    }

    /// Logs and returns the error for a request that accesses keys outside `scope`.
    pub fn reject_out_of_scope(&self, scope: &KeyScope) -> Status {
        let name = self.name().unwrap_or_default();
        self.reject(format!(
            "permission denied: {name} may only access {scope} [{}]",
            Code::RoleMissing
        ))
    }

    /// Logs the rejection and returns `PERMISSION_DENIED`.
    pub fn reject(&self, reason: String) -> Status {
        self.0.rejections.record(self.0.from, self.name(), &reason);
        Status::permission_denied(reason)
    }
}

/// Checks `request` against its sender's key scope. Returns the scope, or `None` if the sender may
/// access all keys.
///
/// # Errors
///
/// Returns `PERMISSION_DENIED` if the request accesses keys outside the scope.
pub fn check_scope<Q: InScope>(request: &tonic::Request<Q>) -> Result<Option<KeyScope>, Status> {
    let Some(caller) = request.extensions().get::<Caller>() else { return Ok(None) };
    let Some(scope) = caller.scope() else { return Ok(None) };
    if request.get_ref().is_in(&scope) {
        Ok(Some(scope))
    } else {
        Err(caller.reject_out_of_scope(&scope))
    }
}

/// Sets the sender headers on a request that is about to be forwarded. Without them, the
/// receiving node would authorize the request with this node's role.
pub fn set_sender_header<B>(request: &mut Request<B>) {
    let sender = match request.extensions().get::<Caller>() {
        None => HeaderValue::from_static(PLAINTEXT),
        Some(Caller(info)) => {
            let name = info.identity.name.as_deref().unwrap_or_default();
            // If the common name is not a valid header value, send an empty name. An empty name has
            // no role.
            HeaderValue::from_bytes(&[TLS_PREFIX, name.as_bytes()].concat())
                .unwrap_or(HeaderValue::from_static("tls:"))
        }
    };
    request.headers_mut().insert(SENDER, sender);

    let role = match request.extensions().get::<Caller>().map(|caller| &caller.0.identity.claim) {
        None | Some(Claim::Unrestricted) => None,
        Some(Claim::Granted(grant)) => Some(grant.to_string()),
        Some(Claim::Unknown) => Some("unknown".to_owned()),
    };
    request.headers_mut().remove(SENDER_ROLE);
    if let Some(role) = role {
        let role = HeaderValue::try_from(role).expect("a formatted grant should be ASCII");
        request.headers_mut().insert(SENDER_ROLE, role);
    }
}

/// Wraps a mux to authorize the requests of one connection.
pub(crate) struct AuthorizingService {
    pub(crate) mux: Arc<dyn Mux>,
    pub(crate) kind: ConnectionKind,
    pub(crate) from: SocketAddr,
    pub(crate) slot: Arc<Slot>,
}

impl AuthorizingService {
    fn authorize_and_serve(&self, mut request: Request<RequestBody>) -> ResponseFuture {
        // Authorization removes the header.
        let opener = methods::is_streaming_rpc(request.uri().path()).then(|| {
            if request.headers().contains_key(SENDER) { Opener::Forwarder } else { Opener::Client }
        });

        let rejection = match &self.kind {
            ConnectionKind::Plaintext => None,
            ConnectionKind::Tls(caller) => match authorize(caller, &mut request) {
                Ok(()) => None,
                Err(status) if is_grpc(&request) => Some(status.into_http()),
                Err(status) => Some(text_response(StatusCode::FORBIDDEN, status.message())),
            },
            ConnectionKind::RejectedPlaintext if is_probe(&request) => {
                // Headers can select a gRPC service, or have the request forwarded.
                request.headers_mut().clear();
                return Either::Left(self.mux.serve(request).map_ok(verdict_only).boxed());
            }
            ConnectionKind::RejectedPlaintext => Some(reject_plaintext(&request)),
        };

        if let Some(rejection) = rejection {
            return Either::Right(ready(Ok(rejection)));
        }

        match opener.map(|opener| self.slot.open_stream(opener)) {
            None => self.serve(request),
            Some(Ok(stream)) => hold_until_response_ends(self.serve(request), stream),
            Some(Err(status)) => Either::Right(ready(Ok(status.into_http()))),
        }
    }

    /// Serves an authorized request, and records it for the connection limit.
    fn serve(&self, request: Request<RequestBody>) -> ResponseFuture {
        if request.version() == Version::HTTP_2 {
            if methods::is_peer_rpc(request.uri().path()) {
                self.slot.mark_as_peer();
            }
            return self.mux.serve(request);
        }

        // HTTP/1 bypasses `Handlers`, so the response body keeps the connection busy.
        let in_flight = self.slot.start_request();
        hold_until_response_ends(self.mux.serve(request), in_flight)
    }
}

/// Drops `guard` when the body of the response has been sent, or when the request is cancelled.
fn hold_until_response_ends(
    response: ResponseFuture,
    guard: impl Send + 'static,
) -> ResponseFuture {
    let hold = move |error: Status| {
        let _held = &guard;
        error
    };
    let track = |response: Response<Body>| response.map(|body| Body::new(body.map_err(hold)));
    Either::Left(response.map_ok(track).boxed())
}

/// The address of the client. Every HTTP request other than gRPC has it in its extensions.
#[derive(Clone, Copy, Debug)]
pub struct RemoteAddr(pub SocketAddr);

impl Service<Request<Incoming>> for AuthorizingService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, mut request: Request<Incoming>) -> ResponseFuture {
        // A gRPC client expects an early response, and may never end its stream.
        if is_grpc(&request) {
            return self.authorize_and_serve(request.map(RequestBody::from));
        }

        request.extensions_mut().insert(RemoteAddr(self.from));
        request.extensions_mut().insert(ClientConnection(Arc::clone(&self.slot)));
        RequestBody::serve_http(request, |request| self.authorize_and_serve(request))
    }
}

/// Authorizes a request that arrived over TLS, and stores its original sender in the request
/// extensions.
fn authorize<B>(caller: &Caller, request: &mut Request<B>) -> Result<(), Status> {
    let sender = match request.headers_mut().remove(SENDER) {
        None => Some(caller.clone()),
        Some(header) => caller.forwarded_sender(&header, request.headers().get(SENDER_ROLE))?,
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
    caller.check(role_for_request(request.method(), path, is_grpc(request)))?;
    match caller.scope() {
        // Only the TiKV services enforce key scopes, so a prefix-limited caller may not use the
        // `tinykvpb` services.
        Some(scope) if path.starts_with("/tinykvpb.") => Err(caller.reject_out_of_scope(&scope)),
        _ => Ok(()),
    }
}

/// Returns the gRPC error for a plaintext request to a node that requires TLS. The message has no
/// subject, because clients put the node's address in front of it.
fn plaintext_status() -> Status {
    let code = Code::TlsMismatch;
    Status::unauthenticated(format!("requires TLS, but the request was sent in plaintext [{code}]"))
}

/// Returns whether `request` is a liveness or readiness probe. The HTTP version excludes a store's
/// gRPC port, which has no probes.
fn is_probe<B>(request: &Request<B>) -> bool {
    request.version() < Version::HTTP_2
        && matches!(*request.method(), Method::GET | Method::HEAD)
        && probes::PATHS.contains(&request.uri().path())
}

/// Removes the reasons from a probe's response, because they name addresses, IDs and files.
fn verdict_only(response: Response<Body>) -> Response<Body> {
    let status = response.status();
    text_response(status, if status.is_success() { "ok" } else { "not ready" })
}

fn reject_plaintext<B>(request: &Request<B>) -> Response<Body> {
    if is_grpc(request) {
        return plaintext_status().into_http();
    }
    let reason = format!("this port requires TLS: use https:// [{}]", Code::TlsMismatch);
    text_response(StatusCode::BAD_REQUEST, &reason)
}

fn text_response(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::new(format!("{text}\n")));
    *response.status_mut() = status;
    response
}

/// Logs rejected clients. The log is rate-limited so that a client cannot fill the disk.
#[derive(Debug)]
struct RejectionLog {
    limiter: Mutex<LogLimiter>,
    created_at: Instant,
}

impl Default for RejectionLog {
    fn default() -> RejectionLog {
        let limiter = Mutex::new(LogLimiter::new(1, REJECTION_LOG_INTERVAL));
        RejectionLog { limiter, created_at: Instant::now() }
    }
}

impl RejectionLog {
    fn record(&self, from: SocketAddr, name: Option<&str>, reason: &dyn fmt::Display) {
        let Some(suppressed) = self.limiter.lock().admit(self.created_at.elapsed()) else { return };
        let suppressed = (suppressed > 0).then_some(suppressed);
        let name = name.unwrap_or_default();
        tracing::warn!(%from, name, suppressed, "client rejected: {reason}");
    }
}
