//! Parses the options of ANALYZE requests. A field that would have no effect on the response is
//! rejected by name, unless a comment explains why it is safe to skip.

use proto::tipb::AnalyzeType;

use crate::{
    Error, Result,
    context::Context,
    plan::{
        self,
        wire::{Field, Fields},
    },
    rows::ColumnInfo,
};

/// A `tipb::AnalyzeReq` whose options are still encoded.
#[derive(Default)]
pub(super) struct Request<'r> {
    pub(super) tp: AnalyzeType,
    index: Option<&'r [u8]>,
    columns: Option<&'r [u8]>,
}

/// The dimensions of a count-min sketch. A request with a zero dimension asks for no sketch.
#[derive(Clone, Copy, Default)]
pub(super) struct Dimensions {
    pub(super) depth: usize,
    pub(super) width: usize,
}

/// The version of TiDB's statistics.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Version {
    #[default]
    One,
    Two,
}

/// A `tipb::AnalyzeIndexReq`.
#[derive(Default)]
pub(super) struct IndexOptions {
    pub(super) buckets: usize,
    pub(super) columns: usize,
    pub(super) counts: Dimensions,
    /// The size of the FM sketch. TinySQL asks for no sketch.
    pub(super) hashes: Option<usize>,
    pub(super) top_n: usize,
    pub(super) version: Version,
}

/// A `tipb::AnalyzeColumnsReq`.
#[derive(Default)]
pub(super) struct ColumnOptions {
    pub(super) buckets: usize,
    pub(super) samples: usize,
    pub(super) sample_rate: f64,
    /// The size of each FM sketch.
    pub(super) hashes: usize,
    pub(super) counts: Dimensions,
    pub(super) version: Version,
    pub(super) table: Table,
    /// The column offsets of each column group. All offsets are valid.
    pub(super) groups: Vec<Vec<usize>>,
}

/// The columns to read from a table's records.
#[derive(Default)]
pub(super) struct Table {
    pub(super) columns: Vec<ColumnInfo>,
    /// The IDs of the columns of the clustered key.
    pub(super) key_ids: Vec<i64>,
    /// The IDs of the columns of which the clustered key holds only a prefix.
    pub(super) key_prefix_ids: Vec<i64>,
}

impl<'r> Request<'r> {
    pub(super) fn parse(message: &'r [u8]) -> Result<Request<'r>> {
        let mut request = Request::default();
        let mut fields = Fields::of(message);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => {
                    request.tp = AnalyzeType::try_from(field.int()?)
                        .map_err(|error| Error::Unsupported(format!("analyze type {}", error.0)))?;
                }
                // The enclosing request's timestamp supersedes `start_ts_fallback`. The statement
                // flags and the time zone affect only expressions, and ANALYZE evaluates none.
                2..=4 => {}
                5 => request.index = Some(field.bytes()?),
                6 => request.columns = Some(field.bytes()?),
                _ => return Err(unknown_field("AnalyzeReq", tag)),
            }
        }

        // Reject options that this request type would ignore.
        let (unused, name) = match request.tp {
            AnalyzeType::TypeIndex | AnalyzeType::TypeCommonHandle => (request.columns, "col_req"),
            AnalyzeType::TypeColumn | AnalyzeType::TypeFullSampling => (request.index, "idx_req"),
            AnalyzeType::TypeMixed | AnalyzeType::TypeSampleIndex => return Ok(request),
        };
        match unused {
            None => Ok(request),
            Some(_) => Err(Error::Unsupported(format!("{name} with {}", request.tp.as_str_name()))),
        }
    }

    /// Parses `idx_req`.
    pub(super) fn index_options(&self) -> Result<IndexOptions> {
        let mut fields = Fields::of(self.index.ok_or_else(|| missing("idx_req"))?);
        let mut options = IndexOptions { buckets: 1, columns: 1, ..IndexOptions::default() };
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => options.buckets = size(field, 1, "bucket_size")?,
                2 => options.columns = size(field, 1, "num_columns")?,
                3 => options.counts.depth = size(field, 0, "cmsketch_depth")?,
                4 => options.counts.width = size(field, 0, "cmsketch_width")?,
                5 => reject_if(field.number()? != 0, "sample_size for an index")?,
                6 => options.hashes = Some(size(field, 0, "sketch_size")?),
                7 => options.top_n = size(field, 0, "top_n_size")?,
                8 => options.version = version(field)?,
                _ => return Err(unknown_field("AnalyzeIndexReq", tag)),
            }
        }
        Ok(options)
    }

    /// Parses `col_req`.
    pub(super) fn column_options(&self, cx: &mut Context<'_>) -> Result<ColumnOptions> {
        let mut fields = Fields::of(self.columns.ok_or_else(|| missing("col_req"))?);
        let mut options = ColumnOptions { buckets: 1, ..ColumnOptions::default() };
        while let Some((tag, field)) = fields.next()? {
            let table = &mut options.table;
            match tag {
                1 => options.buckets = size(field, 1, "bucket_size")?,
                2 => options.samples = size(field, 0, "sample_size")?,
                3 => options.hashes = size(field, 0, "sketch_size")?,
                4 => table.columns.push(plan::column(field.bytes()?, cx)?),
                5 => options.counts.depth = size(field, 0, "cmsketch_depth")?,
                6 => options.counts.width = size(field, 0, "cmsketch_width")?,
                7 => append_numbers(field, &mut table.key_ids, cx)?,
                8 => options.version = version(field)?,
                9 => append_numbers(field, &mut table.key_prefix_ids, cx)?,
                10 => options.groups.push(group(field.bytes()?, cx)?),
                11 => options.sample_rate = sample_rate(field)?,
                _ => return Err(unknown_field("AnalyzeColumnsReq", tag)),
            }
        }

        let columns = options.table.columns.len();
        match options.groups.iter().flatten().find(|offset| **offset >= columns) {
            None => Ok(options),
            Some(offset) => Err(Error::Invalid(format!(
                "column group has offset {}, but the request has {columns} columns",
                *offset as i64
            ))),
        }
    }
}

impl Dimensions {
    pub(super) fn is_empty(self) -> bool {
        self.depth == 0 || self.width == 0
    }
}

/// Rejects the option with the given name if the request uses it.
pub(super) fn reject_if(is_used: bool, name: &str) -> Result<()> {
    if is_used { Err(Error::Unsupported(name.into())) } else { Ok(()) }
}

fn missing(name: &str) -> Error {
    Error::Invalid(format!("analyze request is missing the {name} for its type"))
}

fn unknown_field(message: &str, tag: u32) -> Error {
    Error::Unsupported(format!("{message} field {tag}"))
}

/// Parses a size field and checks that the value is at least `min`. `name` is the field name for
/// the error message.
fn size(field: Field<'_>, min: usize, name: &str) -> Result<usize> {
    let size = field.number()? as i64;
    let valid = usize::try_from(size).ok().filter(|size| min <= *size);
    valid.ok_or_else(|| Error::Invalid(format!("{name} must be at least {min}, got {size}")))
}

fn version(field: Field<'_>) -> Result<Version> {
    match field.int()? {
        1 => Ok(Version::One),
        2 => Ok(Version::Two),
        other => Err(Error::Unsupported(format!("statistics version {other}"))),
    }
}

fn sample_rate(field: Field<'_>) -> Result<f64> {
    match field.bytes()?.try_into().map(f64::from_le_bytes) {
        Ok(rate @ 0.0..=1.0) => Ok(rate),
        Ok(rate) => Err(Error::Invalid(format!("sample_rate must be from 0 to 1, got {rate}"))),
        Err(_) => Err(Error::Invalid("sample_rate is not a double".into())),
    }
}

/// Parses a `tipb::AnalyzeColumnGroup` and returns its offsets.
fn group(message: &[u8], cx: &mut Context<'_>) -> Result<Vec<usize>> {
    let mut offsets = Vec::new();
    let mut fields = Fields::of(message);
    while let Some((tag, field)) = fields.next()? {
        match tag {
            1 => append_numbers(field, &mut offsets, cx)?,
            2 => return Err(Error::Unsupported("prefix_lengths of a column group".into())),
            _ => return Err(unknown_field("AnalyzeColumnGroup", tag)),
        }
    }
    if offsets.is_empty() {
        return Err(Error::Invalid("column group has no columns".into()));
    }
    cx.grow(size_of_val(&offsets))?;
    Ok(offsets.into_iter().map(|offset| offset as usize).collect())
}

/// Appends the values of a repeated `int64` field, which may be packed.
fn append_numbers(field: Field<'_>, numbers: &mut Vec<i64>, cx: &mut Context<'_>) -> Result<()> {
    // Check the budget first. Each value of a packed field takes at least one byte.
    cx.grow(size_of::<i64>() * field.bytes().map_or(1, <[u8]>::len))?;
    field.each_number(|number| numbers.push(number as i64))
}
