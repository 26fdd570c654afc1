//! Tests the S3 client against an in-process server that injects faults. Time is simulated.

use std::collections::BTreeMap;

use futures_util::StreamExt as _;
use http::Method;
use tokio::time::{Instant, sleep};
use types::{Bytes, sync::Mutex};

use super::*;
use crate::{ChunkId, Repository, Storage as _, shell::lease::LEASE};

const KEYS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "some"), ("AWS_SECRET_ACCESS_KEY", "secret")];

fn storage(name: &str, variables: &[(&str, &str)]) -> Result<ObjectStorage> {
    ObjectStorage::s3(name, |requested| {
        let found = variables.iter().find(|(name, _)| *name == requested)?;
        Some(found.1.to_owned())
    })
}

#[test]
fn storage_requires_valid_url_and_credentials() {
    let endpoint = ("AWS_ENDPOINT_URL", "http://127.0.0.1:1/");
    let variables = [&KEYS[..], &[endpoint]].concat();
    for name in ["s3://bucket", "s3://bucket/", "s3://bucket/a/b/"] {
        assert!(storage(name, &variables).is_ok(), "{name}");
    }
    for name in ["s3://", "s3:///a", "s3://bucket/a//b", "bucket"] {
        assert!(storage(name, &variables).is_err(), "{name}");
    }
    for missing in 0..2 {
        let error = storage("s3://bucket", &[KEYS[1 - missing], endpoint]).unwrap_err();
        assert_eq!(error.to_string(), format!("s3://bucket: {} is not set", KEYS[missing].0));
    }
    for endpoint in ["127.0.0.1:1", "ftp://127.0.0.1", "/a"] {
        let variables = [&KEYS[..], &[("AWS_ENDPOINT_URL", endpoint)]].concat();
        assert!(storage("s3://bucket", &variables).is_err(), "{endpoint}");
    }
}

#[tokio::test]
async fn client_blocks_requests_to_other_hosts() {
    let http = connect("http://127.0.0.1:1").unwrap();
    let request = http::Request::get("http://127.0.0.1:2/a").body(HttpRequestBody::empty());
    let error = http.execute(request.unwrap()).await.unwrap_err();
    assert!(
        error.to_string().contains("127.0.0.1:2/a blocked: it is not the configured S3 endpoint")
    );
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The server neither applies the request nor responds.
    Hang,
    /// The server applies the request, and the connection breaks.
    LoseResponse,
    /// The server applies the request and responds with status 500.
    ServerError,
    /// The server sends half of the body and then stalls.
    Stall,
}

const FAULTS: [Fault; 4] = [Fault::Hang, Fault::LoseResponse, Fault::ServerError, Fault::Stall];

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<String, Bytes>,
    requests: usize,
    /// The sequence number of the request to fail, and the fault to inject.
    fault: Option<(usize, Fault)>,
    ignored_header: Option<&'static str>,
}

/// A minimal S3 server. Like some real servers, it ignores the delimiter of a listing.
#[derive(Clone, Debug, Default)]
struct Server(Arc<Mutex<State>>);

impl Server {
    fn storage(&self, name: &str) -> ObjectStorage {
        let variable = |name: &str| Some(KEYS.iter().find(|key| key.0 == name)?.1.to_owned());
        ObjectStorage::s3_with_client(name, variable, |_| Ok(HttpClient::new(self.clone())))
            .unwrap()
    }
}

impl State {
    fn apply(&mut self, request: &http::request::Parts, body: Bytes) -> http::Response<Bytes> {
        let key = request.uri.path().trim_start_matches("/b").trim_start_matches('/').to_owned();
        let header = |name| {
            let value = request.headers.get(name).filter(|_| self.ignored_header != Some(name));
            value.map(|value| value.to_str().unwrap())
        };
        let tag = |body: &Bytes| format!("\"{}\"", ChunkId::of(body));
        let found = self.objects.get(&key).cloned();
        let is_rejected = (header("If-None-Match").is_some() && found.is_some())
            || header("If-Match").is_some_and(|expected_tag| {
                found.as_ref().map(tag).as_deref() != Some(expected_tag)
            });

        let response =
            http::Response::builder().header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT");
        let (response, body) = match (&request.method, found) {
            _ if is_rejected => (response.status(412), Bytes::new()),
            (&Method::PUT, _) => {
                self.objects.insert(key, body.clone());
                (response.header("ETag", tag(&body)), Bytes::new())
            }
            (&Method::DELETE, _) => {
                self.objects.remove(&key);
                (response.status(204), Bytes::new())
            }
            _ if key.is_empty() => (response, self.list(request.uri.query().unwrap())),
            (_, None) => (response.status(404), Bytes::new()),
            (_, Some(object)) => {
                let response = response.header("ETag", tag(&object));
                let size = object.len();
                match header("Range").and_then(|range| range["bytes=".len()..].split_once('-')) {
                    None => (response, object),
                    Some((start, _)) => {
                        let range = format!("bytes {start}-{}/{size}", size - 1);
                        let rest = object.slice(start.parse::<usize>().unwrap()..);
                        (response.status(206).header("Content-Range", range), rest)
                    }
                }
            }
        };

        response.header("Content-Length", body.len()).body(body).unwrap()
    }

    fn list(&self, query: &str) -> Bytes {
        let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix="));
        let prefix = prefix.unwrap().replace("%2F", "/");
        let rows = self.objects.keys().filter(|key| key.starts_with(&prefix)).map(|key| {
            format!("<Contents><Key>{key}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>")
        });
        format!("<ListBucketResult>{}</ListBucketResult>", rows.collect::<String>()).into()
    }
}

#[async_trait]
impl HttpService for Server {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (request, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();

        let fault = {
            let mut state = self.0.lock();
            state.requests += 1;
            state.fault.filter(|(number, _)| *number == state.requests).map(|(_, fault)| fault)
        };
        if fault == Some(Fault::Hang) {
            return std::future::pending().await;
        }

        let response = self.0.lock().apply(&request, body);
        match fault {
            Some(Fault::LoseResponse) => {
                Err(HttpError::new(HttpErrorKind::Interrupted, RequestError::NoResponse))
            }
            Some(Fault::ServerError) => {
                Ok(http::Response::builder().status(500).body(Bytes::new().into()).unwrap())
            }
            Some(Fault::Stall) => Ok(response.map(|body| {
                let half = http_body::Frame::data(body.slice(..body.len() / 2));
                let frames = stream::iter([Ok(half)]).chain(stream::pending());
                HttpResponseBody::new(StreamBody::new(frames))
            })),
            _ => Ok(response.map(Into::into)),
        }
    }
}

/// Exercises every request type, and holds the lock across several renewals.
async fn run_workload(storage: &ObjectStorage) -> Result<()> {
    let lock = storage.lock().await?;
    storage.put("pieces/1", b"contents".to_vec()).await?;
    sleep(LEASE).await;
    assert_eq!(storage.get("pieces/1").await?, Some("contents".into()));
    assert_eq!(storage.list("pieces").await?, ["1"]);
    assert!(storage.remove_unless_pinned("pieces/1").await?);
    storage.unlock(lock).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn writer_tolerates_any_single_request_fault() {
    let healthy = Server::default();
    run_workload(&healthy.storage("s3://b/p")).await.unwrap();
    let requests = healthy.0.lock().requests;
    assert!(requests > 15, "{requests}");
    for (number, fault) in (1..=requests).flat_map(|number| FAULTS.map(|fault| (number, fault))) {
        let server = Server::default();
        let started = Instant::now();
        server.0.lock().fault = Some((number, fault));
        assert_eq!(
            run_workload(&server.storage("s3://b/p")).await,
            Ok(()),
            "{fault:?} at request {number}"
        );
        assert!(started.elapsed() < 2 * LEASE, "{fault:?} at request {number}");
        assert_eq!(server.0.lock().objects, BTreeMap::new(), "{fault:?} at request {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn server_ignoring_preconditions_is_rejected() {
    for header in ["If-None-Match", "If-Match"] {
        let server = Server::default();
        server.0.lock().ignored_header = Some(header);
        let error = server.storage("s3://b/p").lock().await.unwrap_err();
        assert_eq!(error, Error::Unconditional { name: "s3://b/p".to_owned(), header });
        assert_eq!(server.0.lock().objects, BTreeMap::new());
    }
}

#[tokio::test(start_paused = true)]
async fn nested_repository_is_not_listed() {
    let server = Server::default();
    for key in [
        "p/backups/20260101-000000-000",
        "p/backups/LOCK",
        "p/backups/backups/20260202-000000-000",
        "p/backups/other/backups/20260303-000000-000",
    ] {
        server.0.lock().objects.insert(key.to_owned(), Bytes::new());
    }
    let repository = Repository::new(Arc::new(server.storage("s3://b/p")));
    assert_eq!(repository.names().await.unwrap(), ["20260101-000000-000"]);
}
