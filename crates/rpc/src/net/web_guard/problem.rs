//! HTTP errors as problem details (RFC 9457), with a code from the error catalogue.

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use serde_json::json;
use types::Code;

/// An error response with the media type `application/problem+json`.
#[derive(Clone, Debug)]
pub struct Problem {
    status: StatusCode,
    code: Code,
    detail: String,
    cause: &'static str,
    remedy: String,
    is_retryable: bool,
}

impl Problem {
    /// Creates a problem with the catalogue's cause and remedy. `detail` says what failed.
    pub fn new(status: StatusCode, code: Code, detail: impl Into<String>) -> Problem {
        let entry = code.entry();
        Problem {
            status,
            code,
            detail: detail.into(),
            cause: entry.cause,
            remedy: entry.remedy.to_owned(),
            is_retryable: entry.retryable,
        }
    }

    /// Converts a rejection by a [`Caller`](crate::net::acceptor::Caller).
    pub fn denied(rejection: &tonic::Status) -> Problem {
        let code = Code::RoleMissing;
        let message = rejection.message();
        let detail = message.strip_suffix(&format!(" [{code}]")).unwrap_or(message);
        Problem::new(StatusCode::FORBIDDEN, code, detail)
    }

    /// Replaces the catalogue's cause.
    #[must_use]
    pub fn with_cause(self, cause: &'static str) -> Problem {
        Problem { cause, ..self }
    }

    /// Replaces the catalogue's remedy.
    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Problem {
        Problem { remedy: remedy.into(), ..self }
    }

    /// Declares that the request had no effect, and may succeed if the client repeats it.
    #[must_use]
    pub fn retryable(self) -> Problem {
        Problem { is_retryable: true, ..self }
    }

    /// Returns the status of the response.
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns the body of the response.
    pub fn to_json(&self) -> serde_json::Value {
        let Problem { status, code, detail, cause, remedy, is_retryable } = self;
        json!({
            "type": format!("/api/v1/errors/{code}"),
            "title": code.entry().title,
            "status": status.as_u16(),
            "code": code.entry().code,
            "detail": detail,
            "cause": cause,
            "try": remedy,
            "retryable": is_retryable,
        })
    }

    /// Builds a plain-text response in the format of the command line.
    pub(super) fn into_text(self) -> Response {
        let Problem { status, code, detail, cause, remedy, .. } = self;
        let text = format!("error[{code}]: {detail}\n  cause  {cause}\n  try    {remedy}\n");
        (status, [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], text).into_response()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let Problem { status, is_retryable, .. } = self;
        let body = self.to_json();
        let content_type = [(header::CONTENT_TYPE, "application/problem+json")];
        let mut response = (status, content_type, format!("{body}\n")).into_response();
        if is_retryable {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}
