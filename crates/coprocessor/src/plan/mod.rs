//! Parses and executes DAG requests.

mod build;
pub(crate) mod wire;

pub(crate) use build::column;

use prost::Message;
use proto::tipb::{self, EncodeType};
use types::{Bytes, KeyRange};

use crate::context::{Context, Settings};
use crate::response::ResponseBuilder;
use crate::{Budget, Error, Result, Source};

use wire::{Field, Fields};

/// Executes an encoded `tipb::DAGRequest` over `ranges` and returns an encoded
/// `tipb::SelectResponse`.
///
/// The ranges must be in ascending order, even for a reverse scan. They must cover the records of
/// one table or the entries of one index.
///
/// A MySQL evaluation error, such as an overflowing sum, is returned as a response that has `error`
/// set and no rows.
///
/// # Errors
/// Returns an [`Error`] for any failure other than an evaluation error.
pub fn select(
    plan: Bytes,
    ranges: &[KeyRange],
    source: &mut dyn Source,
    budget: &mut dyn Budget,
) -> Result<Vec<u8>> {
    let request = Request::read(&plan)?;
    if ranges.is_empty() || ranges.iter().any(KeyRange::is_empty) {
        return Err(Error::Invalid("key ranges are missing, or one of them is empty".into()));
    }
    let mut cx = Context::new(budget, request.settings);
    match compute(request, ranges, source, &mut cx) {
        Ok(builder) => Ok(builder.finish(cx)),
        Err(Error::Value { code, message }) => {
            let error = tipb::Error { code: Some(code), msg: Some(message) };
            let response = tipb::SelectResponse { error: Some(error), ..cx.into_response() };
            Ok(response.encode_to_vec())
        }
        Err(error) => Err(error),
    }
}

fn compute(
    request: Request<'_>,
    ranges: &[KeyRange],
    source: &mut dyn Source,
    cx: &mut Context<'_>,
) -> Result<ResponseBuilder> {
    let (scan, mut chain) = build::build(request, ranges, cx)?;
    chain.run(scan, source, cx)?;
    Ok(chain.response)
}

/// A `tipb::DAGRequest` whose executors are still encoded.
///
/// Requests for execution summaries are ignored, since clients do not depend on them. The time zone
/// is ignored because no supported type uses it.
#[derive(Debug, Default)]
struct Request<'p> {
    executors: Vec<&'p [u8]>,
    output_offsets: Vec<usize>,
    settings: Settings,
}

impl<'p> Request<'p> {
    fn read(plan: &'p [u8]) -> Result<Request<'p>> {
        let mut request = Request::default();
        let mut fields = Fields::of(plan);
        while let Some((tag, field)) = fields.next()? {
            match (tag, field) {
                (2, executor) => request.executors.push(executor.bytes()?),
                (4, flags) => request.settings.flags = flags.number()?,
                (5, Field::Number(offset)) => request.output_offsets.push(offset as usize),
                (5, Field::Bytes(packed)) => {
                    request
                        .output_offsets
                        .extend(wire::numbers(packed)?.iter().map(|n| *n as usize));
                }
                (6, counts) if counts.flag()? => {
                    return Err(Error::Unsupported("collect_range_counts".into()));
                }
                (7, warnings) => request.settings.warnings = Some(warnings.number()?),
                (8, encoding) => check_encoding(encoding.int()?)?,
                (9, mode) => request.settings.sql_mode = mode.number()?,
                _ => {}
            }
        }
        Ok(request)
    }
}

fn check_encoding(encoding: i32) -> Result<()> {
    match EncodeType::try_from(encoding) {
        Ok(EncodeType::TypeDefault) => Ok(()),
        Ok(other) => Err(Error::Unsupported(format!("encode type {}", other.as_str_name()))),
        Err(_) => Err(Error::Unsupported(format!("encode type {encoding}"))),
    }
}
