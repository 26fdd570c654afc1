//! Reads the requests that were recorded from TiDB. `captured/record.py` describes the format.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::rc::Rc;

use coprocessor::{Budget, Page};
use types::{Bytes, KeyRange};

use crate::stored::Pairs;

const RECORDING: &str = include_str!("captured/tidb.txt");

/// A recorded request and its response.
#[derive(Clone)]
pub(crate) struct Exchange {
    pub(crate) statement: &'static str,
    pub(crate) plan: Bytes,
    pub(crate) ranges: Rc<[KeyRange]>,
    page_rows: Option<NonZeroU64>,
    /// The stored pairs in the request's ranges.
    pub(crate) pairs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The response in the default encoding.
    pub(crate) response: Page,
}

impl Exchange {
    pub(crate) fn run(&self, budget: &mut dyn Budget) -> coprocessor::Result<Page> {
        let mut source = Pairs::default();
        source.all.clone_from(&self.pairs);
        coprocessor::select_page(
            self.plan.clone(),
            &self.ranges,
            self.page_rows,
            &mut source,
            budget,
        )
    }
}

pub(crate) fn exchanges() -> Vec<Exchange> {
    let hex = |text: &str| hex::decode(text).unwrap();
    let range = |text: &str| {
        let (start, end) = text.split_once('-').unwrap();
        KeyRange::new(hex(start), hex(end))
    };

    let mut all = Vec::new();
    let mut pairs = BTreeMap::new();
    let mut statement = "";
    let mut plan = Bytes::new();
    let mut page_rows = None;
    let mut ranges = Vec::new();

    for line in RECORDING.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["#", ..] => statement = line,
            ["put", key, value] => drop(pairs.insert(hex(key), hex(value))),
            ["delete", key] => drop(pairs.remove(&hex(key))),
            ["plan", data] => plan = hex(data).into(),
            ["scan", rows, ref bounds @ ..] => {
                page_rows = NonZeroU64::new(rows.parse().unwrap());
                ranges = bounds.iter().copied().map(range).collect();
            }
            ["result", data, ref covered @ ..] => {
                let mut pairs = pairs.clone();
                pairs.retain(|key, _| ranges.iter().any(|range| range.contains(key)));
                let response =
                    Page { data: hex(data), covered: covered.first().copied().map(range) };
                let plan = plan.clone();
                let ranges = ranges[..].into();
                all.push(Exchange { statement, plan, ranges, page_rows, pairs, response });
            }
            _ => panic!("unknown line {line}"),
        }
    }
    all
}
