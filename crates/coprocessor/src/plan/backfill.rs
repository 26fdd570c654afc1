//! Reports permanent errors to TiDB's index backfill.
//!
//! TiDB retries a backfill indefinitely after a coprocessor error, and the client sees nothing.
//! Only a MySQL error in the `SelectResponse` makes TiDB roll the job back and fail the statement.

use prost::Message;
use proto::tipb;
use types::Code;

use super::Page;
use super::request::{FLAGS_TAG, SUMMARIES_TAG};
use super::wire::Fields;
use crate::context::STATEMENT_TYPES;
use crate::{Error, Result};

/// MySQL's code for a storage engine error. TiDB would retry the generic code 1105.
const STORAGE_ENGINE_ERROR: i32 = 1030;

/// Converts a permanent error of a backfill into a response that fails the job. Returns any other
/// error unchanged.
pub(super) fn fail_job(plan: &[u8], error: Error) -> Result<Page> {
    let code = match error {
        Error::Unsupported(_) => Code::Unsupported,
        Error::Invalid(_) => Code::InvalidRequest,
        Error::Corrupt { .. } => Code::Corrupt,
        Error::Read(_) | Error::Aborted(_) | Error::Value { .. } => return Err(error),
    };
    if !is_backfill(plan).unwrap_or(false) {
        return Err(error);
    }

    let message = format!("{error} [{code}]");
    let error = tipb::Error { code: Some(STORAGE_ENGINE_ERROR), msg: Some(message) };
    let response = tipb::SelectResponse { error: Some(error), ..Default::default() };
    Ok(Page { data: response.encode_to_vec(), covered: None })
}

/// A backfill has no statement type, and requests execution summaries to track its progress. Some
/// ADMIN statements look the same, and they fail with either form of error.
///
/// This function reads the encoded plan, because the plan reader may have rejected it.
fn is_backfill(plan: &[u8]) -> Result<bool> {
    let mut flags = 0;
    let mut wants_summaries = false;

    let mut fields = Fields::of(plan);
    while let Some((tag, field)) = fields.next()? {
        match tag {
            FLAGS_TAG => flags = field.number()?,
            SUMMARIES_TAG => wants_summaries = field.flag()?,
            _ => {}
        }
    }

    Ok(wants_summaries && flags & STATEMENT_TYPES == 0)
}
