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
const REFUSAL_LETTERS: usize = 200;

/// The leading error fields that the store responses used here have in common. Decoding a full
/// response would cost more than the request itself.
#[derive(Clone, PartialEq, Message)]
struct Head {
    #[prost(message, optional, tag = "1")]
    region_error: Option<errorpb::Error>,
    /// In responses to writes, the error that caused the rejection.
    #[prost(bytes = "bytes", tag = "2")]
    refusal: Bytes,
}

/// The error fields of a coprocessor response.
#[derive(Clone, PartialEq, Message)]
struct HeadOfRows {
    #[prost(message, optional, tag = "2")]
    region_error: Option<errorpb::Error>,
    #[prost(string, tag = "4")]
    refusal: String,
}

/// The condition under which a response counts as successful.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    /// The response contains no error.
    Done,
    /// The encoded response is at least this many bytes long.
    Found(usize),
    /// The encoded coprocessor response is at least this many bytes long.
    Rows(usize),
}

/// A gRPC method and the response expected from it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Question {
    /// The method path, as `/package.Service/Method`.
    pub(crate) path: &'static str,
    pub(crate) expected: Expected,
}

/// Sends arbitrary requests, using the same connection index on every store.
#[derive(Clone, Debug)]
pub(crate) struct FreeConnection {
    routes: Rc<Routes>,
    index: usize,
}

impl FreeConnection {
    /// Creates a handle that uses connection `index` to each store in `routes`.
    pub(crate) fn new(routes: Rc<Routes>, index: usize) -> FreeConnection {
        FreeConnection { routes, index }
    }

    /// Sends the request built by `make` to the region containing `key`, retrying on region errors.
    /// Returns the latency of the last attempt.
    ///
    /// # Errors
    /// Returns an error if the RPC fails, the store rejects the request, or the retries are
    /// exhausted.
    pub(crate) async fn ask<Q: Message>(
        &self,
        question: Question,
        key: &Bytes,
        make: impl Fn(Option<kvrpcpb::Context>) -> Q,
    ) -> Result<Duration, OpError> {
        let mut route = match self.routes.find(key) {
            Some(route) => route,
            None => self.routes.find_other(key, None).await?,
        };
        let mut attempt = 0;
        loop {
            let frame = proto::frame(&make(Some(route.context.clone())));
            let mut client = route.store.client_of_any_size(self.index);
            let began: Instant = clock::now();
            let answer = client.call(question.path, frame).await;
            let took = clock::now() - began;
            match question.expected.judge(&answer?)? {
                None => return Ok(took),
                Some(error) => {
                    attempt += 1;
                    route = recover(&self.routes, key, route, error, attempt).await?;
                }
            }
        }
    }
}

impl Expected {
    /// Checks a response. Returns the region error if it has one, `None` on success, and an error
    /// otherwise.
    fn judge(self, answer: &Bytes) -> Result<Option<errorpb::Error>, OpError> {
        let unreadable = |error: prost::DecodeError| OpError::Refused(error.to_string());
        let (region_error, refusal) = match self {
            Expected::Rows(_) => {
                let head = HeadOfRows::decode(answer.clone()).map_err(unreadable)?;
                (head.region_error, head.refusal.into())
            }
            Expected::Done | Expected::Found(_) => {
                let head = Head::decode(answer.clone()).map_err(unreadable)?;
                (head.region_error, head.refusal)
            }
        };
        let is_right = match self {
            Expected::Done => refusal.is_empty(),
            Expected::Found(bytes) | Expected::Rows(bytes) => bytes <= answer.len(),
        };
        match (region_error, is_right) {
            (Some(error), _) => Ok(Some(error)),
            (None, true) => Ok(None),
            (None, false) => {
                let words = String::from_utf8_lossy(&refusal);
                let readable = words.chars().filter(|letter| !letter.is_control());
                let words: String = readable.take(REFUSAL_LETTERS).collect();
                Err(OpError::Refused(format!("unexpected response of {} bytes: {words}", answer.len())))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_told_from_a_refusal_without_reading_all_of_it() {
        let encoded = |answer: kvrpcpb::RawGetResponse| Bytes::from(answer.encode_to_vec());
        let found =
            encoded(kvrpcpb::RawGetResponse { value: vec![7; 100].into(), ..Default::default() });
        assert_eq!(Expected::Found(100).judge(&found), Ok(None));
        assert!(matches!(Expected::Found(200).judge(&found), Err(OpError::Refused(_))));
        assert_eq!(Expected::Done.judge(&Bytes::new()), Ok(None));
        let refused =
            encoded(kvrpcpb::RawGetResponse { error: "disk full".into(), ..Default::default() });
        let Err(OpError::Refused(words)) = Expected::Done.judge(&refused) else {
            panic!("response with an error should be rejected")
        };
        assert!(words.contains("disk full"), "{words}");
        let moved =
            kvrpcpb::RawGetResponse { region_error: Some(Box::default()), ..Default::default() };
        assert_eq!(Expected::Done.judge(&encoded(moved)), Ok(Some(errorpb::Error::default())));
    }

    #[test]
    fn rows_begin_with_what_is_an_error_elsewhere() {
        let rows =
            proto::coprocessor::Response { data: vec![0xff; 50].into(), ..Default::default() };
        assert_eq!(Expected::Rows(50).judge(&rows.encode_to_vec().into()), Ok(None));
        let refused =
            proto::coprocessor::Response { other_error: "no plan".into(), ..Default::default() };
        let judged = Expected::Rows(50).judge(&refused.encode_to_vec().into());
        assert_eq!(judged, Err(OpError::Refused("unexpected response of 9 bytes: no plan".into())));
    }
}
