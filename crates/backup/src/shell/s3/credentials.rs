//! Chooses the S3 credentials from the environment, in the same order as the AWS SDKs.
//!
//! `object_store` fetches temporary credentials, and renews them before they expire. Its HTTP client
//! reaches only the chosen service, so it cannot fall back to the instance metadata service.

use std::{error::Error, sync::Arc, time::Duration};

use async_trait::async_trait;
use http::{HeaderValue, header::AUTHORIZATION};
use object_store::{
    CredentialProvider, RetryConfig, StaticCredentialProvider,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, AwsCredentialProvider},
    client::{HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService},
};
use tokio::time::{Instant, timeout};
use types::sync::Mutex;

use super::Connector;
use crate::shell::objects::server_message;

/// The address to which ECS defines `AWS_CONTAINER_CREDENTIALS_RELATIVE_URI` as relative.
const ECS_AGENT: &str = "http://169.254.170.2";

/// Shorter than the timeout of a lease request, which would otherwise hide the cause.
const FETCH_TIMEOUT: Duration = Duration::from_secs(7);

/// How long one request waits for a renewal if the previous credentials are still valid.
const RENEWAL_WAIT: Duration = Duration::from_secs(1);

/// The pause after a failed renewal.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// `object_store` starts to renew credentials this long before they expire.
const RENEWAL_WINDOW: Duration = Duration::from_secs(300);

/// Returns the provider that the variables select. Sends no request.
///
/// An incomplete source is an error, because the next source may have another identity.
pub(super) fn provider(
    variable: &dyn Fn(&str) -> Option<String>,
    region: &str,
    connect: &dyn Fn(&str) -> Result<HttpClient, String>,
) -> Result<AwsCredentialProvider, String> {
    let required = |name: &str| variable(name).ok_or_else(|| format!("{name} is not set"));

    if variable("AWS_ACCESS_KEY_ID").is_some() || variable("AWS_SECRET_ACCESS_KEY").is_some() {
        return Ok(Arc::new(StaticCredentialProvider::new(AwsCredential {
            key_id: required("AWS_ACCESS_KEY_ID")?,
            secret_key: required("AWS_SECRET_ACCESS_KEY")?,
            token: variable("AWS_SESSION_TOKEN"),
        })));
    }

    if let Some(token_file) = variable("AWS_WEB_IDENTITY_TOKEN_FILE") {
        let url = variable("AWS_ENDPOINT_URL_STS").or_else(|| variable("AWS_ENDPOINT_URL"));
        let url = url.unwrap_or_else(|| format!("https://sts.{region}.amazonaws.com"));
        let session = variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "tinykv".to_owned());
        let builder = AmazonS3Builder::new()
            .with_config(Key::WebIdentityTokenFile, token_file)
            .with_config(Key::RoleArn, required("AWS_ROLE_ARN")?)
            .with_config(Key::RoleSessionName, session)
            .with_config(Key::StsEndpoint, &url);
        return Temporary::provider(builder, connect(&url)?, url);
    }

    let url = match variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        Some(path) => format!("{ECS_AGENT}/{}", path.trim_start_matches('/')),
        None => variable("AWS_CONTAINER_CREDENTIALS_FULL_URI").ok_or(
            "no credentials: AWS_ACCESS_KEY_ID is not set, and neither is \
             AWS_WEB_IDENTITY_TOKEN_FILE or AWS_CONTAINER_CREDENTIALS_FULL_URI",
        )?,
    };
    let token = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(|token| to_header(&token));
    let client = ContainerClient {
        http: connect(&url)?,
        token_file: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        token: token.transpose()?,
    };
    // object_store requires a token file, and panics if the file ends in a newline. It therefore
    // gets an empty file, and the client adds the token.
    let builder = AmazonS3Builder::new()
        .with_config(Key::ContainerCredentialsFullUri, &url)
        .with_config(Key::ContainerAuthorizationTokenFile, "/dev/null");
    Temporary::provider(builder, HttpClient::new(client), url)
}

/// Temporary credentials, which stay in use during a short outage of their service.
#[derive(Clone, Debug)]
struct Temporary {
    url: String,
    source: AwsCredentialProvider,
    last: Arc<Mutex<Option<Fetched>>>,
    /// Held during a renewal, and during the pause after a failed one.
    renewal: Arc<tokio::sync::Mutex<()>>,
}

/// Credentials, and the time at which their source last returned them.
type Fetched = (Arc<AwsCredential>, Instant);

impl Temporary {
    fn provider(
        builder: AmazonS3Builder,
        http: HttpClient,
        url: String,
    ) -> Result<AwsCredentialProvider, String> {
        // object_store exposes its providers only as part of a store.
        let store = builder
            .with_bucket_name("unused")
            .with_retry(RetryConfig { max_retries: 3, ..RetryConfig::default() })
            .with_http_connector(Connector(http))
            .build()
            .map_err(|error| error.to_string())?;
        let source = Arc::clone(store.credentials());
        Ok(Arc::new(Temporary { url, source, last: Arc::default(), renewal: Arc::default() }))
    }

    async fn fetch(&self) -> Result<Arc<AwsCredential>, String> {
        let error = match timeout(FETCH_TIMEOUT, self.source.get_credential()).await {
            Ok(Ok(credential)) => {
                *self.last.lock() = Some((Arc::clone(&credential), Instant::now()));
                return Ok(credential);
            }
            Ok(Err(error)) => error.source().unwrap_or(&error).to_string(),
            Err(_) => format!("no response within {} s", FETCH_TIMEOUT.as_secs()),
        };
        Err(format!("cannot get credentials from {}: {}", self.url, server_message(&error)))
    }

    /// Returns the last credentials if they are probably still valid.
    fn previous(&self) -> Option<Arc<AwsCredential>> {
        let (credential, returned_at) = self.last.lock().clone()?;
        (returned_at.elapsed() < RENEWAL_WINDOW).then_some(credential)
    }
}

#[async_trait]
impl CredentialProvider for Temporary {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        if self.previous().is_some()
            && let Ok(guard) = Arc::clone(&self.renewal).try_lock_owned()
        {
            let this = self.clone();
            let renewal = tokio::spawn(async move {
                if let Err(error) = this.fetch().await {
                    tracing::warn!(%error, "using the previous S3 credentials");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                drop(guard);
            });
            // A slow renewal continues in the background.
            let _ = timeout(RENEWAL_WAIT, renewal).await;
        }

        let credential = match self.previous() {
            Some(credential) => Ok(credential),
            None => self.fetch().await,
        };
        credential
            .map_err(|error| object_store::Error::Generic { store: "S3", source: error.into() })
    }
}

/// Adds the optional token to each request for container credentials.
#[derive(Debug)]
struct ContainerClient {
    http: HttpClient,
    /// Takes precedence over `token`. Kubernetes rotates the file, so each request reads it.
    token_file: Option<String>,
    token: Option<HeaderValue>,
}

impl ContainerClient {
    fn token(&self) -> Result<Option<HeaderValue>, String> {
        let Some(path) = &self.token_file else { return Ok(self.token.clone()) };
        let token = std::fs::read_to_string(path)
            .map_err(|error| format!("cannot read the token file {path}: {error}"))?;
        to_header(&token).map(Some)
    }
}

#[async_trait]
impl HttpService for ContainerClient {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let failed = |error| HttpError::new(HttpErrorKind::Unknown, std::io::Error::other(error));
        match self.token().map_err(failed)? {
            Some(token) => request.headers_mut().insert(AUTHORIZATION, token),
            None => request.headers_mut().remove(AUTHORIZATION),
        };
        self.http.execute(request).await
    }
}

fn to_header(token: &str) -> Result<HeaderValue, String> {
    let mut header = HeaderValue::from_str(token.trim())
        .map_err(|_| "the container authorization token has a control character")?;
    header.set_sensitive(true);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An in-process service. Its credentials have expired, and have the caller's token as their ID.
    #[derive(Debug)]
    struct Service;

    #[async_trait]
    impl HttpService for Service {
        async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
            let uri = request.uri().to_string();
            let body = if let Some((_, token)) = uri.split_once("WebIdentityToken=") {
                format!(
                    "<Response><AssumeRoleWithWebIdentityResult><Credentials>\
                     <AccessKeyId>{token}</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
                     <SessionToken>t</SessionToken><Expiration>2000-01-01T00:00:00Z</Expiration>\
                     </Credentials></AssumeRoleWithWebIdentityResult></Response>"
                )
            } else {
                let token = request.headers()[AUTHORIZATION].to_str().unwrap();
                format!(
                    r#"{{"AccessKeyId": "{token}", "SecretAccessKey": "s", "Token": "t",
                        "Expiration": "2000-01-01T00:00:00Z"}}"#
                )
            };
            Ok(HttpResponse::new(body.into()))
        }
    }

    /// Looks a variable up in a list of `NAME=VALUE`, whose names lack the prefix `AWS_`.
    fn lookup(list: &str) -> impl Fn(&str) -> Option<String> {
        move |name| {
            let prefix = format!("{}=", name.strip_prefix("AWS_")?);
            list.split(' ').find_map(|pair| pair.strip_prefix(&prefix)).map(str::to_owned)
        }
    }

    #[test]
    fn variables_select_one_source() {
        let web = "CONTAINER_CREDENTIALS_FULL_URI=full WEB_IDENTITY_TOKEN_FILE=f";
        for (variables, expected) in [
            ("", "no credentials"),
            ("ROLE_ARN=r CONTAINER_AUTHORIZATION_TOKEN_FILE=f", "no credentials"),
            ("CONTAINER_CREDENTIALS_FULL_URI=full", "full"),
            ("CONTAINER_CREDENTIALS_RELATIVE_URI=@host", &format!("{ECS_AGENT}/@host")),
            (web, "AWS_ROLE_ARN is not set"),
            (&format!("{web} ROLE_ARN=r"), "https://sts.eu.amazonaws.com"),
            (&format!("{web} ROLE_ARN=r ENDPOINT_URL=any"), "any"),
            (&format!("{web} ROLE_ARN=r ENDPOINT_URL=any ENDPOINT_URL_STS=sts"), "sts"),
            (&format!("{web} ROLE_ARN=r ACCESS_KEY_ID=k"), "AWS_SECRET_ACCESS_KEY is not set"),
        ] {
            // This creates no HTTP client, and reports the chosen URL as the error.
            let error = provider(&lookup(variables), "eu", &|url| Err(url.to_owned())).unwrap_err();
            assert!(error.starts_with(expected), "{variables}: {error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn renewal_uses_the_rotated_token_and_may_fail_briefly() {
        let url = "http://127.0.0.1:1";
        for (service, file, line_end) in [
            ("ENDPOINT_URL_STS", "WEB_IDENTITY_TOKEN_FILE", ""),
            ("CONTAINER_CREDENTIALS_FULL_URI", "CONTAINER_AUTHORIZATION_TOKEN_FILE", "\n"),
        ] {
            let token = tempfile::NamedTempFile::new().unwrap();
            let variables = format!("{service}={url} ROLE_ARN=r {file}={}", token.path().display());
            let source =
                provider(&lookup(&variables), "eu", &|_| Ok(HttpClient::new(Service))).unwrap();
            for contents in ["first", "second"] {
                std::fs::write(&token, format!("{contents}{line_end}")).unwrap();
                assert_eq!(source.get_credential().await.unwrap().key_id, contents);
            }

            drop(token);
            assert_eq!(source.get_credential().await.unwrap().key_id, "second");
            let next = futures_util::FutureExt::now_or_never(source.get_credential());
            assert!(next.is_some_and(|it| it.is_ok()), "only one request waits for a renewal");

            tokio::time::advance(RENEWAL_WINDOW).await;
            let error = source.get_credential().await.unwrap_err().to_string();
            assert!(error.contains(url) && error.contains("token file"), "{error}");
        }
    }
}
