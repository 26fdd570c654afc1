//! HTTP handlers for region label rules. TiDB stores table attributes as such rules, and uses them
//! to pause scheduling while it ingests data.

use std::{collections::BTreeSet, sync::Arc};

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::{get, post},
};
use jiff::{Timestamp, civil::DateTime, tz::Offset};
use scheduler::{Label, LabelRule, LabelTtl};
use serde::Deserialize;
use serde_json::{Value, json};
use types::{KeyRange, parse};

use super::{ApiError, ApiResult, boxed, call_core, parse_body, regions::from_hex, success};
use crate::service::pd::PdService;

/// The only rule type.
const KEY_RANGE: &str = "key-range";

/// Go's `time.UnixDate`, in UTC.
const DATE_FORMAT: &str = "%a %b %e %H:%M:%S UTC %Y";

pub(super) fn router() -> Router<PdService> {
    Router::new()
        .route("/config/region-label/rules", get(boxed(list)).patch(boxed(patch)))
        .route("/config/region-label/rules/ids", get(boxed(by_ids)))
        .route("/config/region-label/rule", post(boxed(set)))
        .route("/config/region-label/rule/{*id}", get(boxed(by_id)).delete(boxed(remove)))
}

// Go encodes an empty list as `null`, so all lists in requests are optional.

#[derive(Default, Deserialize)]
#[serde(default)]
struct PatchRequest {
    sets: Option<Vec<RuleRequest>>,
    deletes: Option<BTreeSet<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RuleRequest {
    id: String,
    index: i64,
    labels: Option<Vec<LabelRequest>>,
    rule_type: String,
    data: Option<Vec<RangeRequest>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LabelRequest {
    key: String,
    value: String,
    ttl: String,
    start_at: String,
}

#[derive(Deserialize)]
struct RangeRequest {
    start_key: String,
    end_key: String,
}

async fn list(State(pd): State<PdService>) -> ApiResult {
    let rules = call_core(&pd, |scheduler, _| Ok(scheduler.label_rules())).await?;
    Ok(Json(rules.iter().map(|rule| rule_json(rule)).collect()))
}

/// Lists the rules whose IDs are in the request body.
async fn by_ids(State(pd): State<PdService>, body: String) -> ApiResult {
    let ids: Option<BTreeSet<String>> = parse_body(&body)?;
    let rules = find(&pd, ids.unwrap_or_default()).await?;
    Ok(Json(rules.iter().map(|rule| rule_json(rule)).collect()))
}

async fn by_id(State(pd): State<PdService>, Path(id): Path<String>) -> ApiResult {
    Ok(Json(rule_json(&*find_one(&pd, id).await?)))
}

async fn set(State(pd): State<PdService>, body: String) -> ApiResult {
    apply(&pd, vec![parse_body(&body)?], BTreeSet::new()).await?;
    success("Update region label rule successfully.")
}

async fn patch(State(pd): State<PdService>, body: String) -> ApiResult {
    let PatchRequest { sets, deletes } = parse_body(&body)?;
    apply(&pd, sets.unwrap_or_default(), deletes.unwrap_or_default()).await?;
    success("Update region label rules successfully.")
}

async fn remove(State(pd): State<PdService>, Path(id): Path<String>) -> ApiResult {
    apply(&pd, Vec::new(), BTreeSet::from([id])).await?;
    success("Delete rule successfully.")
}

async fn find(pd: &PdService, ids: BTreeSet<String>) -> Result<Vec<Arc<LabelRule>>, ApiError> {
    call_core(pd, move |scheduler, _| Ok(scheduler.label_rules_by_id(&ids))).await
}

async fn find_one(pd: &PdService, id: String) -> Result<Arc<LabelRule>, ApiError> {
    let missing = ApiError(StatusCode::NOT_FOUND, format!("region label rule {id} not found"));
    find(pd, BTreeSet::from([id])).await?.pop().ok_or(missing)
}

async fn apply(
    pd: &PdService,
    sets: Vec<RuleRequest>,
    deletes: BTreeSet<String>,
) -> Result<(), ApiError> {
    let sets = sets.into_iter().map(RuleRequest::into_rule).collect::<Result<_, _>>()?;
    call_core(pd, move |scheduler, now| scheduler.patch_label_rules(now, sets, deletes)).await
}

/// Parses a rule in the form that these routes return.
pub(crate) fn parse_label_rule(json: &str) -> Result<LabelRule, String> {
    parse_body(json).and_then(RuleRequest::into_rule).map_err(|ApiError(_, reason)| reason)
}

impl RuleRequest {
    fn into_rule(self) -> Result<LabelRule, ApiError> {
        let RuleRequest { id, index, labels, rule_type, data } = self;
        let invalid =
            |reason| ApiError::bad_request(format!("invalid region label rule {id}: {reason}"));
        if rule_type != KEY_RANGE {
            return Err(invalid(format!("rule_type is {rule_type:?}; use {KEY_RANGE:?}")));
        }
        let labels = labels.into_iter().flatten().map(LabelRequest::into_label);
        let labels = labels.collect::<Result<_, _>>().map_err(invalid)?;
        let ranges = data.into_iter().flatten().map(|range| {
            Ok(KeyRange { start: from_hex(&range.start_key)?, end: from_hex(&range.end_key)? })
        });
        Ok(LabelRule { id, index, labels, ranges: ranges.collect::<Result<_, ApiError>>()? })
    }
}

impl LabelRequest {
    fn into_label(self) -> Result<Label, String> {
        let LabelRequest { key, value, ttl, start_at } = self;
        if ttl.is_empty() {
            return Ok(Label { key, value, ttl: None });
        }
        let ttl = parse::duration::duration(&ttl)?;
        let seconds = ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0));
        let start = match start_at.as_str() {
            "" => 0,
            // The scheduler takes a start of zero to mean the current time.
            text => parse_date(text).map(|start| start.max(1)).ok_or_else(|| {
                format!("start_at is {text:?}; write it like \"Thu Jan  1 00:00:00 UTC 2026\"")
            })?,
        };
        Ok(Label { key, value, ttl: Some(LabelTtl { start, seconds }) })
    }
}

fn rule_json(rule: &LabelRule) -> Value {
    let range = |range: &KeyRange| {
        let KeyRange { start, end } = range;
        json!({ "start_key": hex::encode(start), "end_key": hex::encode(end) })
    };
    let label = |Label { key, value, ttl }: &Label| match *ttl {
        None => json!({ "key": key, "value": value }),
        Some(LabelTtl { start, seconds }) => {
            let ttl = format_duration(seconds);
            let start_at = format_date(start);
            json!({ "key": key, "value": value, "ttl": ttl, "start_at": start_at })
        }
    };
    json!({
        "id": rule.id,
        "index": rule.index,
        "labels": rule.labels.iter().map(label).collect::<Vec<_>>(),
        "rule_type": KEY_RANGE,
        "data": rule.ranges.iter().map(range).collect::<Vec<_>>(),
    })
}

/// Formats a duration as Go does, for example `1h0m30s`.
pub(super) fn format_duration(seconds: u64) -> String {
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds}s"),
        (0, minutes, seconds) => format!("{minutes}m{seconds}s"),
        (hours, minutes, seconds) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// Formats Unix seconds as the `date` command does, in UTC.
fn format_date(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.unwrap_or(Timestamp::MAX).strftime(DATE_FORMAT).to_string()
}

/// Parses the output of [`format_date`]. Other time zones than UTC and GMT are rejected, because
/// their abbreviations are ambiguous.
fn parse_date(text: &str) -> Option<u64> {
    let time = DateTime::strptime(DATE_FORMAT, text.replace("GMT", "UTC")).ok()?;
    u64::try_from(Offset::UTC.to_timestamp(time).ok()?.as_second()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_and_durations_use_the_formats_of_go() {
        assert_eq!(format_date(1_772_600_461), "Wed Mar  4 05:01:01 UTC 2026");
        for seconds in [0, 1_772_600_461, 253_402_207_200] {
            assert_eq!(parse_date(&format_date(seconds)), Some(seconds));
        }
        assert_eq!(parse_date("Wed Mar 4 05:01:01 GMT 2026"), Some(1_772_600_461));
        for text in ["", "Wed Mar  4 05:01:01 CST 2026", "Wed Mär 44 05:01:01 UTC 2026"] {
            assert_eq!(parse_date(text), None);
        }
        assert_eq!([5, 300, 3630].map(format_duration), ["5s", "5m0s", "1h0m30s"]);
    }
}
