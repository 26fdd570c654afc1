//! Backup storage in Amazon S3 or an S3-compatible service.
//!
//! The standard AWS environment variables select the endpoint and the [`credentials`]. Each HTTP
//! client rejects requests to any host other than its own endpoint.

mod credentials;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::{TryFutureExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use object_store::{
    ClientOptions,
    aws::AmazonS3Builder,
    client::{
        HttpClient, HttpConnector as ObjectStoreConnector, HttpError, HttpErrorKind, HttpRequest,
        HttpRequestBody, HttpResponse, HttpResponseBody, HttpService,
    },
    path::Path,
};
use rustls::{ClientConfig, RootCertStore};
use tokio::time::timeout;

use super::ObjectStorage;
use crate::{Error, Result};

/// The URL scheme of S3 storage locations.
pub const SCHEME: &str = "s3://";

/// The timeout for receiving the response headers, including the time to upload the request body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a response body may stall. After this timeout, the client requests the rest of the
/// object again.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout for establishing a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl ObjectStorage {
    /// Creates the storage for `name`, a URL of the form `s3://BUCKET/PREFIX`. The function
    /// `variable` looks up an environment variable.
    ///
    /// # Errors
    /// Returns an error if the URL or the endpoint is invalid, or if credentials are missing.
    pub fn s3(name: &str, variable: impl Fn(&str) -> Option<String>) -> Result<ObjectStorage> {
        ObjectStorage::s3_with_client(name, variable, connect)
    }

    /// Like [`ObjectStorage::s3`], but uses `connect` to create the HTTP client for each endpoint.
    fn s3_with_client(
        name: &str,
        variable: impl Fn(&str) -> Option<String>,
        connect: impl Fn(&str) -> Result<HttpClient, String>,
    ) -> Result<ObjectStorage> {
        let failed = |reason: String| Error::Storage { name: name.to_owned(), reason };
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let (bucket, prefix) = name
            .strip_prefix(SCHEME)
            .map(|rest| rest.split_once('/').unwrap_or((rest, "")))
            .filter(|(bucket, _)| !bucket.is_empty())
            .ok_or_else(|| failed("invalid S3 URL: expected s3://BUCKET/PREFIX".to_owned()))?;
        let prefix = Path::parse(prefix).map_err(|error| failed(error.to_string()))?;
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint = variable("AWS_ENDPOINT_URL_S3").or_else(|| variable("AWS_ENDPOINT_URL"));
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let connector = Connector(HttpClient::new(Timeouts(connect(&endpoint).map_err(failed)?)));
        let credentials = credentials::provider(&variable, &region, &connect).map_err(failed)?;

        let builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(region)
            .with_endpoint(endpoint.trim_end_matches('/'))
            .with_credentials(credentials)
            .with_disable_bulk_delete(true)
            .with_http_connector(connector);
        let store = builder.build().map_err(|error| failed(error.to_string()))?;
        Ok(ObjectStorage::new(name.trim_end_matches('/').to_owned(), Arc::new(store), prefix))
    }
}

/// Supplies `object_store` with the preconfigured HTTP client.
#[derive(Debug)]
struct Connector(HttpClient);

/// Creates an HTTP client for the URL `endpoint`.
fn connect(endpoint: &str) -> Result<HttpClient, String> {
    let invalid = || format!("invalid AWS endpoint {endpoint}: expected an http or https URL");
    let uri: http::Uri = endpoint.parse().map_err(|_| invalid())?;
    let server = uri.authority().ok_or_else(invalid)?.clone();

    let mut tcp = HttpConnector::new();
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_nodelay(true);
    tcp.enforce_http(false);

    // Both schemes use the same connector type, so that the HTTP client is compiled only once.
    let builder = HttpsConnectorBuilder::new();
    let builder = match uri.scheme_str() {
        // A plaintext endpoint must also work on a host without CA certificates.
        Some("http") => builder.with_tls_config(trusting_no_ca()?).https_or_http(),
        Some("https") => builder
            .with_provider_and_native_roots(tls::provider())
            .map_err(|error| {
                format!("found no trusted CA certificates (is ca-certificates installed?): {error}")
            })?
            .https_only(),
        _ => return Err(invalid()),
    };

    let connector = builder.enable_http1().wrap_connector(tcp);
    let http = Client::builder(TokioExecutor::new()).build(connector);
    Ok(HttpClient::new(SingleHostClient { server, http }))
}

fn trusting_no_ca() -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| format!("cannot configure TLS: {error}"))?;
    Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())
}

impl ObjectStoreConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

/// An HTTP client that only sends requests to one host and port.
#[derive(Debug)]
struct SingleHostClient {
    server: http::uri::Authority,
    http: Client<HttpsConnector<HttpConnector>, HttpRequestBody>,
}

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("request to {0} blocked: it is not the configured S3 endpoint")]
    WrongHost(String),
    #[error("no response within {} s", RESPONSE_TIMEOUT.as_secs())]
    NoResponse,
    #[error("the response stalled for {} s", STALL_TIMEOUT.as_secs())]
    Stalled,
}

#[async_trait]
impl HttpService for SingleHostClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.uri().authority() != Some(&self.server) {
            let blocked = RequestError::WrongHost(request.uri().to_string());
            return Err(HttpError::new(HttpErrorKind::Unknown, blocked));
        }
        let response = self.http.request(request).map_err(|error| {
            let kind = if error.is_connect() {
                HttpErrorKind::Connect
            } else {
                HttpErrorKind::Interrupted
            };
            HttpError::new(kind, error)
        });
        let (head, body) = response.await?.into_parts();
        let body = body.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error));
        Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)))
    }
}

/// Applies timeouts to the response headers and to each frame of the response body.
#[derive(Debug)]
struct Timeouts(HttpClient);

#[async_trait]
impl HttpService for Timeouts {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let no_response = |_| HttpError::new(HttpErrorKind::Timeout, RequestError::NoResponse);
        let response =
            timeout(RESPONSE_TIMEOUT, self.0.execute(request)).await.map_err(no_response)??;
        let (head, body) = response.into_parts();
        let frames = stream::try_unfold(body, |mut body| async move {
            let stalled = |_| HttpError::new(HttpErrorKind::Timeout, RequestError::Stalled);
            let frame = timeout(STALL_TIMEOUT, body.frame()).await.map_err(stalled)?.transpose()?;
            Ok(frame.map(|frame| (frame, body)))
        });
        Ok(HttpResponse::from_parts(head, HttpResponseBody::new(StreamBody::new(frames))))
    }
}

#[cfg(test)]
mod tests;
