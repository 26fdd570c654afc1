//! Reads the outer messages of a plan: the DAG request and its list of executors.

use mysql_types::{Decimal, TimeZone};
use proto::tipb::{EncodeType, ExecType};

use super::fields::{DAG_REQUEST, EXECUTOR, MEMORY_LAYOUT};
use super::wire::{Field, Fields};
use crate::context::{Dialect, Settings};
use crate::{Error, Result};

/// The tag of `DAGRequest.flags`.
pub(super) const FLAGS_TAG: u32 = 4;
/// The tag of `DAGRequest.collect_execution_summaries`.
pub(super) const SUMMARIES_TAG: u32 = 12;
/// The tag of `DAGRequest.intermediate_output_channels`.
pub(super) const OUTPUT_CHANNELS_TAG: u32 = 20;

/// A `tipb::DAGRequest` whose executors are still encoded.
#[derive(Debug, Default)]
pub(super) struct Request<'p> {
    pub(super) executors: Vec<&'p [u8]>,
    pub(super) output_offsets: Vec<usize>,
    /// The encoded `tipb::IntermediateOutputChannel` messages.
    pub(super) channels: Vec<&'p [u8]>,
    pub(super) settings: Settings,
    pub(super) wants_range_counts: bool,
    pub(super) wants_summaries: bool,
    /// Whether the client prefers the chunk encoding. It decodes a response by the encoding that
    /// the response names, so it also accepts the default encoding.
    pub(super) prefers_chunks: bool,
    /// Whether the client accepts only the encoding that it prefers.
    pub(super) forces_encoding: bool,
    /// Whether the client's chunks have another byte order than the store's.
    pub(super) has_foreign_layout: bool,
}

/// A `tipb::Executor` whose type-specific message is still encoded.
pub(super) struct Step<'p> {
    pub(super) tp: ExecType,
    pub(super) fields: Fields<'p>,
    /// The position of the executor that reads this one's rows, unless it is the next one.
    pub(super) parent: Option<u64>,
    /// Whether the message has a field that TinySQL's version of the protocol lacks.
    is_from_tidb: bool,
}

impl<'p> Request<'p> {
    pub(super) fn read(plan: &'p [u8]) -> Result<Request<'p>> {
        let mut request = Request::default();
        let mut zone_name = &b""[..];
        let mut zone_offset_s = 0;

        let mut fields = Fields::of(plan);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                2 => request.executors.push(field.bytes()?),
                3 => zone_offset_s = field.number()? as i64,
                FLAGS_TAG => request.settings.flags = field.number()?,
                5 => field.each_number(|offset| request.output_offsets.push(offset as usize))?,
                6 => request.wants_range_counts = field.flag()?,
                7 => request.settings.warnings = Some(field.number()?),
                8 => request.prefers_chunks = is_chunk_encoding(field.int()?)?,
                9 => request.settings.sql_mode = field.number()?,
                11 => zone_name = field.bytes()?,
                SUMMARIES_TAG => request.wants_summaries = field.flag()?,
                13 => request.settings.max_allowed_packet = field.number()?,
                14 => request.has_foreign_layout = !is_little_endian(field.bytes()?)?,
                18 => request.forces_encoding = field.flag()?,
                19 => request.settings.div_precision_increment = precision_increment(field)?,
                OUTPUT_CHANNELS_TAG => request.channels.push(field.bytes()?),
                _ => DAG_REQUEST.check(tag, field)?,
            }
        }

        let Some(scan) = request.executors.first() else {
            return Err(Error::Invalid("plan has no executors".into()));
        };
        if !zone_name.is_empty() || Step::read(scan)?.is_from_tidb {
            request.settings.dialect = Dialect::Tidb;
        }
        request.settings.time_zone = time_zone(zone_name, zone_offset_s)?;
        request.settings.check_flags()?;
        Ok(request)
    }
}

impl<'p> Step<'p> {
    pub(super) fn read(message: &'p [u8]) -> Result<Step<'p>> {
        let mut tp = 0;
        let mut parent = None;
        let mut is_from_tidb = false;
        let mut body = None;
        let mut bodies = 0;
        let mut others = Ok(());

        let mut fields = Fields::of(message);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => tp = field.int()?,
                2..=7 | 13 | 24 => {
                    body = Some((tag, field.bytes()?));
                    bodies += 1;
                }
                25 => parent = Some(field.number()?),
                _ => {
                    others = others.and_then(|()| EXECUTOR.check(tag, field));
                    is_from_tidb = true;
                }
            }
        }

        // Report an unsupported type first, because its message is among the other fields.
        let tp =
            ExecType::try_from(tp).map_err(|_| Error::Unsupported(format!("executor {tp}")))?;
        let name = tp.as_str_name();
        let body_tag = match tp {
            ExecType::TypeTableScan => 2,
            ExecType::TypeIndexScan => 3,
            ExecType::TypeSelection => 4,
            ExecType::TypeAggregation | ExecType::TypeStreamAgg => 5,
            ExecType::TypeTopN => 6,
            ExecType::TypeLimit => 7,
            ExecType::TypeProjection => 13,
            ExecType::TypeIndexLookUp => 24,
            _ => return Err(Error::Unsupported(format!("executor {name}"))),
        };
        others?;

        if bodies > 1 {
            let message = format!("executor {name} has {bodies} type-specific messages");
            return Err(Error::Invalid(message));
        }
        match body {
            Some((tag, body)) if tag == body_tag => {
                Ok(Step { tp, fields: Fields::of(body), parent, is_from_tidb })
            }
            _ => {
                Err(Error::Invalid(format!("executor {name} is missing its type-specific message")))
            }
        }
    }
}

fn is_chunk_encoding(encoding: i32) -> Result<bool> {
    match EncodeType::try_from(encoding) {
        Ok(EncodeType::TypeDefault) => Ok(false),
        Ok(EncodeType::TypeChunk) => Ok(true),
        Ok(other) => Err(Error::Unsupported(format!("encode type {}", other.as_str_name()))),
        Err(_) => Err(Error::Unsupported(format!("encode type {encoding}"))),
    }
}

/// Reads a `tipb::ChunkMemoryLayout`.
fn is_little_endian(layout: &[u8]) -> Result<bool> {
    let mut fields = Fields::of(layout);
    let mut endian = 0;
    while let Some((tag, field)) = fields.next()? {
        match tag {
            1 => endian = field.number()?,
            _ => MEMORY_LAYOUT.check(tag, field)?,
        }
    }
    Ok(endian == 0)
}

fn precision_increment(field: Field<'_>) -> Result<u8> {
    let digits = field.number()?;
    let valid = u8::try_from(digits).ok().filter(|digits| *digits <= Decimal::SCALE_MAX);
    valid.ok_or_else(|| Error::Invalid(format!("div_precision_increment {digits} is out of range")))
}

fn time_zone(name: &[u8], offset_s: i64) -> Result<TimeZone> {
    /// The longest name in the IANA database has 32 bytes.
    const NAME_LEN_MAX: usize = 128;

    let name = String::from_utf8_lossy(&name[..name.len().min(NAME_LEN_MAX)]);
    TimeZone::from_request(&name, offset_s).map_err(|_| match &*name {
        "" => Error::Unsupported(format!("time zone offset of {offset_s} seconds")),
        name => Error::Unsupported(format!("time zone '{name}'")),
    })
}
