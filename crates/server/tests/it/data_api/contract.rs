//! An HTTP client that checks every response of the JSON API against its OpenAPI document.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, LazyLock},
};

use serde_json::Value;
use server::Server;
use testkit::http::{HttpResponse as Response, send_http};
use types::sync::Mutex;

pub(super) static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(include_str!("../../../../data-api/src/openapi.json")).unwrap()
});

/// A method, a path of the document, and a status.
pub(super) type Case = (String, String, u16);

/// A client for one scheduler. Clones share the record of observed cases.
#[derive(Clone)]
pub(super) struct Api {
    addr: SocketAddr,
    pub(super) seen: Arc<Mutex<BTreeSet<Case>>>,
}

impl Api {
    pub(super) fn of(server: &Server) -> Api {
        Api { addr: server.ready().scheduler.unwrap(), seen: Arc::default() }
    }

    /// Returns a client for each scheduler of `server`.
    pub(super) fn all(server: &Server) -> Vec<Api> {
        let api = |addr| Api { addr, seen: Arc::default() };
        server.ready().schedulers.into_iter().map(api).collect()
    }

    /// Returns a client for `server` that adds to this client's record.
    pub(super) fn at(&self, server: &Server) -> Api {
        Api { seen: Arc::clone(&self.seen), ..Api::of(server) }
    }

    /// Sends a request as curl would. `line` is the method and the target below `/api/v1/`.
    pub(super) async fn send(&self, line: &str, body: impl AsRef<[u8]>) -> Response {
        self.send_with(line, "", body.as_ref()).await
    }

    /// Like [`Api::send`], but with extra `headers`, each terminated by CRLF.
    pub(super) async fn send_with(&self, line: &str, headers: &str, body: &[u8]) -> Response {
        let (method, target) = line.split_once(' ').unwrap();
        let addr = self.addr;
        let path = format!("/api/v1/{target}");
        let headers =
            format!("Host: {addr}\r\n{headers}Content-Type: application/x-www-form-urlencoded\r\n");

        let response = send_http(addr, method, &path, &headers, body).await.unwrap();
        self.check(method, target, body, &response);
        response
    }

    /// Sends a POST that must succeed, and returns the response body.
    pub(super) async fn post(&self, target: &str, body: Value) -> Value {
        let response = self.send(&format!("POST {target}"), body.to_string()).await;
        assert_eq!(response.status, 200, "{}", String::from_utf8_lossy(&response.body));
        response.json()
    }

    pub(super) async fn put(&self, target: &str, value: impl AsRef<[u8]>) {
        let response = self.send(&format!("PUT kv/{target}"), value).await;
        assert_eq!(response.status, 204, "{}", String::from_utf8_lossy(&response.body));
    }

    /// Returns a value as text, or `None` if the key does not exist.
    pub(super) async fn get(&self, target: &str) -> Option<String> {
        let response = self.send(&format!("GET kv/{target}"), "").await;
        if response.status != 200 {
            assert_eq!(response.error(), "404 TK4001");
        }
        (response.status == 200).then(|| String::from_utf8(response.body).unwrap())
    }

    fn check(&self, method: &str, target: &str, request: &[u8], response: &Response) {
        let Response { status, headers, body, .. } = response;
        assert_eq!(headers["content-security-policy"].rsplit(' ').next(), Some("sandbox"));
        assert_eq!(headers["x-content-type-options"], "nosniff");
        assert!(headers.keys().all(|name| !name.starts_with("access-control-")), "{headers:?}");

        let route = target.split('?').next().unwrap();
        let path = format!("/api/v1/{}", if route.starts_with("kv/") { "kv/{key}" } else { route });
        let operation = format!("/paths/{}/{}", escape(&path), method.to_lowercase());
        if DOCUMENT.pointer(&operation).is_none() {
            assert!(matches!(status, 403..=405), "{method} {path} is not documented");
            return assert_valid("/components/schemas/Problem", &response.json());
        }

        let listed = format!("{operation}/responses/{status}");
        let Some(described) = DOCUMENT.pointer(&listed) else {
            panic!("{method} {path}: undocumented {status}: {}", String::from_utf8_lossy(body));
        };
        let described = described["$ref"].as_str().map_or(&*listed, |target| &target[1..]);
        match headers.get("content-type").map(String::as_str) {
            None => assert!(body.is_empty() && *status == 204),
            Some(media_type) => {
                let schema = format!("{described}/content/{}/schema", escape(media_type));
                assert!(DOCUMENT.pointer(&schema).is_some(), "{listed} is not {media_type}");
                if media_type.ends_with("json") {
                    assert_valid(&schema, &response.json());
                }
            }
        }

        if *status >= 400 {
            assert_eq!(response.json()["status"], *status);
        } else if method == "POST" && !request.is_empty() {
            // The server must not accept a body that the document forbids.
            let schema = format!("{operation}/requestBody/content/application~1json/schema");
            assert_valid(&schema, &serde_json::from_slice(request).unwrap());
        }

        self.seen.lock().insert((method.to_owned(), path, *status));
    }
}

/// Returns every operation and status that the document lists.
pub(super) fn documented_cases() -> BTreeSet<Case> {
    let mut cases = BTreeSet::new();
    for (path, item) in DOCUMENT["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let statuses = operation["responses"].as_object().into_iter().flatten();
            let statuses = statuses.filter_map(|(status, _)| status.parse().ok());
            cases.extend(statuses.map(|status| (method.to_uppercase(), path.clone(), status)));
        }
    }
    cases
}

/// Validates `value` against the schema at the JSON pointer `schema` in the document.
pub(super) fn validate(schema: &str, value: &Value) -> Result<(), String> {
    type Compiled = (boon::Schemas, boon::SchemaIndex);
    static COMPILED: Mutex<BTreeMap<String, Arc<Compiled>>> = Mutex::new(BTreeMap::new());
    let compile = || {
        let mut schemas = boon::Schemas::new();
        let mut compiler = boon::Compiler::new();
        compiler.add_resource("urn:openapi", DOCUMENT.clone()).unwrap();
        let fragment = schema.replace('{', "%7B").replace('}', "%7D");
        let index = compiler.compile(&format!("urn:openapi#{fragment}"), &mut schemas).unwrap();
        Arc::new((schemas, index))
    };
    let compiled = COMPILED.lock().entry(schema.to_owned()).or_insert_with(compile).clone();
    compiled.0.validate(value, compiled.1).map_err(|error| format!("{error:#}"))
}

fn assert_valid(schema: &str, value: &Value) {
    validate(schema, value).unwrap_or_else(|error| panic!("{error}"));
}

/// Escapes one step of a JSON pointer.
fn escape(step: &str) -> String {
    step.replace('/', "~1")
}
