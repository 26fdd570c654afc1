//! Protects HTTP routes from other machines and from other web sites.
//!
//! A browser sends requests on behalf of any page that it shows, with the user's network position
//! and client certificate. A page can reach a server in two ways:
//!
//! - It sends a *cross-origin request*, such as a form POST. The headers `Origin` and
//!   `Sec-Fetch-Site` reveal this, and a page cannot forge them.
//! - It uses *DNS rebinding*: its own host name starts to resolve to the server's address. The
//!   requests are then same-origin, and only the unknown name in `Host` reveals them.
//!
//! [`protect`] applies every check to the dashboard and the JSON API. The PD routes and the stores'
//! status port have clients that use any host name from any machine, so only browsers are checked
//! there ([`Guard::check_browser`]). No response has CORS headers.

mod hosts;
mod problem;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
    response::{IntoResponse, Response},
};
use config::Config;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use types::Code;

use super::acceptor::{Caller, RemoteAddr};
use hosts::{Host, KnownHosts};
pub use problem::Problem;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
const SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// The rules for the HTTP requests of one server. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Guard {
    hosts: Arc<KnownHosts>,
    allows_remote: bool,
}

/// Guards every route of `router`. `address` is the address that the scheduler advertises.
///
/// A request must come from this machine or use TLS, name a known host, and not come from another
/// web site. Routes outside `/api/v1/` belong to the dashboard, and also reject a caller with a key
/// prefix. The router's fallback is not guarded.
pub fn protect(router: Router, config: &Config, address: &str) -> Router {
    let guard = Guard::new(config, address);
    let router = with_check(router, move |request| guard.check_all(request));
    if !router.has_routes() {
        return router;
    }
    router.route_layer(middleware::map_response(async |mut response: Response| {
        // Browsers send no `Sec-Fetch-Site` to a plaintext address on another machine. These
        // headers stop a page from loading a response from there as a script or an image.
        let headers = response.headers_mut();
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
        response
    }))
}

/// Applies [`Guard::check_browser`] to every route of `router`. `address` is the address that the
/// server advertises.
pub fn protect_from_browsers(router: Router, config: &Config, address: &str) -> Router {
    let guard = Guard::new(config, address);
    with_check(router, move |request| guard.check_if_browser(request))
}

/// Rejects the requests that a page of another web site sends to any route of `router`. A user may
/// still follow a link to a route.
///
/// This check also works for a request that another scheduler member has forwarded, and that has
/// therefore lost its `Host`. It does not detect DNS rebinding.
pub fn reject_cross_origin(router: Router) -> Router {
    with_check(router, |request| check_origin(request, Scheme::Any, Links::Allowed))
}

impl Guard {
    /// Creates the guard of a server that advertises `address`.
    pub fn new(config: &Config, address: &str) -> Guard {
        let hosts = Arc::new(KnownHosts::new(config, address));
        Guard { hosts, allows_remote: config.http.allow_remote }
    }

    /// Returns the rejection for a browser's request that comes from another web site or names an
    /// unknown host. Returns `None` for any other request.
    ///
    /// A scheduler must call this method before it forwards the request to its leader, because
    /// forwarding replaces `Host`.
    pub fn check_browser<B>(&self, request: &http::Request<B>) -> Option<Response> {
        let head = Head::of(request);
        self.check_if_browser(&head).err().map(|problem| head.reject(problem))
    }

    fn check_if_browser(&self, request: &Head<'_>) -> Result<(), Problem> {
        if !is_browser(request.headers) {
            return Ok(());
        }
        let scheme = self.check_host(request)?;
        check_origin(request, scheme, Links::Allowed)
    }

    fn check_all(&self, request: &Head<'_>) -> Result<(), Problem> {
        self.check_machine(request)?;
        let scheme = self.check_host(request)?;
        if request.uri.path().starts_with("/api/v1/") {
            return check_origin(request, scheme, Links::Rejected);
        }
        check_origin(request, scheme, Links::Allowed)?;
        request.caller().map_or(Ok(()), check_has_all_keys)
    }

    fn check_machine(&self, request: &Head<'_>) -> Result<(), Problem> {
        // A dual-stack listener reports an IPv4 client as `::ffff:127.0.0.1`.
        let from = request.extensions.get::<RemoteAddr>().map(|from| from.0.ip().to_canonical());
        if request.caller().is_some()
            || self.allows_remote
            || from.is_some_and(|from| from.is_loopback())
        {
            return Ok(());
        }
        let from = from.map_or("an unknown address".to_owned(), |from| from.to_string());
        Err(forbidden(format!("rejected a plaintext request from {from}"))
            .with_cause("Without TLS, the dashboard and the JSON API serve only loopback clients.")
            .with_remedy(
                "connect with a TLS certificate or through an SSH tunnel, or set \
                 http.allow-remote = true",
            ))
    }

    /// Checks the host that the request names. Returns the schemes that its origin may have.
    fn check_host(&self, request: &Head<'_>) -> Result<Scheme, Problem> {
        let unknown = |detail: String, remedy: String| {
            forbidden(detail)
                .with_cause(
                    "A web page can reach this server under the page's own host name (DNS \
                     rebinding), so the server accepts only known host names.",
                )
                .with_remedy(remedy)
        };

        let Some(host) = request.host() else {
            return Err(unknown(
                "rejected a request without exactly one valid Host header".to_owned(),
                "send an IP address, localhost or a name in http.allowed-hosts as Host".to_owned(),
            ));
        };

        let is_tls = request.caller().is_some();
        if self.hosts.is_listed(&host) && !is_tls {
            // A reverse proxy may have terminated TLS.
            Ok(Scheme::Any)
        } else if is_tls && (self.hosts.contains(&host) || self.hosts.is_certified(&host)) {
            Ok(Scheme::Https)
        } else if self.hosts.contains(&host) {
            Ok(Scheme::Http)
        } else {
            Err(unknown(
                format!("rejected a request for the unknown host {}", host.name),
                format!("use the server's IP address, or add {} to http.allowed-hosts", host.name),
            ))
        }
    }
}

/// The parts of a request that the checks read.
struct Head<'a> {
    method: &'a Method,
    uri: &'a http::Uri,
    headers: &'a HeaderMap,
    extensions: &'a http::Extensions,
}

impl<'a> Head<'a> {
    fn of<B>(request: &'a http::Request<B>) -> Head<'a> {
        let method = request.method();
        let uri = request.uri();
        Head { method, uri, headers: request.headers(), extensions: request.extensions() }
    }

    fn caller(&self) -> Option<&Caller> {
        self.extensions.get()
    }

    /// Returns the host in `Host` and in the URI's authority. Returns `None` if the request names
    /// no host, a malformed one or several different ones.
    fn host(&self) -> Option<Host> {
        let in_uri = self.uri.authority().map(|authority| Host::parse(authority.as_str()));
        let in_headers = self.headers.get_all(header::HOST).iter();
        let mut hosts = in_headers.map(|value| Host::parse(value.to_str().ok()?)).chain(in_uri);
        let first = hosts.next()??;
        hosts.all(|other| other.as_ref() == Some(&first)).then_some(first)
    }

    fn has(&self, name: HeaderName, value: &str) -> bool {
        self.headers.get(name).is_some_and(|found| found == value)
    }

    /// Builds the response for `problem`. A browser that asks for a page gets text, because some
    /// browsers would download `application/problem+json`.
    fn reject(&self, problem: Problem) -> Response {
        let accept = self.headers.get(header::ACCEPT).map(HeaderValue::as_bytes);
        let response = if accept.is_some_and(|accept| accept.starts_with(b"text/html")) {
            problem.into_text()
        } else {
            problem.into_response()
        };
        // The body quotes the request's headers, so a browser must never treat it as a page.
        let headers = [
            (header::CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        (headers, response).into_response()
    }
}

/// The schemes that the request's own origin may have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
    Any,
}

/// Whether a user may open a route by following a link on another web site.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Links {
    Allowed,
    Rejected,
}

fn with_check(
    router: Router,
    check: impl Fn(&Head<'_>) -> Result<(), Problem> + Clone + Send + Sync + 'static,
) -> Router {
    if !router.has_routes() {
        return router;
    }
    // `layer` would also wrap the fallback, which a merged router shares with unguarded routes.
    router.route_layer(middleware::from_fn(move |request: Request, next: Next| {
        let head = Head::of(&request);
        let rejection = check(&head).err().map(|problem| head.reject(problem));
        async move {
            match rejection {
                Some(rejection) => rejection,
                None => next.run(request).await,
            }
        }
    }))
}

fn check_origin(request: &Head<'_>, scheme: Scheme, links: Links) -> Result<(), Problem> {
    let cross_origin = |detail: String| {
        forbidden(detail)
            .with_cause("A page of another web site must not use this server through a browser.")
            .with_remedy(
                "send the request from a program or from the same origin; no setting allows other \
                 origins, so a reverse proxy must keep Host and be named in http.allowed-hosts",
            )
    };

    for origin in request.headers.get_all(header::ORIGIN) {
        let origin = String::from_utf8_lossy(origin.as_bytes());
        if !request.host().is_some_and(|host| is_origin_of(&origin, &host, scheme)) {
            return Err(cross_origin(format!("rejected a request from the origin {origin}")));
        }
    }

    let is_link = links == Links::Allowed
        && request.method == Method::GET
        && request.has(SEC_FETCH_MODE, "navigate")
        && request.headers.get(SEC_FETCH_DEST).is_none_or(|target| target == "document");
    let mut sites = request.headers.get_all(SEC_FETCH_SITE).iter();
    match sites.find(|site| *site != "same-origin" && *site != "none") {
        Some(site) if !is_link => {
            let site = String::from_utf8_lossy(site.as_bytes());
            Err(cross_origin(format!("rejected a request with Sec-Fetch-Site: {site}")))
        }
        _ => Ok(()),
    }
}

fn is_origin_of(origin: &str, host: &Host, scheme: Scheme) -> bool {
    let (authority, default_port) = match origin.split_once("://") {
        Some(("http", authority)) if scheme != Scheme::Https => (authority, 80),
        Some(("https", authority)) if scheme != Scheme::Http => (authority, 443),
        _ => return false,
    };
    Host::parse(authority).is_some_and(|origin| {
        origin.name == host.name
            && origin.port.unwrap_or(default_port) == host.port.unwrap_or(default_port)
    })
}

/// Returns whether a browser sent the request.
///
/// After DNS rebinding, a plaintext GET has neither `Origin` nor any `Sec-Fetch-*` header, and a
/// page can replace `User-Agent`. A page cannot remove `Accept-Language`. Node.js sends that header
/// too, but with `Sec-Fetch-Mode`, which a browser never sends without `Sec-Fetch-Site`.
fn is_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    headers.contains_key(header::ORIGIN)
        || headers.contains_key(SEC_FETCH_SITE)
        || (headers.contains_key(header::ACCEPT_LANGUAGE) && !headers.contains_key(SEC_FETCH_MODE))
        || agent.is_some_and(|agent| agent.contains("Gecko"))
}

/// Rejects a caller with a key prefix. The acceptor has already checked the role `read`.
fn check_has_all_keys(caller: &Caller) -> Result<(), Problem> {
    let Some(scope) = caller.scope() else { return Ok(()) };
    Err(Problem::denied(&caller.reject_out_of_scope(&scope))
        .with_cause("The dashboard shows keys from the whole cluster.")
        .with_remedy("use a certificate that has no key prefix"))
}

fn forbidden(detail: String) -> Problem {
    Problem::new(StatusCode::FORBIDDEN, Code::RoleMissing, detail)
}
