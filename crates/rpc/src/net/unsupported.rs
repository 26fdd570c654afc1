//! Errors for the parts of TiKV's and PD's APIs that tinykv lacks. Each error names an alternative,
//! because TiDB and pd-ctl show their users nothing but the response.

use axum::{
    Json,
    response::{IntoResponse, Response},
};
use http::{Method, StatusCode};
use hyper::ext::ReasonPhrase;
use types::Code;

/// The alternative for an unknown route.
pub const SEE_ROUTES: &str = "see reference/http-api.md in the manual for the supported routes";

/// The alternative for a known route with the wrong method.
pub const SEE_METHODS: &str = "use a method that the Allow header lists";

/// The alternative for Go's and TiKV's profiling routes.
pub const USE_PROFILER: &str = "use a system profiler such as perf";

/// Returns the error message for an unsupported `feature`.
pub fn message(feature: &str, alternative: &str) -> String {
    format!("{feature} is not supported by tinykv; {alternative} [{}]", Code::Unsupported)
}

/// Builds the response to an unsupported HTTP request. As in PD, the body is a JSON string.
pub fn response(status: StatusCode, method: &Method, path: &str, alternative: &str) -> Response {
    let body = message(&format!("{method} {path}"), alternative);
    let mut response = (status, Json(body)).into_response();

    // TiDB's diagnostic tables report only the status line of a failed GET.
    if method == Method::GET {
        let reason = status.canonical_reason().unwrap_or_default();
        let reason = format!("{reason} (not supported by tinykv; {alternative})");
        if let Ok(reason) = ReasonPhrase::try_from(reason) {
            response.extensions_mut().insert(reason);
        }
    }
    response
}
