//! One hour of traffic by key range and time, in at most 8 MiB.
//!
//! Each column has its own key ranges, so a later split or merge does not change the past. A column
//! with too many ranges keeps the hottest ones exactly and joins the others. [`render`] projects
//! the columns onto common rows in the same way.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use crate::model::{Metric, Region};
use health::KeyFormat;
use proto::internal::HeatColumn;
use scheduler::Traffic;
use types::{Bytes, KeyRange};

/// How long columns are kept.
const SPAN_MS: u64 = 3_600_000;

const COLUMNS_MAX: usize = 360;
const ROWS_MAX: usize = 256;

/// The memory for the ranges of one column. 360 columns of this size leave 100 KB of the 8 MiB for
/// bookkeeping.
const COLUMN_BYTES_MAX: usize = 23_000;

/// The number of rates for each range of a column.
const METRICS: usize = 4;

/// The columns of the last hour.
#[derive(Debug, Default)]
pub(crate) struct Columns {
    /// The columns by time, each with its sequence number.
    by_time: BTreeMap<u64, (u64, Arc<HeatColumn>)>,
    /// The number of columns that were ever inserted.
    sequence: u64,
}

/// One metric of all columns, on common rows.
#[derive(Debug)]
pub(crate) struct Grid {
    /// The start key of each row.
    pub(crate) starts: Vec<Bytes>,
    /// The rates, by column and then by row.
    pub(crate) columns: Vec<Vec<u64>>,
}

impl Columns {
    /// Adds a column, unless it is a duplicate or malformed. Drops the columns that have expired.
    pub(crate) fn insert(&mut self, mut column: HeatColumn, now_ms: u64) {
        let HeatColumn { at_ms, starts, rates } = &column;
        let is_valid = starts.first().is_some_and(Bytes::is_empty)
            && starts.is_sorted_by(|left, right| left < right)
            && rates.len() == METRICS * starts.len()
            && size(starts.iter()) <= COLUMN_BYTES_MAX;
        if is_valid && !self.by_time.contains_key(at_ms) {
            // Copy the keys, so that the column does not keep larger buffers alive.
            let mut keys = Bytes::from(starts.concat());
            column.starts = starts.iter().map(|start| keys.split_to(start.len())).collect();
            column.rates.shrink_to_fit();
            self.sequence += 1;
            self.by_time.insert(column.at_ms, (self.sequence, Arc::new(column)));
        }

        self.by_time.retain(|at_ms, _| now_ms.abs_diff(*at_ms) <= SPAN_MS);
        if self.by_time.len() > COLUMNS_MAX {
            self.by_time.pop_first();
        }
    }

    /// Returns all columns, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<HeatColumn>> {
        self.by_time.values().map(|(_, column)| Arc::clone(column)).collect()
    }

    /// Returns up to `limit` columns that were inserted after `sequence`, and advances `sequence`.
    pub(crate) fn after(&self, sequence: &mut u64, limit: usize) -> Vec<HeatColumn> {
        let mut newer: Vec<_> = self.by_time.values().filter(|(nth, _)| *sequence < *nth).collect();
        newer.sort_unstable_by_key(|(nth, _)| *nth);
        newer.truncate(limit);
        *sequence = newer.last().map_or(*sequence, |(nth, _)| *nth);
        newer.into_iter().map(|(_, column)| HeatColumn::clone(column)).collect()
    }
}

/// Builds a column from the regions that have traffic, which may be in any order.
pub(crate) fn column(at_ms: u64, active: &[(KeyRange, Traffic)]) -> HeatColumn {
    // Divide the key space at the bounds of the active regions, and sum the rates of ranges with
    // the same start.
    let mut ranges = vec![(Bytes::new(), [0.0; METRICS])];
    for (range, Traffic { read, write, .. }) in active {
        ranges.push((truncate_key(&range.start), [read.bytes, write.bytes, read.keys, write.keys]));
        ranges.push((truncate_key(&range.end), [0.0; METRICS]));
    }
    ranges.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
    ranges.dedup_by(|(key, rates), (kept_key, kept)| {
        let is_same = key == kept_key;
        if is_same {
            for (sum, rate) in kept.iter_mut().zip(*rates) {
                *sum += rate;
            }
        }
        is_same
    });

    // The weight of a range is its largest share of any metric, so that a few writes are not
    // drowned out by many reads.
    let total = |metric: usize| ranges.iter().map(|(_, rates)| rates[metric]).sum::<f64>();
    let totals = [0, 1, 2, 3].map(|metric| total(metric).max(f64::MIN_POSITIVE));
    let weight = |(_, rates): &(Bytes, [f64; METRICS])| {
        rates.iter().zip(totals).map(|(rate, total)| rate / total).fold(0.0, f64::max)
    };
    let weights: Vec<f64> = ranges.iter().map(weight).collect();

    // Group adjacent ranges into rows. Use fewer rows until the column is small enough.
    let mut limit = ROWS_MAX;
    let mut firsts = group(&weights, limit);
    while size(firsts.iter().map(|first| &ranges[*first].0)) > COLUMN_BYTES_MAX {
        limit = limit * 3 / 4;
        firsts = group(&weights, limit);
    }

    let ends = firsts.iter().skip(1).copied().chain([ranges.len()]);
    let rates = firsts.iter().zip(ends).flat_map(|(&first, end)| {
        let joined = &ranges[first..end];
        (0..METRICS).map(|metric| joined.iter().map(|(_, rates)| rates[metric]).sum::<f64>() as f32)
    });
    let starts = firsts.iter().map(|first| ranges[*first].0.clone()).collect();
    HeatColumn { at_ms, starts, rates: rates.collect() }
}

/// Projects one metric of `columns` onto at most 256 rows. The boundaries of the current `regions`
/// give idle key ranges their share of the rows.
///
/// The traffic of a range that covers several rows is divided among those that hold data. An empty
/// region therefore inherits no traffic from the time before its split.
pub(crate) fn render(columns: &[Arc<HeatColumn>], metric: Metric, regions: &[Region]) -> Grid {
    let step = regions.len().div_ceil(ROWS_MAX).max(1);
    let mut keys: Vec<Bytes> =
        regions.iter().step_by(step).map(|region| truncate_key(&region.start)).collect();
    keys.push(Bytes::new());
    keys.extend(columns.iter().flat_map(|column| &column.starts).cloned());
    keys.sort_unstable();
    keys.dedup();

    // The keys divide the key space into slices. Each range of a column covers whole slices.
    let occupied = occupied_slices(regions, &keys);
    let spans_of = |column: &Arc<HeatColumn>| -> Vec<Span> {
        spans(column, metric, &keys).into_iter().flat_map(|span| span.within(&occupied)).collect()
    };
    let spans: Vec<Vec<Span>> = columns.iter().map(spans_of).collect();
    let mut weights = vec![0.0; keys.len() + 1];
    for span in spans.iter().flatten() {
        weights[span.first] += span.rate_per_slice;
        weights[span.end] -= span.rate_per_slice;
    }
    for slice in 1..keys.len() {
        weights[slice] += weights[slice - 1];
    }
    let firsts = group(&weights[..keys.len()], ROWS_MAX);

    let project = |spans: &Vec<Span>| {
        let mut rates = vec![0.0; firsts.len()];
        for span in spans {
            let first_row = firsts.partition_point(|first| *first <= span.first) - 1;
            for row in (first_row..firsts.len()).take_while(|row| firsts[*row] < span.end) {
                let end = firsts.get(row + 1).map_or(span.end, |next| span.end.min(*next));
                rates[row] += span.rate_per_slice * (end - span.first.max(firsts[row])) as f64;
            }
        }
        // Round slow traffic up, so that one key every few seconds is still visible.
        let round = |rate: f64| (rate.round() as u64).max(u64::from(rate >= 0.1));
        rates.into_iter().map(round).collect()
    };
    Grid {
        starts: firsts.iter().map(|first| keys[*first].clone()).collect(),
        columns: spans.iter().map(project).collect(),
    }
}

/// A range with traffic, as a range of slices.
struct Span {
    first: usize,
    end: usize,
    rate_per_slice: f64,
}

impl Span {
    /// Moves the traffic to the `occupied` slices of the span, if it has any.
    fn within(self, occupied: &[Range<usize>]) -> Vec<Span> {
        let runs = occupied[occupied.partition_point(|run| run.end <= self.first)..].iter();
        let parts: Vec<Range<usize>> = runs
            .take_while(|run| run.start < self.end)
            .map(|run| run.start.max(self.first)..run.end.min(self.end))
            .collect();
        let slices: usize = parts.iter().map(Range::len).sum();
        if slices == 0 {
            return vec![self];
        }

        let rate_per_slice = self.rate_per_slice * (self.end - self.first) as f64 / slices as f64;
        parts
            .into_iter()
            .map(|part| Span { first: part.start, end: part.end, rate_per_slice })
            .collect()
    }
}

/// Returns the runs of slices that overlap a region with data, in key order.
fn occupied_slices(regions: &[Region], keys: &[Bytes]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    // Stores report an empty region as one byte.
    for region in regions.iter().filter(|region| region.size_bytes > 1) {
        let first = keys.partition_point(|key| *key <= region.start) - 1;
        let end = keys.partition_point(|key| region.end.is_empty() || *key < region.end);
        match runs.last_mut() {
            Some(last) if first <= last.end => last.end = end,
            _ => runs.push(first..end),
        }
    }
    runs
}

fn spans(column: &HeatColumn, metric: Metric, keys: &[Bytes]) -> Vec<Span> {
    let offset = match metric {
        Metric::ReadBytes => 0,
        Metric::WrittenBytes => 1,
        Metric::ReadKeys => 2,
        Metric::WrittenKeys => 3,
    };
    let slice = |range: usize| match column.starts.get(range) {
        Some(start) => keys.partition_point(|key| key < start),
        None => keys.len(),
    };

    let rates = column.rates.iter().skip(offset).step_by(METRICS).enumerate();
    let span = |(range, rate): (usize, &f32)| {
        let first = slice(range);
        let end = slice(range + 1);
        Span { first, end, rate_per_slice: f64::from(*rate) / (end - first) as f64 }
    };
    rates.filter(|(_, rate)| **rate > 0.0).map(span).collect()
}

/// Divides consecutive items into at most `limit` groups, and returns the index of each group's
/// first item. An item with more than twice the mean weight forms its own group, as long as such
/// items use at most half of the groups. The other groups are of equal length.
fn group(weights: &[f64], limit: usize) -> Vec<usize> {
    let count = weights.len();
    if count <= limit {
        return (0..count).collect();
    }

    // Each of the heaviest items gets a group of its own, which takes two boundaries.
    let threshold = 2.0 * weights.iter().sum::<f64>() / count as f64;
    let mut hot: Vec<usize> = (0..count).filter(|item| weights[*item] > threshold).collect();
    hot.sort_unstable_by(|left, right| {
        weights[*right].total_cmp(&weights[*left]).then(left.cmp(right))
    });
    hot.truncate(limit / 4);

    // Spread the other boundaries evenly.
    let regular = limit - 2 * hot.len();
    let mut firsts: Vec<usize> = (0..regular).map(|nth| nth * count / regular).collect();
    firsts.extend(hot.iter().flat_map(|&item| [item, item + 1]).filter(|first| *first < count));
    firsts.sort_unstable();
    firsts.dedup();
    firsts
}

fn truncate_key(key: &Bytes) -> Bytes {
    key.slice(..key.len().min(KeyFormat::SIGNIFICANT_BYTES))
}

/// Returns the memory that a column with the given start keys uses.
fn size<'a>(starts: impl Iterator<Item = &'a Bytes>) -> usize {
    starts.map(|start| size_of::<Bytes>() + start.len() + METRICS * size_of::<f32>()).sum()
}

#[cfg(test)]
mod tests {
    use scheduler::Rate;

    use super::*;

    fn writes(start: impl Into<Bytes>, end: impl Into<Bytes>, bytes: f64) -> (KeyRange, Traffic) {
        let write = Rate { bytes, ..Rate::default() };
        (KeyRange::new(start, end), Traffic { write, ..Traffic::default() })
    }

    fn region(start: impl Into<Bytes>, end: impl Into<Bytes>, size_bytes: u64) -> Region {
        Region { start: start.into(), end: end.into(), size_bytes, ..Region::default() }
    }

    #[test]
    fn empty_region_inherits_no_traffic_but_keeps_its_own() {
        let columns = [column(1, &[writes("", "", 90.0)]), column(2, &[writes("m", "t", 7.0)])];
        let regions =
            [region("", "g", 1), region("g", "m", 9), region("m", "t", 0), region("t", "", 9)];
        let grid = render(&columns.map(Arc::new), Metric::WrittenBytes, &regions);
        assert_eq!(grid.columns, [[0, 45, 0, 45], [0, 0, 7, 0]]);
    }

    #[test]
    fn past_columns_survive_splits_and_merges() {
        let mut columns = Columns::default();
        let history = [
            vec![writes("", "", 90.0)],
            vec![writes("m", "", 5.0), writes("", "g", 70.0)],
            vec![],
            vec![writes("g", "", 40.0)],
        ];
        for (at_ms, active) in (1..).zip(history) {
            columns.insert(column(at_ms, &active), at_ms);
        }
        let regions = [region("", "g", 9), region("g", "", 9)];
        let grid = render(&columns.all(), Metric::WrittenBytes, &regions);
        assert_eq!(grid.starts, ["", "g", "m"]);
        assert_eq!(grid.columns, [[30, 30, 30], [70, 0, 5], [0, 0, 0], [0, 20, 20]]);
        assert_eq!(render(&columns.all(), Metric::ReadBytes, &regions).columns, [[0; 3]; 4]);
        assert_eq!(render(&[], Metric::ReadKeys, &[]).starts, [""]);
    }

    #[test]
    fn hot_region_keeps_its_own_row_among_100_000() {
        let keys: Vec<Bytes> = (0..=100_000).map(|nth| format!("user/{nth:06}").into()).collect();
        let regions: Vec<_> =
            keys.windows(2).map(|pair| region(pair[0].clone(), pair[1].clone(), 9)).collect();
        let traffic = |nth: usize| {
            writes(keys[nth].clone(), keys[nth + 1].clone(), if nth == 54_321 { 5e4 } else { 10.0 })
        };
        let active: Vec<_> = (0..100_000).map(traffic).collect();
        let grid = render(&[Arc::new(column(1, &active))], Metric::WrittenBytes, &regions);
        assert!(grid.starts.len() <= ROWS_MAX);
        let (row, rate) =
            grid.columns[0].iter().enumerate().max_by_key(|(_, rate)| **rate).unwrap();
        assert_eq!((&grid.starts[row..row + 2], *rate), (&keys[54_321..54_323], 50_000));
        let total: u64 = grid.columns[0].iter().sum();
        assert!(total.abs_diff(1_049_990) <= ROWS_MAX as u64, "{total}");
    }

    #[test]
    fn an_hour_of_long_keys_fits_in_8_mib() {
        let key = |nth: usize| format!("{nth:04}").repeat(1000);
        let active: Vec<_> = (0..1000).map(|nth| writes(key(nth), key(nth + 1), 1.0)).collect();
        let mut columns = Columns::default();
        let full = column(0, &active);
        for at_ms in (0..2 * SPAN_MS).step_by(10_000) {
            columns.insert(HeatColumn { at_ms, ..full.clone() }, at_ms);
        }
        let all = columns.all();
        assert_eq!(all.len(), COLUMNS_MAX);
        let bytes: usize = all.iter().map(|column| size(column.starts.iter()) + 256).sum();
        assert!((4 << 20..8 << 20).contains(&bytes), "{bytes}");
    }

    #[test]
    fn copying_between_members_ends_and_skips_malformed_columns() {
        let mut source = Columns::default();
        let mut target = Columns::default();
        let mut sequence = 0;
        for at_ms in [3, 1, 2, 1] {
            source.insert(column(at_ms, &[]), 3);
        }
        source.insert(HeatColumn { rates: Vec::new(), ..column(4, &[]) }, 4);
        for expected in [2, 1, 0] {
            let copied = source.after(&mut sequence, 2);
            assert_eq!(copied.len(), expected);
            for column in copied {
                target.insert(column, 3);
            }
        }
        assert_eq!(target.all(), source.all());
    }
}
