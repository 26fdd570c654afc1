//! Sends arbitrary TiKV requests unmodified, for benchmarks that need more than gets and puts.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message;
use proto::{errorpb, kvrpcpb};

use super::routes::{Routes, recover};
use crate::{error::OpError, generator::clock};

/// The maximum number of characters of a server error to include in a message.
const ERROR_CHARS_MAX: usize = 200;

/// The error fields that the store responses used here have in common. Only these fields are
/// decoded, because decoding a full response would cost more than sending the request.
#[derive(Clone, PartialEq, Message)]
struct ResponseErrors {
    #[prost(message, optional, tag = "1")]
    region_error: Option<errorpb::Error>,
    /// The error with which the store rejected a write. Only meaningful in write responses.
    #[prost(bytes = "bytes", tag = "2")]
    refusal: Bytes,
}

/// The error fields of a coprocessor response.
#[derive(Clone, PartialEq, Message)]
struct CoprocessorErrors {
    #[prost(message, optional, tag = "2")]
    region_error: Option<errorpb::Error>,
    #[prost(string, tag = "4")]
    refusal: String,
}

/// The condition under which a response counts as successful.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    /// The response contains no error.
    NoError,
    /// The encoded response is at least this many bytes long.
    Found(usize),
    /// The encoded coprocessor response is at least this many bytes long.
    Rows(usize),
}

/// A gRPC method and the response expected from it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RpcSpec {
    /// The method path, as `/package.Service/Method`.
    pub(crate) path: &'static str,
    pub(crate) expected: Expected,
}

/// Sends arbitrary requests, using the same connection index on every store.
#[derive(Clone, Debug)]
pub(crate) struct PassthroughConnection {
    routes: Rc<Routes>,
    index: usize,
}

impl PassthroughConnection {
    /// Creates a handle that uses connection `index` to each store in `routes`.
    pub(crate) fn new(routes: Rc<Routes>, index: usize) -> PassthroughConnection {
        PassthroughConnection { routes, index }
    }

    /// Sends the request built by `make` to the region containing `key`, retrying on region errors.
    /// Returns the latency of the last attempt.
    ///
    /// # Errors
    /// Returns an error if the RPC fails, the store rejects the request, or the retries are
    /// exhausted.
    pub(crate) async fn call<Q: Message>(
        &self,
        rpc: RpcSpec,
        key: &Bytes,
        make: impl Fn(Option<kvrpcpb::Context>) -> Q,
    ) -> Result<Duration, OpError> {
        let mut route = match self.routes.find(key) {
            Some(route) => route,
            None => self.routes.refresh(key, None).await?,
        };

        let mut attempt = 0;
        loop {
            let frame = proto::frame(&make(Some(route.context.clone())));
            let mut client = route.store.client_of_any_size(self.index);
            let started: Instant = clock::now();
            let response = client.call(rpc.path, frame).await;
            let latency = clock::now() - started;

            match rpc.expected.check(&response?)? {
                None => return Ok(latency),
                Some(error) => {
                    attempt += 1;
                    route = recover(&self.routes, key, route, error, attempt).await?;
                }
            }
        }
    }
}

impl Expected {
    /// Checks a response. Returns `Ok(None)` on success, `Ok(Some(_))` for a region error, and
    /// `Err` for any other failure.
    fn check(self, response: &Bytes) -> Result<Option<errorpb::Error>, OpError> {
        let unreadable = |error: prost::DecodeError| OpError::Rejected(error.to_string());
        let (region_error, rejection) = match self {
            Expected::Rows(_) => {
                let errors = CoprocessorErrors::decode(response.clone()).map_err(unreadable)?;
                (errors.region_error, errors.refusal.into())
            }
            Expected::NoError | Expected::Found(_) => {
                let errors = ResponseErrors::decode(response.clone()).map_err(unreadable)?;
                (errors.region_error, errors.refusal)
            }
        };
        if region_error.is_some() {
            return Ok(region_error);
        }

        let is_success = match self {
            Expected::NoError => rejection.is_empty(),
            Expected::Found(bytes) | Expected::Rows(bytes) => response.len() >= bytes,
        };
        if is_success {
            return Ok(None);
        }

        let message = String::from_utf8_lossy(&rejection);
        let readable = message.chars().filter(|character| !character.is_control());
        let message: String = readable.take(ERROR_CHARS_MAX).collect();
        let len = response.len();
        Err(OpError::Rejected(format!("unexpected response of {len} bytes: {message}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_detects_errors_without_full_decode() {
        let encoded = |response: kvrpcpb::RawGetResponse| Bytes::from(response.encode_to_vec());
        let found =
            encoded(kvrpcpb::RawGetResponse { value: vec![7; 100].into(), ..Default::default() });
        assert_eq!(Expected::Found(100).check(&found), Ok(None));
        assert!(matches!(Expected::Found(200).check(&found), Err(OpError::Rejected(_))));
        assert_eq!(Expected::NoError.check(&Bytes::new()), Ok(None));
        let rejected =
            encoded(kvrpcpb::RawGetResponse { error: "disk full".into(), ..Default::default() });
        let Err(OpError::Rejected(message)) = Expected::NoError.check(&rejected) else {
            panic!("response with an error should be rejected")
        };
        assert!(message.contains("disk full"), "{message}");
        let moved =
            kvrpcpb::RawGetResponse { region_error: Some(Box::default()), ..Default::default() };
        assert_eq!(Expected::NoError.check(&encoded(moved)), Ok(Some(errorpb::Error::default())));
    }

    #[test]
    fn coprocessor_responses_use_their_own_error_fields() {
        let rows =
            proto::coprocessor::Response { data: vec![0xff; 50].into(), ..Default::default() };
        assert_eq!(Expected::Rows(50).check(&rows.encode_to_vec().into()), Ok(None));
        let rejected =
            proto::coprocessor::Response { other_error: "no plan".into(), ..Default::default() };
        let result = Expected::Rows(50).check(&rejected.encode_to_vec().into());
        assert_eq!(
            result,
            Err(OpError::Rejected("unexpected response of 9 bytes: no plan".into()))
        );
    }
}
