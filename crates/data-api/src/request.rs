//! The parts of a request that all operations share: the query, the key in the path and the
//! caller's permissions.

use std::{num::NonZeroU32, time::Duration};

use axum::extract::{FromRequestParts, Query};
use http::{Method, Uri, header, request::Parts};
use percent_encoding::percent_decode_str;
use rpc::{
    auth::{KeyScope, Role},
    net::{acceptor::Caller, web_guard::Problem},
};
use serde::{Deserialize, de::DeserializeOwned};
use types::{Bytes, KeyMode, KeyRange, TimeStamp, limits};

use crate::{
    body,
    encoding::check_key,
    error::{self, Result},
};

/// The options of a request, and its sender.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) keyspace: Option<String>,
    /// The key mode that the request names, if any.
    pub(crate) mode: Option<KeyMode>,
    /// The TTL of a PUT.
    pub(crate) ttl: Option<Duration>,
    /// The read timestamp of a GET of one key.
    pub(crate) at: Option<TimeStamp>,
    pub(crate) timeout: Duration,
    caller: Option<Caller>,
    /// The caller's key prefix. It applies to user keys, and thus in every keyspace.
    scope: Option<KeyScope>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Parameters {
    keyspace: Option<String>,
    mode: Option<Mode>,
    ttl: Option<String>,
    at: Option<String>,
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Raw,
    Txn,
}

impl<S: Sync> FromRequestParts<S> for Context {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Context> {
        Context::new(request, request.uri.query().unwrap_or_default())
    }
}

impl Context {
    /// Builds the context of a request that has its operation's fields in the query. Also returns
    /// the part of the query with those fields.
    pub(crate) fn with_fields(request: &Parts) -> Result<(Context, String)> {
        let is_option = |pair: &&str| {
            matches!(pair.split('=').next(), Some("keyspace" | "mode" | "ttl" | "timeout_ms"))
        };
        let pairs = request.uri.query().unwrap_or_default().split('&');
        let (options, fields): (Vec<_>, Vec<_>) = pairs.partition(is_option);

        // Python's URL encoders write `True` and `False`.
        let normalize = |pair: &str| match pair.split_once('=') {
            Some(("keys_only" | "reverse" | "versions" | "snapshot" | "once", _)) => {
                pair.to_ascii_lowercase()
            }
            _ => pair.to_owned(),
        };
        let fields: Vec<String> = fields.into_iter().map(normalize).collect();
        Ok((Context::new(request, &options.join("&"))?, fields.join("&")))
    }

    fn new(request: &Parts, query: &str) -> Result<Context> {
        let Parameters { keyspace, mode, ttl, at, timeout_ms } = parse_query(query)?;

        if ttl.is_some() && request.method != Method::PUT {
            return Err(error::invalid("invalid query: only PUT has the parameter ttl")
                .with_remedy("omit ttl; the other writes take ttl in their body"));
        }
        let ttl = ttl.map(|ttl| ttl.parse::<NonZeroU32>()).transpose().map_err(|_| {
            error::invalid(format!("invalid query: ttl must be from 1 to {} seconds", u32::MAX))
        })?;

        if at.is_some() && !request.method.is_safe() {
            return Err(error::invalid("invalid query: only GET has the parameter at")
                .with_remedy("omit at; a scan or a count with POST takes at in its body"));
        }
        let at = at.map(|at| body::read_ts(&at)).transpose()?.flatten();

        check_headers(request)?;
        if keyspace.as_ref().is_some_and(String::is_empty) {
            return Err(error::invalid("invalid query: keyspace is empty"));
        }

        let timeout = timeout_ms.map(Duration::from_millis);
        let timeout = timeout.unwrap_or(client::CallOptions::default().timeout);
        if timeout.is_zero() || timeout > limits::HTTP_TIMEOUT_MAX {
            let max = limits::HTTP_TIMEOUT_MAX.as_millis();
            let detail = format!("invalid query: timeout_ms must be between 1 and {max}");
            return Err(error::invalid(detail));
        }

        let caller = request.extensions.get::<Caller>().cloned();
        Ok(Context {
            keyspace,
            mode: mode.map(|mode| match mode {
                Mode::Raw => KeyMode::Raw,
                Mode::Txn => KeyMode::Txn,
            }),
            ttl: ttl.map(|seconds| Duration::from_secs(seconds.get().into())),
            at,
            timeout,
            scope: caller.as_ref().and_then(user_key_scope),
            caller,
        })
    }

    /// Reads the caller's key prefix again, for a request that outlives a change of the roles.
    pub(crate) fn reload_scope(&mut self) {
        self.scope = self.caller.as_ref().and_then(user_key_scope);
    }

    /// Returns whether roles are enforced for the caller.
    pub(crate) fn has_limits(&self) -> bool {
        self.caller.as_ref().is_some_and(Caller::has_limits)
    }

    /// Checks that the caller has `role` for all of `keys`.
    pub(crate) fn authorize<'a>(
        &self,
        role: Role,
        keys: impl IntoIterator<Item = &'a Bytes>,
    ) -> Result<()> {
        self.check(role, |scope| scope.contains_all(keys))
    }

    /// Checks that the caller may read all of `range`. With the role `write`, it may then also
    /// write the range.
    pub(crate) fn authorize_scan(&self, range: &KeyRange) -> Result<()> {
        self.check(Role::Read, |scope| scope.contains_range(&range.start, &range.end))
    }

    fn check(&self, role: Role, is_in: impl FnOnce(&KeyScope) -> bool) -> Result<()> {
        let Some(caller) = &self.caller else { return Ok(()) };
        caller.check(role).map_err(|rejection| Problem::denied(&rejection))?;
        match &self.scope {
            Some(scope) if !is_in(scope) => Err(Problem::denied(
                &caller.reject_out_of_scope(scope),
            )
            .with_remedy("use only keys with this prefix, and give each range the field prefix")),
            _ => Ok(()),
        }
    }

    /// Converts an error of the cluster. A caller with a key prefix gets only the catalogue's
    /// title, because the message may name another transaction's primary key.
    pub(crate) fn problem(&self, error: &client::Error) -> Problem {
        let detail = match self.scope {
            Some(_) => error.code().entry().title.to_owned(),
            None => error.to_string(),
        };
        error::from_cluster(error, detail)
    }
}

fn user_key_scope(caller: &Caller) -> Option<KeyScope> {
    Some(caller.scope()?.for_user_keys())
}

/// Parses the query of a URL.
pub(crate) fn parse_query<T: DeserializeOwned>(query: &str) -> Result<T> {
    // The parser would silently replace invalid bytes.
    if percent_decode_str(query).decode_utf8().is_err() {
        return Err(error::invalid("invalid query: a parameter is not UTF-8")
            .with_remedy("pass the binary bounds of a scan in base64, with encoding=base64"));
    }

    let invalid = |error: &dyn std::error::Error| {
        error::invalid(format!("invalid query: {}", error.source().unwrap_or(error)))
    };
    let uri = Uri::try_from(format!("/?{query}")).map_err(|error| invalid(&error))?;
    let Query(parsed) = Query::try_from_uri(&uri).map_err(|error| invalid(&error))?;
    Ok(parsed)
}

/// Rejects the headers that would change the meaning of a write. Ignoring them could overwrite a
/// value, or store a value in another form than the caller expects.
fn check_headers(request: &Parts) -> Result<()> {
    let conditions = [header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE];
    let condition = conditions.into_iter().find(|name| request.headers.contains_key(name));
    if let Some(name) = condition.filter(|_| !request.method.is_safe()) {
        return Err(error::invalid(format!("the header {name} is not supported"))
            .with_remedy("use POST /api/v1/cas with expected or version for a conditional write"));
    }
    if request.headers.get(header::CONTENT_ENCODING).is_some_and(|coding| coding != "identity") {
        return Err(error::invalid("the header content-encoding is not supported")
            .with_remedy("omit the header; the API stores a value exactly as it is sent"));
    }
    Ok(())
}

/// Returns the key in `/api/v1/kv/KEY`. Only percent-encoding has a meaning in the key, so `+`,
/// `//` and `..` stand for themselves.
pub(crate) fn key_in_path(uri: &Uri) -> Result<Bytes> {
    let encoded = uri.path().strip_prefix("/api/v1/kv/").unwrap_or_default();
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !encoded.split('%').skip(1).all(is_escape) {
        return Err(error::invalid("the key has a % without two hexadecimal digits")
            .with_remedy("write a percent sign as %25"));
    }
    check_key(percent_decode_str(encoded).collect())
}
