//! Sends TiKV requests unmodified. The client would divide a maximum-size request into smaller ones,
//! and avoids rollbacks.

use bench::{
    OpError,
    target::region::{Attempt, send_to_region},
};
use bytes::Bytes;
use client::{Client, KeyLayout};
use prost::Message;
use proto::{Caller, errorpb, kvrpcpb};
use tonic::transport::Channel;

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

/// A connection to the only store of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Passthrough {
    /// The client that locates regions.
    pub(crate) client: Client,
    pub(crate) layout: KeyLayout,
    pub(crate) channel: Channel,
}

impl Passthrough {
    /// Sends the request built by `make` to the region containing `key`, retrying on region errors.
    ///
    /// # Errors
    /// Returns an error if the RPC fails, the store rejects the request, or the retries are
    /// exhausted.
    pub(crate) async fn call<Q: Message>(
        &self,
        rpc: RpcSpec,
        key: &Bytes,
        make: impl Fn(Option<kvrpcpb::Context>) -> Q,
    ) -> Result<(), OpError> {
        send_to_region(&self.client, self.layout, key, async |_, context| {
            let mut store = Caller::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
            let response = store.call(rpc.path, proto::frame(&make(Some(context)))).await?;
            rpc.expected.check(&response)
        })
        .await
    }
}

impl Expected {
    /// Checks a response. Returns `Err` for any failure other than a region error.
    fn check(self, response: &Bytes) -> Result<Attempt<()>, OpError> {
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
        if let Some(error) = region_error {
            return Ok(Attempt::RegionError(Box::new(error)));
        }

        let is_success = match self {
            Expected::NoError => rejection.is_empty(),
            Expected::Found(bytes) | Expected::Rows(bytes) => response.len() >= bytes,
        };
        if is_success {
            return Ok(Attempt::Done(()));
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
        assert_eq!(Expected::Found(100).check(&found), Ok(Attempt::Done(())));
        assert!(matches!(Expected::Found(200).check(&found), Err(OpError::Rejected(_))));
        assert_eq!(Expected::NoError.check(&Bytes::new()), Ok(Attempt::Done(())));
        let rejected =
            encoded(kvrpcpb::RawGetResponse { error: "disk full".into(), ..Default::default() });
        let Err(OpError::Rejected(message)) = Expected::NoError.check(&rejected) else {
            panic!("response with an error should be rejected")
        };
        assert!(message.contains("disk full"), "{message}");
        let moved =
            kvrpcpb::RawGetResponse { region_error: Some(Box::default()), ..Default::default() };
        assert_eq!(
            Expected::NoError.check(&encoded(moved)),
            Ok(Attempt::RegionError(Box::default()))
        );
    }

    #[test]
    fn coprocessor_responses_use_their_own_error_fields() {
        let rows =
            proto::coprocessor::Response { data: vec![0xff; 50].into(), ..Default::default() };
        assert_eq!(Expected::Rows(50).check(&rows.encode_to_vec().into()), Ok(Attempt::Done(())));
        let rejected =
            proto::coprocessor::Response { other_error: "no plan".into(), ..Default::default() };
        let result = Expected::Rows(50).check(&rejected.encode_to_vec().into());
        assert_eq!(
            result,
            Err(OpError::Rejected("unexpected response of 9 bytes: no plan".into()))
        );
    }
}
