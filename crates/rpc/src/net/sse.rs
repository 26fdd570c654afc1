//! Keeps standard clients of server-sent events reconnecting. Such a client retries after the end
//! of a stream, but stops permanently at any status other than 200.

use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, header};
use runtime::Rng;

/// The media type of an event stream.
pub const MEDIA_TYPE: &str = "text/event-stream";

/// Returns an empty stream to send instead of the status 503, or `None` if the request is not from
/// a standard client. `reason` must be a single line.
pub fn retry_response(request: &HeaderMap, reason: &str) -> Option<Response> {
    let accept = request.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    if !accept.is_some_and(|types| types.contains(MEDIA_TYPE))
        && !request.contains_key("last-event-id")
    {
        return None;
    }

    // The jitter spreads the reconnections. A blank line could clear the client's last event ID.
    let body = format!("retry: {}\n: {reason}\n", Rng::from_entropy().range(1000..3000));
    let headers = [(header::CONTENT_TYPE, MEDIA_TYPE), (header::CACHE_CONTROL, "no-store")];
    Some((headers, body).into_response())
}
