//! Sends requests to guarded routers in memory.

use std::time::Duration;

use axum::{body::Body, routing::any};
use tls::authority;
use tower::ServiceExt as _;

use super::*;

const OWN: (&str, &str) = ("host", "127.0.0.1:2379");
const LINK: [(&str, &str); 4] = [
    OWN,
    ("sec-fetch-site", "cross-site"),
    ("sec-fetch-mode", "navigate"),
    ("sec-fetch-dest", "document"),
];

fn routes() -> Router {
    Router::new().route("/{*path}", any(async || "served"))
}

fn guarded(change: impl FnOnce(&mut Config)) -> Router {
    let mut config = Config::default();
    change(&mut config);
    protect(routes(), &config, "pd1.example:2379")
}

/// Builds a plaintext request from this machine. `line` is the method and the URI.
fn request(line: &str, headers: &[(&str, &str)]) -> Request {
    let (method, uri) = line.split_once(' ').unwrap();
    let request = http::Request::builder().method(method).uri(uri);
    let request =
        headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    from("127.0.0.1:50000", request.body(Body::empty()).unwrap())
}

fn from(address: &str, mut request: Request) -> Request {
    request.extensions_mut().insert(RemoteAddr(address.parse().unwrap()));
    request
}

fn over_tls(mut request: Request) -> Request {
    request.extensions_mut().insert(Caller::anonymous());
    request
}

/// Returns the body of the rejection, or `None` if the request was served.
async fn rejection(router: &Router, request: Request) -> Option<String> {
    let response = router.clone().oneshot(request).await.unwrap();
    assert!(response.headers().keys().all(|name| !name.as_str().starts_with("access-control-")));
    let status = response.status();
    let body = axum::body::to_bytes(response.into_body(), 4096).await.unwrap();
    assert_eq!(status, if body == "served" { StatusCode::OK } else { StatusCode::FORBIDDEN });
    (body != "served").then(|| String::from_utf8(body.into()).unwrap())
}

async fn serves(router: &Router, line: &str, headers: &[(&str, &str)]) -> bool {
    rejection(router, request(line, headers)).await.is_none()
}

#[tokio::test]
async fn plaintext_is_served_only_on_loopback() {
    let get = |address| from(address, request("GET /dashboard", &[OWN]));
    let router = guarded(|config| config.security.accept_plain = true);
    for local in ["127.0.0.1:1", "127.3.2.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
        assert_eq!(rejection(&router, get(local)).await, None, "{local}");
    }
    let open = guarded(|config| config.http.allow_remote = true);
    for remote in ["192.0.2.1:1", "[::ffff:192.0.2.1]:1", "[2001:db8::1]:1", "[::127.0.0.1]:1"] {
        assert!(rejection(&router, get(remote)).await.unwrap().contains("http.allow-remote"));
        assert_eq!(rejection(&router, over_tls(get(remote))).await, None);
        assert_eq!(rejection(&open, get(remote)).await, None);
    }
}

#[tokio::test]
async fn host_must_be_known() {
    let router = guarded(|config| {
        config.scheduler.addr = "listen.example:2379".to_owned();
        config.http.allowed_hosts = vec!["KV.example".to_owned()];
    });

    for host in [
        "192.0.2.1",
        "[::1]",
        "[::1]:8080",
        "LocalHost:1",
        "pd1.example.:2379",
        "listen.example",
        "kv.example:443",
    ] {
        assert!(serves(&router, "GET /dashboard", &[("host", host)]).await, "{host}");
    }

    for host in [
        "other.example:2379",
        "localhost.other.example",
        "127.0.0.1.other.example",
        "other.example@127.0.0.1",
        "127.0.0.1:2379@other.example",
        "sub.kv.example",
        "[other.example]",
        "",
    ] {
        let rejected = rejection(&router, request("GET /dashboard", &[("host", host)])).await;
        assert!(rejected.unwrap().contains("http.allowed-hosts"), "{host}");
    }

    // HTTP/2 has the host in the URI.
    assert!(serves(&router, "GET http://localhost/dashboard", &[]).await);
    assert!(!serves(&router, "GET http://other.example/dashboard", &[]).await);
    assert!(!serves(&router, "GET http://other.example/dashboard", &[OWN]).await);
    assert!(!serves(&router, "GET /dashboard", &[OWN, ("host", "other.example")]).await);
    assert!(!serves(&router, "GET /dashboard", &[]).await);
}

#[tokio::test]
async fn certificate_names_are_known_over_tls() {
    let dir = tempfile::tempdir().unwrap();
    let valid = Duration::ZERO..Duration::from_secs(1 << 32);
    authority::create(dir.path(), valid.clone()).unwrap();
    let hosts = vec!["kv.example".to_owned()];
    let purpose = authority::Purpose::Node;
    let spec =
        authority::CertificateSpec { name: "node".to_owned(), hosts, purpose, grant: None, valid };
    let (certificate, _) = authority::issue(dir.path(), &spec).unwrap();
    let router = guarded(|config| config.security.cert_path = certificate);
    let get = |host| request("GET /dashboard", &[("host", host)]);
    assert_eq!(rejection(&router, over_tls(get("kv.example:2379"))).await, None);
    assert!(rejection(&router, over_tls(get("other.example:2379"))).await.is_some());
}

#[tokio::test]
async fn origin_must_be_the_requests_own() {
    let router = guarded(|config| config.http.allowed_hosts = vec!["kv.example".to_owned()]);
    for (host, origin, is_served) in [
        ("127.0.0.1:2379", "http://127.0.0.1:2379", true),
        ("[::1]:2379", "http://[::1]:2379", true),
        ("localhost:80", "http://localhost", true),
        ("kv.example", "https://kv.example", true),
        ("127.0.0.1:2379", "http://127.0.0.1:3000", false),
        ("127.0.0.1:2379", "http://127.0.0.1", false),
        ("127.0.0.1:2379", "https://127.0.0.1:2379", false),
        ("127.0.0.1:2379", "http://localhost:2379", false),
        ("127.0.0.1:2379", "http://kv.example:2379", false),
        ("127.0.0.1:2379", "null", false),
        ("127.0.0.1:2379", "", false),
    ] {
        for line in ["GET /dashboard", "POST /api/v1/txn", "OPTIONS /api/v1/txn"] {
            let headers = [("host", host), ("origin", origin)];
            assert_eq!(serves(&router, line, &headers).await, is_served, "{line} {headers:?}");
        }
    }

    let post = |origin| request("POST /api/v1/txn", &[("host", "kv.example"), ("origin", origin)]);
    assert_eq!(rejection(&router, over_tls(post("https://kv.example"))).await, None);
    assert!(rejection(&router, over_tls(post("http://kv.example"))).await.is_some());
}

#[tokio::test]
async fn other_sites_may_only_link_to_the_dashboard() {
    let router = guarded(|_| {});
    for (site, is_served) in
        [("none", true), ("same-origin", true), ("same-site", false), ("cross-site", false)]
    {
        let headers = [OWN, ("sec-fetch-site", site), ("sec-fetch-mode", "no-cors")];
        assert_eq!(serves(&router, "GET /dashboard/regions", &headers).await, is_served, "{site}");
    }
    assert!(serves(&router, "GET /dashboard", &LINK).await);
    assert!(serves(&router, "GET /dashboard/regions", &LINK).await);
    assert!(!serves(&router, "POST /dashboard", &LINK).await);
    assert!(!serves(&router, "GET /api/v1/kv/a", &LINK).await);
    let frame = [&LINK[..3], &[("sec-fetch-dest", "iframe")]].concat();
    assert!(!serves(&router, "GET /dashboard", &frame).await);
}

#[tokio::test]
async fn unknown_paths_stay_not_found_after_a_merge() {
    let config = Config::default();
    let dashboard = Router::new().route("/dashboard", any(async || "served"));
    let router = Router::new().merge(protect(dashboard, &config, ""));
    let router = router.merge(protect(Router::new(), &config, ""));
    let probe = from("192.0.2.1:1", request("GET /pd/api/v1/later", &[("host", "pd.internal")]));
    assert_eq!(router.oneshot(probe).await.unwrap().status(), StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn browser_gets_the_rejection_as_text() {
    let headers = [("host", "other.example"), ("accept", "text/html,*/*")];
    let text = rejection(&guarded(|_| {}), request("GET /dashboard", &headers)).await.unwrap();
    assert!(text.starts_with("error[TK2013]: rejected a request for the unknown host"), "{text}");
}

#[tokio::test]
async fn released_routes_reject_only_browsers() {
    let config = Config::default();
    let router = protect_from_browsers(routes(), &config, "");
    let guard = Guard::new(&config, "");
    let name = ("host", "pd.internal:2379");
    let node = [name, ("accept-language", "*"), ("sec-fetch-mode", "cors")];
    let powershell = [name, ("user-agent", "Mozilla/5.0 (Windows NT) WindowsPowerShell/5.1")];
    for (headers, is_served) in [
        (&[][..], true),
        (&[name, ("user-agent", "curl/8")], true),
        (&node, true),
        (&powershell, true),
        (&[OWN, ("accept-language", "en")], true),
        (&LINK, true),
        (&[name, ("accept-language", "en"), ("user-agent", "curl/8")], false),
        (&[name, ("user-agent", "Mozilla/5.0 (X11) Gecko/20100101 Firefox/140.0")], false),
        (&[name, ("origin", "http://pd.internal:2379")], false),
        (&[OWN, ("origin", "http://other.example")], false),
    ] {
        let get = || from("192.0.2.1:1", request("GET /pd/api/v1/stores", headers));
        assert_eq!(rejection(&router, get()).await.is_none(), is_served, "{headers:?}");
        assert_eq!(guard.check_browser(&get()).is_none(), is_served, "{headers:?}");
    }

    let router = reject_cross_origin(routes());
    assert!(serves(&router, "POST /pd/api/v1/config", &[name]).await);
    assert!(serves(&router, "GET /metrics", &LINK).await);
    assert!(!serves(&router, "POST /pd/api/v1/config", &LINK).await);
    assert!(!serves(&router, "POST /pd/api/v1/config", &[OWN, ("origin", "null")]).await);
}
