//! Tests of TiDB's ANALYZE requests. The golden scripts in `tests/golden/analyze` use this table:
//!
//! ```text
//! t (name VARCHAR COLLATE utf8mb4_general_ci, n INT, tag VARCHAR COLLATE utf8mb4_bin,
//!    price DECIMAL(4, 2), span TIME, twice INT AS (2 * n), PRIMARY KEY (name, n) CLUSTERED,
//!    KEY (tag, n))
//! ```
//!
//! The command `row` inserts a row. Every other command is an `AnalyzeType` with its options.
//! Regenerate the output with `UPDATE_GOLDENFILES=1`, and review every change.

use std::{collections::BTreeSet, error::Error as StdError, fmt::Write as _};

use coprocessor::{
    Error, Result,
    codec::{datum::Datum, key, row::RowWriter},
};
use goldenscript::{Command, Runner};
use mysql_types::collation::Collation;
use proptest::{collection::vec, prelude::*, sample::Index, test_runner::RngSeed};
use prost::Message;
use proto::tipb::{
    self, AnalyzeColumnGroup, AnalyzeColumnsReq, AnalyzeColumnsResp, AnalyzeIndexReq,
    AnalyzeIndexResp, AnalyzeMixedResp, AnalyzeReq, AnalyzeType, ColumnInfo, RowSampleCollector,
};
use types::{Bytes, KeyRange, key::prefix_end};

use super::{INDEX, TABLE, analyze, column, records};
use crate::stored::{Pairs, Quota};

type Fallible<T> = std::result::Result<T, Box<dyn StdError>>;

const NAMES: [&str; 6] = ["name", "n", "tag", "price", "span", "twice"];

fn columns() -> Vec<ColumnInfo> {
    let text = |id, collation| ColumnInfo { collation: Some(collation), ..column(id, 15, 0) };
    let virtual_column = ColumnInfo { default_val: Some(vec![0].into()), ..column(6, 3, 0) };
    vec![
        text(1, -45),
        column(2, 3, 0),
        text(3, -46),
        column(4, 246, 0),
        column(5, 11, 0),
        virtual_column,
    ]
}

fn sort_key(collation: Collation, text: &str) -> Datum<'static> {
    let mut key = Vec::new();
    collation.write_sort_key(text.as_bytes(), &mut key);
    Datum::Bytes(key.into())
}

fn record_prefix() -> Vec<u8> {
    let key = key::record_key(TABLE, 0);
    key[..key.len() - 8].to_vec()
}

/// Inserts a row and its index entry. The price is `n` and a half, and the span is `n` seconds.
fn insert(pairs: &mut Pairs, name: &str, n: u8, tag: Option<&str>) {
    let mut handle = Vec::new();
    sort_key(Collation::General, name).write_key(&mut handle);
    Datum::Int(n.into()).write_key(&mut handle);

    let mut row = RowWriter::new();
    row.bytes(1, name.as_bytes()).bytes(4, &[4, 2, 0x80 | n, 50]);
    row.int(5, i64::from(n) * 1_000_000_000);
    match tag {
        Some(tag) => row.bytes(3, tag.as_bytes()),
        None => row.null(3),
    };
    pairs.all.insert([&record_prefix()[..], &handle].concat(), row.finish());

    let tag = tag.map_or(Datum::Null, |tag| sort_key(Collation::PaddedBinary, tag));
    let entry = key::index_key(TABLE, INDEX, &[tag, Datum::Int(n.into())], None);
    pairs.all.insert([entry, handle].concat(), vec![0]);
}

fn range_for(tp: AnalyzeType) -> [KeyRange; 1] {
    let prefix = match tp {
        AnalyzeType::TypeIndex => key::index_key(TABLE, INDEX, &[], None),
        _ => record_prefix(),
    };
    [KeyRange::new(prefix.clone(), prefix_end(&prefix))]
}

/// Returns a request with the options that TiDB sends for the type.
fn request(tp: AnalyzeType) -> AnalyzeReq {
    use AnalyzeType::*;
    let index = AnalyzeIndexReq {
        bucket_size: Some(3),
        num_columns: Some(2),
        cmsketch_depth: Some(2),
        cmsketch_width: Some(4),
        sample_size: Some(0),
        sketch_size: Some(10_000),
        top_n_size: Some(2),
        version: Some(1),
    };

    let is_full = tp == TypeFullSampling;
    let columns = AnalyzeColumnsReq {
        bucket_size: Some(3),
        sample_size: Some(if is_full { 0 } else { 10_000 }),
        sample_rate: is_full.then_some(1.0),
        sketch_size: Some(10_000),
        columns_info: columns(),
        primary_column_ids: vec![1, 2],
        ..Default::default()
    };

    AnalyzeReq {
        tp: Some(tp.into()),
        flags: Some(0x1e0),
        time_zone_offset: Some(3_600),
        idx_req: matches!(tp, TypeIndex | TypeCommonHandle | TypeMixed).then_some(index),
        col_req: matches!(tp, TypeColumn | TypeFullSampling | TypeMixed).then_some(columns),
        ..Default::default()
    }
}

fn group(offsets: &[i64]) -> AnalyzeColumnGroup {
    AnalyzeColumnGroup { column_offsets: offsets.to_vec(), prefix_lengths: Vec::new() }
}

#[test]
fn scripts() {
    for script in ["full_sampling", "indexes", "version_1", "rejections"] {
        println!("{script}");
        let path = format!("tests/golden/analyze/{script}.txt");
        goldenscript::run(&mut Script::default(), path).unwrap();
    }
}

#[derive(Default)]
struct Script(Pairs);

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &goldenscript::Context) -> Fallible<String> {
        let mut args = command.consume_args();
        if command.name == "row" {
            let name = args.next_pos().ok_or("no name")?;
            let n = args.next_pos().ok_or("no number")?.parse()?;
            insert(&mut self.0, name, n, args.next_pos());
            return Ok(String::new());
        }

        let tp = AnalyzeType::from_str_name(&command.name).ok_or("unknown command")?;
        let mut request = request(tp);
        while let Some((name, value)) = args.next_key() {
            set_option(&mut request, name, value)?;
        }
        args.reject_next()?;

        let mut out = String::new();
        let response = match analyze(request.encode_to_vec().into(), &range_for(tp), &mut self.0) {
            Ok(response) => Bytes::from(response),
            Err(error) => return Ok(format!("error: {error}")),
        };

        match tp {
            AnalyzeType::TypeMixed => {
                let response = AnalyzeMixedResp::decode(response)?;
                show_columns(&response.columns_resp.unwrap(), &mut out)?;
                show_index(&response.index_resp.unwrap(), &mut out)?;
            }
            _ if request.idx_req.is_some() => {
                show_index(&AnalyzeIndexResp::decode(response)?, &mut out)?;
            }
            _ => show_columns(&AnalyzeColumnsResp::decode(response)?, &mut out)?,
        }
        Ok(out)
    }
}

fn set_option(request: &mut AnalyzeReq, name: &str, value: &str) -> Fallible<()> {
    let list =
        || value.split_whitespace().map(str::parse).collect::<std::result::Result<Vec<_>, _>>();
    if let Some(name) = name.strip_prefix("index.") {
        let index = request.idx_req.get_or_insert_default();
        match name {
            "version" => index.version = Some(value.parse()?),
            "columns" => index.num_columns = Some(value.parse()?),
            "buckets" => index.bucket_size = Some(value.parse()?),
            "depth" => index.cmsketch_depth = Some(value.parse()?),
            "samples" => index.sample_size = Some(value.parse()?),
            _ => return Err("unknown option".into()),
        }
        return Ok(());
    }

    let table = request.col_req.get_or_insert_default();
    match name {
        "rate" => table.sample_rate = Some(value.parse()?),
        "samples" => table.sample_size = Some(value.parse()?),
        "version" => table.version = Some(value.parse()?),
        "sketch" => (table.cmsketch_depth, table.cmsketch_width) = (Some(1), Some(value.parse()?)),
        "group" => table.column_groups.push(group(&list()?)),
        "prefix_lengths" => table.column_groups[0].prefix_lengths = list()?,
        "collation" => table.columns_info[0].collation = Some(value.parse()?),
        "type" => table.columns_info[3].tp = Some(value.parse()?),
        "columns" => {
            table.columns_info = list()?.iter().map(|at| columns()[*at as usize].clone()).collect();
        }
        _ => return Err("unknown option".into()),
    }
    Ok(())
}

fn show_datums(mut datums: &[u8]) -> String {
    let mut shown = Vec::new();
    while !datums.is_empty() {
        let before = datums;
        shown.push(match Datum::read(&mut datums).unwrap() {
            Datum::Null => "NULL".into(),
            Datum::Int(value) => value.to_string(),
            Datum::Bytes(bytes) => format!("'{}'", bytes.escape_ascii()),
            _ => format!("{:02x?}", &before[..before.len() - datums.len()]),
        });
    }
    format!("({})", shown.join(", "))
}

fn distinct(sketch: &tipb::FmSketch) -> u64 {
    (sketch.mask() + 1) * sketch.hashset.len() as u64
}

fn show_columns(response: &AnalyzeColumnsResp, out: &mut String) -> Fallible<()> {
    for column in &response.collectors {
        let count = column.count();
        let nulls = column.null_count();
        let size = column.total_size();
        let distinct = distinct(column.fm_sketch.as_ref().unwrap());
        let sample = show_datums(&column.samples.concat());
        writeln!(out, "values={count} nulls={nulls} distinct={distinct} size={size} {sample}")?;
    }

    if let Some(rows) = &response.row_collector {
        writeln!(out, "rows={}", rows.count())?;
        for (at, sketch) in rows.fm_sketch.iter().enumerate() {
            let name = NAMES.get(at).unwrap_or(&"group");
            let distinct = distinct(sketch);
            let nulls = rows.null_counts[at];
            let size = rows.total_size[at];
            writeln!(out, "{name}: nulls={nulls} distinct={distinct} size={size}")?;
        }
        for sample in &rows.samples {
            writeln!(out, "sample {}", show_datums(&sample.row.concat()))?;
        }
    }
    Ok(())
}

fn show_index(response: &AnalyzeIndexResp, out: &mut String) -> Fallible<()> {
    let histogram = response.hist.as_ref().unwrap();
    let sketch = response.collector.as_ref().unwrap().fm_sketch.as_ref().unwrap();
    writeln!(out, "distinct={} sketch={}", histogram.ndv(), distinct(sketch))?;

    for bucket in &histogram.buckets {
        let lower = show_datums(bucket.lower_bound());
        let upper = show_datums(bucket.upper_bound());
        let count = bucket.count();
        let repeats = bucket.repeats();
        let ndv = bucket.ndv;
        writeln!(out, "bucket {lower} to {upper} count={count} repeats={repeats} ndv={ndv:?}")?;
    }

    if let Some(counts) = &response.cms {
        let sums = counts.rows.iter().map(|row| row.counters.iter().sum());
        writeln!(out, "counted {:?}", sums.collect::<Vec<u32>>())?;
        for top in &counts.top_n {
            writeln!(out, "top {} count={}", show_datums(top.data()), top.count())?;
        }
    }
    Ok(())
}

/// Returns a table with two columns: a copy of the handle, and a string of `width` bytes.
fn numbers(rows: i64, width: usize) -> Pairs {
    let row = |handle| {
        let row = RowWriter::new().int(2, handle).bytes(3, &vec![b'x'; width]).finish();
        (key::record_key(TABLE, handle), row)
    };
    let mut pairs = Pairs::default();
    pairs.all.extend((0..rows).map(row));
    pairs
}

/// Samples the table of [`numbers`] from the handle `from`, with a memory budget of `quota` bytes.
fn sample(
    pairs: &mut Pairs,
    from: i64,
    (size, rate): (i64, f64),
    quota: usize,
) -> Result<RowSampleCollector> {
    let columns = AnalyzeColumnsReq {
        sample_size: Some(size),
        sample_rate: Some(rate),
        sketch_size: Some(500),
        columns_info: vec![column(2, 8, 0), column(3, 15, 0)],
        column_groups: vec![group(&[0, 1])],
        ..Default::default()
    };
    let request = AnalyzeReq { col_req: Some(columns), ..request(AnalyzeType::TypeFullSampling) };
    let request = request.encode_to_vec().into();
    let response = coprocessor::analyze(request, &[records(from)], pairs, &mut Quota(quota))?;
    Ok(AnalyzeColumnsResp::decode(&response[..]).unwrap().row_collector.unwrap())
}

fn handles(collector: &RowSampleCollector) -> BTreeSet<i64> {
    let handle = |sample: &tipb::RowSample| match Datum::read(&mut &sample.row[0][..]) {
        Ok(Datum::Int(handle)) => handle,
        other => panic!("{other:?}"),
    };
    collector.samples.iter().map(handle).collect()
}

#[test]
fn row_samples_are_uniform_and_totals_cover_all_rows() {
    let mut pairs = numbers(10_000, 1);
    for method in [(400, 0.0), (0, 0.04)] {
        let collector = sample(&mut pairs, 0, method, 1 << 20).unwrap();
        let sampled = handles(&collector);
        assert_eq!(sampled.len(), collector.samples.len(), "a row was sampled twice");
        for quarter in 0..4 {
            let rows = sampled.iter().filter(|handle| *handle / 2_500 == quarter).count();
            assert!((60..140).contains(&rows), "{method:?}: {rows} rows from quarter {quarter}");
        }
        assert_eq!((collector.count(), collector.total_size[1]), (10_000, 20_000));
        for sketch in [&collector.fm_sketch[0], &collector.fm_sketch[2]] {
            assert!(sketch.hashset.len() <= 500 && (8_000..12_000).contains(&distinct(sketch)));
        }
        let other_region = sample(&mut pairs, -1, method, 1 << 20).unwrap();
        assert_ne!(handles(&other_region), sampled);
    }
}

#[test]
fn reservoir_keeps_the_heaviest_rows() {
    let collector = sample(&mut numbers(10_000, 1), 0, (400, 0.0), 1 << 20).unwrap();
    assert_eq!(collector.samples.len(), 400);
    // The heaviest 4% of uniform weights lie near the top. TiDB could not merge the reservoirs of a
    // large and a small region fairly if the weights did not reflect the number of rows.
    let lightest = collector.samples.iter().map(tipb::RowSample::weight).min().unwrap();
    assert!((0.95..0.97).contains(&(lightest as f64 / i64::MAX as f64)), "{lightest}");
}

#[test]
fn only_sampled_rows_count_towards_the_budget() {
    const QUOTA: usize = 4 << 20;
    let mut pairs = numbers(6_000, 1_000);
    for method in [(0, 1.0), (6_000, 0.0)] {
        let result = sample(&mut pairs, 0, method, QUOTA);
        assert!(matches!(result, Err(Error::Aborted(_))), "{method:?}");
    }
    // A sample by rate is counted only once, so it can fill most of the budget.
    for (method, rows) in [((0, 0.4), 2_200..2_600), ((1_000, 0.0), 1_000..1_001)] {
        let collector = sample(&mut pairs, 0, method, QUOTA).unwrap();
        assert!(rows.contains(&collector.samples.len()), "{method:?}");
    }
}

#[test]
fn padded_string_is_one_value_in_every_encoding() {
    let mut pairs = Pairs::default();
    pairs.all.insert(key::record_key(TABLE, 1), RowWriter::new().bytes(2, b"ada").finish());
    pairs.all.insert(key::record_key(TABLE, 2), RowWriter::new().bytes(2, b"ada  ").finish());
    pairs.all.insert(key::record_key(TABLE, 3), RowWriter::new().finish());

    let mut default = Vec::new();
    Datum::Bytes(b"ada"[..].into()).write_key(&mut default);
    let name =
        ColumnInfo { collation: Some(-46), default_val: Some(default.into()), ..column(2, 15, 0) };
    let request = AnalyzeColumnsReq {
        sample_size: Some(3),
        sketch_size: Some(3),
        columns_info: vec![name],
        ..Default::default()
    };
    let response = super::analyze_columns(request, &mut pairs);
    assert_eq!(distinct(response.collectors[0].fm_sketch.as_ref().unwrap()), 1);
}

#[test]
fn year_is_one_value_in_both_row_formats() {
    let mut old_format = Vec::new();
    let mut year = Vec::new();
    Datum::Int(2_024).write_value(&mut year);
    Datum::Int(2).write_value(&mut old_format);
    old_format.extend(&year);
    let mut pairs = Pairs::default();
    pairs.all.insert(key::record_key(TABLE, 1), old_format);
    pairs.all.insert(key::record_key(TABLE, 2), RowWriter::new().int(2, 2_024).finish());
    let request = AnalyzeColumnsReq {
        sample_size: Some(2),
        sketch_size: Some(2),
        columns_info: vec![column(2, 13, 32)],
        ..Default::default()
    };
    let response = super::analyze_columns(request, &mut pairs);
    assert_eq!(distinct(response.collectors[0].fm_sketch.as_ref().unwrap()), 1);
    assert_eq!(response.collectors[0].samples, [year.clone(), year]);
}

#[test]
fn unknown_fields_are_rejected_by_name() {
    let full = AnalyzeType::TypeFullSampling;
    for (tp, appended, name) in [
        (full, &[1 << 3, 6][..], "analyze type 6"),
        (full, &[7 << 3, 0], "AnalyzeReq field 7"),
        (full, &[6 << 3 | 2, 2, 12 << 3, 0], "AnalyzeColumnsReq field 12"),
        (full, &[6 << 3 | 2, 4, 10 << 3 | 2, 2, 3 << 3, 0], "AnalyzeColumnGroup field 3"),
        (AnalyzeType::TypeIndex, &[5 << 3 | 2, 2, 9 << 3, 0], "AnalyzeIndexReq field 9"),
    ] {
        let request = [&request(tp).encode_to_vec(), appended].concat();
        let error = analyze(request.into(), &range_for(tp), &mut Pairs::default()).unwrap_err();
        assert_eq!(error.to_string(), format!("{name} is not supported"));
    }
}

fn corrupt(bytes: &mut [u8], edits: &[(Index, u8)]) {
    for (at, byte) in edits {
        *at.get_mut(bytes) = *byte;
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 10_000,
        rng_seed: RngSeed::Fixed(104),
        ..Default::default()
    })]

    #[test]
    fn corrupt_input_gives_an_error_or_a_bounded_response(
        tp in prop::sample::select(&[0, 1, 2, 4, 5][..]),
        target in 0..4,
        pair in any::<Index>(),
        edits in vec((any::<Index>(), prop_oneof![0..16_u8, any::<u8>()]), 1..4),
    ) {
        let tp = AnalyzeType::try_from(tp).unwrap();
        let mut request = request(tp);
        if let Some(index) = &mut request.idx_req {
            index.version = Some(2);
        }
        if tp == AnalyzeType::TypeFullSampling {
            request.col_req.as_mut().unwrap().column_groups = vec![group(&[2]), group(&[0, 1])];
        }
        let mut request = request.encode_to_vec();
        let mut pairs = Pairs::default();
        insert(&mut pairs, "Ada", 1, Some("x "));
        insert(&mut pairs, "Émile", 2, None);
        let mut key = pairs.all.keys().nth(pair.index(4)).unwrap().clone();
        let mut value = pairs.all.remove(&key).unwrap();
        match target {
            0 => corrupt(&mut key[record_prefix().len()..], &edits),
            1 => corrupt(&mut value, &edits),
            _ => corrupt(&mut request, &edits),
        }
        pairs.all.insert(key, value);
        if let Ok(response) = analyze(request.into(), &range_for(tp), &mut pairs) {
            prop_assert!(response.len() <= 2 << 20);
        }
    }
}
