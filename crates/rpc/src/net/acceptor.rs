//! Who comes in, and what he may do: what a port does with a connection before its first request, and with each request before
//! its service.
//!
//! Connections by TLS show a certificate of the cluster's authority, or end in the handshake. Plain text is served where there
//! are no certificates, or while a cluster moves over. Where it is not taken, each request is answered with what to do about
//! it, in the client's own language: a connection that just ends explains nothing. If names have roles (`rights/`), a request
//! needs one.
//!
//! Nodes pass some requests on to others, and say whom they have them from: that one's rights count where the request is
//! answered, and not those of the node.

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

/// Says in a request that a node passes on who has sent it.
const SENDER: HeaderName = HeaderName::from_static("tinykv-sender");

/// Its value for somebody in plain text; and what stands there before the name in a certificate.
const PLAIN: &str = "plain";
const BY_TLS: &[u8] = b"tls:";

/// The least time between two log records about who was refused.
const RECORD_EVERY: Duration = Duration::from_secs(1);

/// How a process speaks with others, and who may do what in it. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The TLS setup.
    pub security: Security,
    /// `None`: everybody may do everything who comes in.
    pub rights: Option<Arc<Rights>>,
}

impl Access {
    /// Reads a server's certificates and roles. `api` is the API mode of the cluster.
    ///
    /// # Errors
    /// The certificates or the roles can't be used.
    pub fn open(settings: &SecuritySettings, api: ApiMode) -> Result<Access, StartError> {
        let rights = if settings.roles_path.as_os_str().is_empty() {
            None
        } else {
            Some(Arc::new(Rights::open(&settings.roles_path, api)?))
        };
        let peers = rights.clone().map(|rights| -> PeerCheck {
            Box::new(move |name| {
                let checked = rights.check(name, Role::Peer);
                // The TLS error adds its own code.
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

/// What all ports of a process have in common. Clones share it.
#[derive(Clone, Debug)]
pub struct Acceptor {
    access: Access,
    /// The phase of the process.
    pub phase: watch::Receiver<Phase>,
    /// Where connections are served that have something large.
    pub aside: Aside,
    refused: Arc<Refused>,
}

impl Acceptor {
    /// Creates an acceptor.
    pub fn new(access: Access, phase: watch::Receiver<Phase>, aside: Aside) -> Acceptor {
        Acceptor { access, phase, aside, refused: Arc::default() }
    }

    /// Finds out what a client speaks, and who it is. `None`: it was refused, or is gone.
    pub(crate) async fn admit(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Option<(Stream, Arrival)> {
        let Access { security, rights } = &self.access;
        let stream = match timeout(HANDSHAKE_TIMEOUT, security.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            // Probes open a port and close it, and so do clients that think better of it.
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

/// How a connection came.
#[derive(Clone, Debug)]
pub(crate) enum Arrival {
    /// In plain text, which is fine.
    Plain,
    /// By TLS.
    Tls(Caller),
    /// In plain text, which is not taken.
    Unwanted,
}

/// Who sent a request: among the extensions of those that came by TLS.
#[derive(Clone, Debug)]
pub struct Caller(Arc<Known>);

#[derive(Debug)]
struct Known {
    name: Option<String>,
    from: SocketAddr,
    rights: Option<Arc<Rights>>,
    refused: Arc<Refused>,
    /// The TLS setup of this node.
    security: Security,
}

impl Caller {
    /// Somebody, for tests.
    #[cfg(feature = "testing")]
    pub fn anybody() -> Caller {
        let from = SocketAddr::from(([127, 0, 0, 1], 1));
        let (refused, security) = (Arc::default(), Security::default());
        Caller(Arc::new(Known { name: None, from, rights: None, refused, security }))
    }

    /// From whom this caller has a request that it passes on. `None`: from somebody in plain text.
    ///
    /// # Errors
    /// Only nodes pass requests on, and plain text only where it is taken.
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

    /// The TLS setup of the node that the caller is connected to.
    pub(crate) fn node_report(&self) -> Option<tls::Report> {
        self.0.security.report()
    }

    /// Whether there is something that it may not do.
    pub fn has_limits(&self) -> bool {
        self.0.rights.is_some()
    }

    /// Lets the caller do what needs `role`, if names have roles here.
    ///
    /// # Errors
    /// PERMISSION_DENIED, with the role that is missing.
    pub fn check(&self, role: Role) -> Result<(), Status> {
        let Some(rights) = &self.0.rights else { return Ok(()) };
        rights.check(self.0.name.as_deref(), role).map_err(|why| self.refuse(why))
    }

    /// The common name in the caller's certificate.
    pub fn name(&self) -> Option<&str> {
        self.0.name.as_deref()
    }

    /// Whether the caller has `role`. Unlike [`check`](Caller::check), this logs nothing.
    pub fn has_role(&self, role: Role) -> bool {
        self.0.rights.as_ref().is_none_or(|rights| rights.has_role(self.name(), role))
    }

    /// The keys that it may touch. `None`: all.
    pub fn space(&self) -> Option<Space> {
        self.0.rights.as_ref()?.space(self.0.name.as_deref()?)
    }

    /// A refusal of a request about other keys.
    pub fn refuse_keys(&self, space: &Space) -> Status {
        let name = self.0.name.as_deref().unwrap_or_default();
        self.refuse(format!("{name} may touch only {space} [{}]", Code::RoleMissing))
    }

    /// Logs the rejection and returns PERMISSION_DENIED.
    pub fn refuse(&self, why: String) -> Status {
        let Known { name, from, refused, .. } = &*self.0;
        refused.record(*from, name.as_deref(), &why);
        Status::permission_denied(why)
    }
}

/// The keys that whoever has sent a request may touch. `None`: all.
///
/// # Errors
/// The request is about others.
pub fn space_of<Q: InSpace>(request: &tonic::Request<Q>) -> Result<Option<Space>, Status> {
    let caller = request.extensions().get::<Caller>();
    let Some((caller, space)) = caller.and_then(|caller| Some((caller, caller.space()?))) else {
        return Ok(None);
    };
    if request.get_ref().is_in(&space) { Ok(Some(space)) } else { Err(caller.refuse_keys(&space)) }
}

/// Says in a request that is about to be passed on who has sent it. Without that the next node would look at the rights of
/// this one.
pub(crate) fn name_sender<B>(request: &mut Request<B>) {
    let sender = match request.extensions().get::<Caller>() {
        None => HeaderValue::from_static(PLAIN),
        Some(Caller(known)) => {
            let name = known.name.as_deref().unwrap_or_default();
            // What can't be said is no name, and has no rights.
            HeaderValue::from_bytes(&[BY_TLS, name.as_bytes()].concat())
                .unwrap_or(HeaderValue::from_static("tls:"))
        }
    };
    request.headers_mut().insert(SENDER, sender);
}

/// A service as one connection has it.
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

/// Looks whether whoever has sent a request that came by TLS may do what it asks for, and notes in it who that is.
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
        // Whoever has a prefix speaks TiKV's protocol, where keys are looked at.
        Some(space) if path.starts_with("/tinykvpb.") => Err(caller.refuse_keys(&space)),
        _ => Ok(()),
    }
}

/// What gRPC says to plain text where it is not taken.
fn plain_text() -> Status {
    let code = Code::TlsMismatch;
    Status::unauthenticated(format!("takes TLS only, and this request is plain text [{code}]"))
}

fn no_plain_text<B>(request: &Request<B>) -> Response<Body> {
    if is_grpc(request) {
        return plain_text().into_http();
    }
    let why = format!("this port takes TLS only: write https:// [{}]", Code::TlsMismatch);
    sentence(StatusCode::BAD_REQUEST, &why)
}

fn sentence(status: StatusCode, text: &str) -> Response<Body> {
    let mut answer = Response::new(Body::new(format!("{text}\n")));
    *answer.status_mut() = status;
    answer
}

/// Says who was refused, and why; not so often that somebody could fill the disk with it.
#[derive(Debug, Default)]
struct Refused(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    next: Option<Instant>,
    left_out: u64,
}

impl Refused {
    fn record(&self, from: SocketAddr, name: Option<&str>, why: &dyn fmt::Display) {
        let mut records = self.0.lock().expect("no code under this lock panics");
        let now = Instant::now();
        if records.next.is_some_and(|next| now < next) {
            records.left_out += 1;
            return;
        }
        records.next = Some(now + RECORD_EVERY);
        let left_out = std::mem::take(&mut records.left_out);
        drop(records);
        tracing::warn!(%from, name = name.unwrap_or_default(), left_out, "somebody was refused: {why}");
    }
}
