//! The client of the scheduler's HTTP API, with failover between members and error decoding.
//!
//! Each request starts with a search for a member that reaches the leader. The search uses a small
//! read, which is safe to repeat and to send to several members at once. The request itself thus
//! avoids members that are starting, leaderless, down or hung. This matters most for a change: a
//! hung member could apply it at any later time, so no other member could be given the change.
//!
//! Invariant: a change is sent to a second member only if the first cannot have applied it.
//! Otherwise the result is [`Error::Undetermined`].

#[cfg(test)]
mod tests;

use std::{io, time::Duration};

use futures_util::{
    StreamExt as _,
    future::{BoxFuture, join},
    stream::FuturesUnordered,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tls::Security;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use types::{ClusterId, Code, parse::address};

use super::{Client, dial, http, scheduler::Scheduler, tikv};
use crate::{
    Error,
    error::{EndpointFailure, is_not_leader},
};

/// The response header with which a member states that the request never reached a leader.
pub const NOT_APPLIED_HEADER: &str = "tinykv-not-applied";

/// A small read that followers forward to the leader. PD and all tinykv releases serve it.
const PROBE_PATH: &str = "/pd/api/v1/cluster";

/// How long the search waits for a member before it also probes the next one.
const PROBE_STAGGER: Duration = Duration::from_millis(200);

/// The timeout for the first probe of a member. A follower may have forwarded that probe to a hung
/// leader, and only a new probe reaches the next leader. The timeout doubles to allow slow links.
const PROBE_TIMEOUT_FIRST: Duration = Duration::from_secs(1);

/// The delay between the probes of a member that has no leader.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// An HTTP method, with the request body if it has one. Every method except `Get` is a change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Method {
    /// `GET`.
    Get,
    /// `POST`.
    Post(Value),
    /// `PUT`.
    Put(Value),
    /// `PATCH`.
    Patch(Value),
    /// `DELETE`.
    Delete,
}

/// The failure of a request to the HTTP API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The server responded with an error status.
    #[error("{message}")]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// The error code, if the response has one.
        code: Option<Code>,
        /// The server's message, without the code.
        message: String,
    },
    /// No member served the request, a change is unconfirmed, or the response is invalid.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A client for the HTTP API of one cluster's scheduler.
#[derive(Clone, Debug)]
pub struct AdminClient {
    /// The addresses or URLs of members, in order of preference.
    endpoints: Vec<String>,
    /// The cluster that a member must belong to, if known.
    cluster_id: Option<ClusterId>,
    /// Whether the endpoints must belong to one tinykv cluster.
    requires_tinykv: bool,
    security: Security,
    timeout: Duration,
}

/// The reason why one member did not serve a request. Another member may serve it.
struct MemberFailure {
    kind: FailureKind,
    reason: String,
    may_be_applied: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureKind {
    /// The member is down, starting or stopping.
    Unavailable,
    /// The member runs, but does not reach a leader. An election may be in progress.
    Leaderless,
    /// The member or its leader did not respond in time.
    TimedOut,
}

impl Client {
    /// Returns a client for the HTTP API of this client's scheduler.
    #[doc(hidden)]
    pub fn admin(&self) -> AdminClient {
        AdminClient {
            endpoints: self.inner.scheduler.in_order(),
            cluster_id: Some(self.cluster_id()),
            requires_tinykv: false,
            security: self.security().clone(),
            timeout: self.inner.call.timeout,
        }
    }
}

impl AdminClient {
    /// Creates a client. Each entry of `endpoints` may contain several addresses. `timeout` limits
    /// the search for a member, and separately the request to that member.
    pub fn new(endpoints: &[String], security: Security, timeout: Duration) -> AdminClient {
        let endpoints = endpoints.iter().flat_map(|list| address::split_list(list));
        let endpoints = endpoints.map(str::to_owned).collect();
        AdminClient { endpoints, cluster_id: None, requires_tinykv: false, security, timeout }
    }

    /// Makes each request fail before it is sent if the endpoints belong to PD, or to two clusters.
    #[must_use]
    pub fn for_tinykv_only(self) -> AdminClient {
        AdminClient { requires_tinykv: true, ..self }
    }

    /// Sends a request for `path`, such as `/pd/api/v1/stores`, and returns the JSON response. A
    /// response that is not JSON is returned as a string.
    ///
    /// # Errors
    /// Returns [`AdminError::Rejected`] for an error status, [`Error::SchedulerUnreachable`] if no
    /// member served the request, and [`Error::Undetermined`] if a change may have been applied.
    pub fn request<'a>(
        &'a self,
        method: Method,
        path: &'a str,
    ) -> BoxFuture<'a, Result<Value, AdminError>> {
        Box::pin(async move {
            let response = self.send_with_failover(&method, path).await?;
            Ok(parse_body(&into_body(response)?))
        })
    }

    /// Reads `path` and decodes the response.
    ///
    /// # Errors
    /// Returns the errors of [`AdminClient::request`] and [`decode`].
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, AdminError> {
        decode(path, self.request(Method::Get, path).await?)
    }

    /// Like [`AdminClient::get`], but returns `None` if the object or the route does not exist.
    ///
    /// # Errors
    /// Returns every other error of [`AdminClient::get`].
    pub async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, AdminError> {
        match self.request(Method::Get, path).await {
            Err(AdminError::Rejected { status: 404, .. }) => Ok(None),
            response => decode(path, response?).map(Some),
        }
    }

    /// Reads `path` from the node at `address` only, and returns the response body. The node may be
    /// a scheduler member or a store's status port.
    ///
    /// # Errors
    /// Returns [`AdminError::Rejected`] for an error status, and [`Error::SchedulerUnreachable`]
    /// with one failure if the node did not serve the request.
    pub fn get_from<'a>(
        &'a self,
        address: &'a str,
        path: &'a str,
    ) -> BoxFuture<'a, Result<String, AdminError>> {
        Box::pin(async move {
            let address = dial::host_port_for(address, &self.security)?;
            match self.send(address, &Method::Get, path, self.timeout).await {
                Ok(response) => into_body(response),
                Err(MemberFailure { reason, .. }) => {
                    let failures = vec![EndpointFailure { endpoint: address.to_owned(), reason }];
                    Err(Error::SchedulerUnreachable { failures }.into())
                }
            }
        })
    }

    /// Sends the request to each member at most once, until one serves it.
    async fn send_with_failover(
        &self,
        method: &Method,
        path: &str,
    ) -> Result<http::Response, Error> {
        let mut members = Vec::new();
        for endpoint in &self.endpoints {
            members.push(dial::host_port_for(endpoint, &self.security)?);
        }

        let (mut found, checked) = join(self.find_member(&members), self.check_endpoints()).await;
        checked?;

        let mut failures = Vec::new();
        loop {
            let member = match found {
                Ok(member) => member,
                Err(probe_failures) => {
                    failures.extend(probe_failures);
                    return Err(Error::SchedulerUnreachable { failures });
                }
            };
            let failure = match self.send(member, method, path, self.timeout).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };

            if failure.may_be_applied && !matches!(method, Method::Get) {
                return Err(Error::Undetermined {
                    operation: format!("{} {path}", method.name()),
                    reason: format!("scheduler {member}: {}", Code::split(&failure.reason).1),
                });
            }
            debug!(member, path, reason = %failure.reason, "scheduler request failed");
            failures.push(EndpointFailure { endpoint: member.to_owned(), reason: failure.reason });
            members.retain(|other| *other != member);
            found = self.find_member(&members).await;
        }
    }

    /// Enforces [`AdminClient::for_tinykv_only`] over gRPC, because the HTTP API mimics PD's. The
    /// search for a member reports unreachable endpoints.
    async fn check_endpoints(&self) -> Result<(), Error> {
        if !self.requires_tinykv {
            return Ok(());
        }
        let scheduler =
            Scheduler::with_security(&self.endpoints, self.timeout, self.security.clone())?;
        match scheduler.within(self.timeout, scheduler.cluster_state()).await {
            Ok(None) => Err(tikv::not_tinykv(scheduler.cluster_id())),
            Err(error) if error.code() == Code::ClusterMismatch => Err(error),
            Ok(Some(_)) | Err(_) => Ok(()),
        }
    }

    /// Returns a member that reaches the leader, or the failure of each member.
    async fn find_member<'a>(&self, members: &[&'a str]) -> Result<&'a str, Vec<EndpointFailure>> {
        let started = Instant::now();
        // Even with a short timeout, the last member gets at least half of the time.
        let stagger = PROBE_STAGGER.min(self.timeout / 2 / members.len().max(1) as u32);
        let mut waiting = members.iter();
        let mut probes = FuturesUnordered::new();
        let mut failures = Vec::new();

        loop {
            if let Some(member) = waiting.next() {
                probes.push(self.probe(member, started));
            }
            match timeout(stagger, probes.next()).await {
                Ok(Some(Ok(member))) => return Ok(member),
                Ok(Some(Err(failure))) => {
                    debug!(?failure, "scheduler probe failed");
                    failures.push(failure);
                }
                Ok(None) => return Err(failures),
                // The slow probes keep running while the next one starts.
                Err(_) => {}
            }
        }
    }

    /// Waits until `member` reaches a leader. Fails at once if an election cannot help.
    async fn probe<'a>(
        &self,
        member: &'a str,
        started: Instant,
    ) -> Result<&'a str, EndpointFailure> {
        let failed = |reason| EndpointFailure { endpoint: member.to_owned(), reason };
        let mut time_limit = PROBE_TIMEOUT_FIRST;
        let mut reason = "timed out".to_owned();

        while let Some(remaining) = self.timeout.checked_sub(started.elapsed()) {
            match self.send(member, &Method::Get, PROBE_PATH, time_limit.min(remaining)).await {
                Ok(response) if self.is_other_cluster(&response) => {
                    let code = Code::ClusterMismatch;
                    return Err(failed(format!("belongs to another cluster [{code}]")));
                }
                // A rejection, such as a missing role, is left for the request itself to report.
                Ok(_) => return Ok(member),
                Err(failure) => match failure.kind {
                    FailureKind::Unavailable => return Err(failed(failure.reason)),
                    FailureKind::Leaderless => {
                        reason = failure.reason;
                        sleep(PROBE_INTERVAL).await;
                    }
                    FailureKind::TimedOut => time_limit = time_limit.saturating_mul(2),
                },
            }
        }
        Err(failed(reason))
    }

    /// HTTP requests carry no cluster ID, and another cluster may run at an advertised address.
    fn is_other_cluster(&self, probe: &http::Response) -> bool {
        match (self.cluster_id, parse_body(&probe.body)["id"].as_u64()) {
            (Some(expected), Some(found)) => found != expected.0,
            _ => false,
        }
    }

    /// Sends one request to one member. Returns the response, unless another member may do better.
    async fn send(
        &self,
        member: &str,
        method: &Method,
        path: &str,
        time_limit: Duration,
    ) -> Result<http::Response, MemberFailure> {
        let line = format!("{} {path}", method.name());
        let body = method.body();
        match http::exchange(&self.security, member, &line, &body, time_limit).await {
            Ok((response, headers)) => {
                check_member(&response, headers.contains_key(NOT_APPLIED_HEADER))?;
                Ok(response)
            }
            Err(http::Failure { error, may_be_sent }) => {
                let (kind, reason) = match error.kind() {
                    io::ErrorKind::TimedOut => (FailureKind::TimedOut, "timed out".to_owned()),
                    io::ErrorKind::ConnectionRefused => {
                        (FailureKind::Unavailable, "connection refused".to_owned())
                    }
                    _ => (FailureKind::Unavailable, error.to_string()),
                };
                Err(MemberFailure { kind, reason, may_be_applied: may_be_sent })
            }
        }
    }
}

impl Method {
    fn name(&self) -> &'static str {
        match self {
            Method::Get => "GET",
            Method::Post(_) => "POST",
            Method::Put(_) => "PUT",
            Method::Patch(_) => "PATCH",
            Method::Delete => "DELETE",
        }
    }

    fn body(&self) -> String {
        match self {
            Method::Get | Method::Delete => String::new(),
            Method::Post(body) | Method::Put(body) | Method::Patch(body) => body.to_string(),
        }
    }
}

impl AdminError {
    /// Converts the failure of `action`, such as "create keyspace a", into a client error.
    pub(super) fn during(self, action: &str) -> Error {
        match self {
            AdminError::Rejected { status, code, message } => {
                let message = format!("cannot {action}: {message}");
                AdminError::Rejected { status, code, message }.into()
            }
            AdminError::Failed(error) => error,
        }
    }
}

impl From<AdminError> for Error {
    fn from(error: AdminError) -> Error {
        match error {
            AdminError::Rejected { code, message, .. } => {
                Error::Scheduler { code: code.unwrap_or(Code::InvalidRequest), message }
            }
            AdminError::Failed(error) => error,
        }
    }
}

/// Decodes the response to a request for `path`.
///
/// # Errors
/// Returns [`Error::BadAnswer`] if the response does not have the expected form.
pub fn decode<T: DeserializeOwned>(path: &str, response: Value) -> Result<T, AdminError> {
    serde_json::from_value(response).map_err(|error| {
        let what = format!("{path}: {error}");
        Error::BadAnswer { who: "the scheduler".to_owned(), what }.into()
    })
}

/// Fails if `response` describes the state of the member, rather than the leader's decision.
fn check_member(response: &http::Response, is_unapplied: bool) -> Result<(), MemberFailure> {
    if response.is_success() {
        return Ok(());
    }

    let (code, message) = parse_error(&response.body);
    let (kind, reason) = match (response.status, code) {
        (0, _) => (FailureKind::Unavailable, "did not send a valid HTTP response".to_owned()),
        (_, Some(code @ (Code::SchedulerUnreachable | Code::Poisoned))) => {
            (FailureKind::Unavailable, format!("{message} [{code}]"))
        }
        (_, Some(Code::SchedulerFollows)) => (FailureKind::Leaderless, message),
        (500, None) if is_unapplied || is_not_leader(&message) => {
            (FailureKind::Leaderless, message)
        }
        // A running member responds in JSON. A starting member or a proxy does not.
        (503, None) if serde_json::from_str::<Value>(&response.body).is_ok() => {
            (FailureKind::Leaderless, message)
        }
        (status @ 502..=504, None) => {
            let summary = message.lines().next().unwrap_or_default();
            (FailureKind::Unavailable, format!("HTTP {status} {summary}"))
        }
        _ => return Ok(()),
    };

    // No status proves that a change was not applied. A follower can lose the leader's response,
    // and a leader can be deposed while the change awaits its commit.
    Err(MemberFailure { kind, reason, may_be_applied: !is_unapplied })
}

fn into_body(response: http::Response) -> Result<String, AdminError> {
    if response.is_success() {
        return Ok(response.body);
    }
    let (code, message) = parse_error(&response.body);
    Err(AdminError::Rejected { status: response.status, code, message })
}

/// Parses an error response, which is usually the JSON string `message [CODE]`.
fn parse_error(body: &str) -> (Option<Code>, String) {
    match parse_body(body) {
        Value::String(text) if text.ends_with(']') => Code::split(&text),
        Value::String(text) => (None, text),
        other => (None, other.to_string()),
    }
}

fn parse_body(body: &str) -> Value {
    serde_json::from_str(body).unwrap_or_else(|_| Value::String(body.trim().to_owned()))
}
