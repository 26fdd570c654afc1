//! Formats the restorable intervals for `tinykv backup list`.

use backup::{Interval, Timeline, format_time};
use serde_json::{Map, Value, json};
use types::{KeyRange, TimeStamp, key::display};

use super::{
    Format,
    output::{Align, json_bytes, table},
};

/// Returns the intervals and their latest resets, or an empty string if there is no interval.
pub(super) fn show(timeline: &Timeline, format: Format) -> String {
    let intervals = timeline.intervals();
    match format {
        Format::Json => {
            intervals.iter().map(|interval| format!("{}\n", to_json(timeline, interval))).collect()
        }
        Format::Plain => {
            intervals.iter().map(|interval| interval.times().join("\t") + "\n").collect()
        }
        Format::Table if intervals.is_empty() => String::new(),
        Format::Table => tables(timeline, &intervals),
    }
}

fn tables(timeline: &Timeline, intervals: &[Interval]) -> String {
    let columns = ["RESTORABLE FROM", "TO", "CLUSTER", "LOG"].map(|title| (title, Align::Left));
    let rows = intervals.iter().map(|interval| {
        let [first, last] = interval.times();
        vec![first, last, interval.log.cluster.to_string(), interval.log.name()]
    });
    let text = table(&columns, rows);

    let mut rows = Vec::new();
    for interval in intervals {
        for (ts, range) in resets(timeline, interval) {
            let time = format_time(timeline.time_of(&interval.log, ts).unwrap_or(ts));
            rows.push(vec![time, display(&range.start), display(&range.end)]);
        }
    }
    if rows.is_empty() {
        return text;
    }
    let columns = ["RESET AT", "START KEY", "END KEY"].map(|title| (title, Align::Left));
    format!("{text}\n{}", table(&columns, rows))
}

fn to_json(timeline: &Timeline, interval: &Interval) -> Value {
    let resets = resets(timeline, interval).into_iter().map(|(ts, range)| {
        let mut reset = Map::new();
        reset.insert("timestamp".to_owned(), ts.0.into());
        json_bytes(&mut reset, "start", &range.start);
        json_bytes(&mut reset, "end", &range.end);
        reset
    });
    let [first, last] = interval.times();
    json!({
        "log": interval.log.name(),
        "cluster": interval.log.cluster.0,
        "first_time": first,
        "last_time": last,
        "first_timestamp": interval.first_ts.0,
        "last_timestamp": interval.last_ts.0,
        "resets": resets.collect::<Vec<_>>(),
    })
}

fn resets(timeline: &Timeline, interval: &Interval) -> Vec<(TimeStamp, KeyRange)> {
    let head = timeline.heads.iter().filter(|head| head.header == interval.log);
    head.flat_map(|head| &head.resets).filter(|(ts, _)| *ts >= interval.first_ts).cloned().collect()
}
