//! Inspects a backup's placement rules, and moves them along with their keys.
//!
//! Rules stay in PD's JSON, so that fields of a newer version are restored unchanged.

use client::KeyLayout;
use serde_json::Value;
use types::{
    ApiMode, Bytes, KeyMode, KeyRange,
    replicas::{GROUP_PREFIX, group_index, upgrade_group_index},
};

use crate::{Error, Result, routes::Route};

/// A group of placement rules.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Bundle(pub(crate) Value);

impl Bundle {
    /// Parses a group, and corrects its index as the scheduler does.
    pub(crate) fn parse(definition: &[u8]) -> Result<Bundle> {
        let object = serde_json::from_slice(definition)
            .map_err(|error| Error::Placement(format!("invalid rule group: {error}")))?;
        let mut bundle = Bundle(Value::Object(object));
        if let Some(range) = bundle.rules().first().and_then(range)
            && let Some(id) = bundle.0["group_id"].as_str()
            && let Some(index) = bundle.0["group_index"].as_i64()
        {
            bundle.0["group_index"] = upgrade_group_index(id, index, &range).into();
        }
        Ok(bundle)
    }

    pub(crate) fn rules(&self) -> &[Value] {
        self.0["rules"].as_array().map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns whether a rule sets more than the number of voters.
    pub(crate) fn selects_stores(&self) -> bool {
        let fields = ["label_constraints", "location_labels", "isolation_level"];
        self.rules().iter().any(|rule| {
            rule["role"] != "voter" || fields.iter().any(|field| rule.get(field).is_some())
        })
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.rules().iter().filter_map(range)
    }

    /// Returns the rules for the keys of `routes`, with their ranges in the destination, as the
    /// group `id`. Returns `None` if such a rule also covers other keys.
    pub(crate) fn moved(
        &self,
        id: &str,
        routes: &[&Route],
        source: ApiMode,
        destination: ApiMode,
    ) -> Option<Bundle> {
        let mut moved = self.clone();
        let mut rules = Vec::new();
        for rule in self.rules() {
            let old = range(rule)?;
            let bounds = |route: &Route| source_bounds(route, source);
            let Some(route) = routes.iter().find(|route| bounds(route).overlaps(&old)) else {
                continue;
            };
            if !bounds(route).covers(&old) {
                return None;
            }

            let keys = route.target.range(&decode(&old, source, route.key_mode)?);
            let new = encode(&keys, destination, route.key_mode);
            if id.starts_with(GROUP_PREFIX) {
                // The rank follows the length of the prefix, or a wider placement could win.
                let keyspace_len =
                    layout(destination, route.key_mode).request_key(Bytes::new()).len();
                let prefix_len = keys.start.len().saturating_sub(keyspace_len);
                moved.0["group_index"] = group_index(&new, prefix_len).into();
            }

            let mut rule = rule.clone();
            rule["group_id"] = id.into();
            rule["start_key"] = hex::encode(&new.start).into();
            rule["end_key"] = hex::encode(&new.end).into();
            rules.push(rule);
        }

        moved.0["group_id"] = id.into();
        moved.0["rules"] = rules.into();
        Some(moved)
    }
}

/// Returns the keys of `route` as region boundaries of the backed-up cluster.
pub(crate) fn source_bounds(route: &Route, api: ApiMode) -> KeyRange {
    encode(&route.source, api, route.key_mode)
}

fn range(rule: &Value) -> Option<KeyRange> {
    let bound = |name: &str| hex::decode(rule[name].as_str()?).ok();
    Some(KeyRange::new(bound("start_key")?, bound("end_key")?))
}

/// Converts a range of request keys to region boundaries.
fn encode(range: &KeyRange, api: ApiMode, mode: KeyMode) -> KeyRange {
    let bound =
        |key: &Bytes| if key.is_empty() { Bytes::new() } else { layout(api, mode).region_key(key) };
    KeyRange::new(bound(&range.start), bound(&range.end))
}

fn decode(range: &KeyRange, api: ApiMode, mode: KeyMode) -> Option<KeyRange> {
    let layout = layout(api, mode);
    Some(KeyRange::new(layout.request_bound(&range.start)?, layout.request_bound(&range.end)?))
}

fn layout(api: ApiMode, mode: KeyMode) -> KeyLayout {
    if mode == KeyMode::Txn { KeyLayout::txn(api) } else { KeyLayout::raw(api) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Target;

    #[test]
    fn rank_follows_the_restored_keys() {
        let source = KeyRange::new("x\0\0\x01", "x\0\0\x02");
        let bounds = encode(&source, ApiMode::V2, KeyMode::Txn);
        let rule =
            json!({ "start_key": hex::encode(&bounds.start), "end_key": hex::encode(&bounds.end) });
        let old = json!({ "group_id": "tinykv:1", "group_index": 2, "rules": [rule] });
        let bundle = Bundle::parse(old.to_string().as_bytes()).unwrap();
        assert_eq!(bundle.0["group_index"], 30);

        for (api, to, index) in [
            (ApiMode::V2, "x\0\0\x07", 30),
            (ApiMode::V2, "x\0\0\x07eu/", 1003),
            (ApiMode::V1, "eu/", 1003),
            (ApiMode::V1, "", 1),
        ] {
            let target = Target { from: source.start.clone(), to: to.into() };
            let route = Route { key_mode: KeyMode::Txn, source: source.clone(), target };
            let moved = bundle.moved("tinykv:1", &[&route], ApiMode::V2, api).unwrap();
            assert_eq!(moved.0["group_index"], index, "{to:?}");
        }
    }
}
