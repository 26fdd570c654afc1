//! `tinykv regions`: lists regions with their key ranges, leaders, replicas, sizes and availability.
//! `tinykv regions merge` merges two regions.

mod merge;

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    io::{self, Write as _},
};

use bytes::Bytes;
use clap::{Args, Subcommand};
use client::{KeyLayout, RegionInfo};
use health::{ClusterSnapshot, KeyFormat, Summarizer, format::region_size};
use serde::Deserialize;
use serde_json::{Value, json};
use types::{Code, KeyMode, KeyRange, StoreId};

use super::{
    CliError, Format, Global,
    connection::block_on,
    data::{Key, ScopeArgs, parse_key},
    output::{self, Align, escape, table},
    pd::{self, Method},
    status,
};

/// Arguments for `tinykv regions`.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true,
    after_long_help = "Examples:\n  tinykv regions                        list all regions in key order\n  \
         tinykv regions user/5000              show the region that contains this key\n  tinykv \
         regions --check down-peer      list regions with an unresponsive replica\n  \
         tinykv regions --hot                  list the busiest regions with their traffic\n  \
         tinykv regions merge 42 43            merge two adjacent regions\n\n\
         The STATE column shows whether the region is available, and whether it is read-only or \
         under-replicated. SIZE is an estimate for one replica, and includes old versions."
)]
pub(super) struct RegionsArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Show only the region that contains this key, which may be one that `tinykv top` has printed.
    #[arg(value_parser = |text: &str| parse_key(text).map(|_| text.to_owned()))]
    key: Option<String>,
    /// Show only regions with a replica on this store.
    #[arg(long, value_name = "ID")]
    store: Option<u64>,
    /// Show only regions in this condition: miss-peer, extra-peer, down-peer, pending-peer,
    /// learner-peer, empty-region, one-machine or misplaced. A one-machine region would lose quorum
    /// if one machine failed, or one domain of the last location label, such as a zone. The last two
    /// conditions list each region with the reason.
    #[arg(long, value_name = "CONDITION")]
    check: Option<String>,
    /// Show only hot regions, busiest first, with their read and write traffic per second.
    #[arg(long)]
    hot: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Merge two adjacent regions, and wait for the outcome.
    ///
    /// The merged region keeps the ID of the region with the lower keys. Without IDs, the command
    /// shows the region that contains the key "merge".
    Merge(merge::MergeArgs),
}

/// Regions in the format of the scheduler's HTTP API, by ID.
type RegionsById = BTreeMap<u64, Value>;

/// The fields of a region in the scheduler's HTTP API that hold its traffic per second.
const RATES: [&str; 2] = ["read_rate", "write_rate"];

const REGIONS_PER_PAGE: usize = 256;

/// Runs `tinykv regions`.
pub(super) fn run(global: &Global, mut args: RegionsArgs) -> Result<(), CliError> {
    let text = block_on(async {
        if let Some(Action::Merge(merge)) = &args.action {
            match merge.ids() {
                Some(ids) => return merge::run(global, ids).await,
                None => args.key = Some("merge".to_owned()),
            }
        }

        let client = args.scope.connect(global).await?;
        let layout = match args.scope.mode(&client).await? {
            KeyMode::Raw => client.layout(),
            KeyMode::Txn => client.txn_layout(),
        };

        let matching_ids = match &args.check {
            None => None,
            Some(condition) => Some(check(global, condition).await?),
        };
        let hot = if args.hot { Some(check(global, "hot-region").await?) } else { None };
        let keys = KeyFormat::fetch(&client).await?;
        let key = args.key.map(|text| region_key(&text, &keys, layout)).transpose()?;

        let mut snapshot = status::snapshot(global, &client).await?;
        let only = |key: Bytes| KeyRange::new(key.clone(), [&key[..], &[0]].concat());
        let select = |info: RegionInfo| {
            let region = &info.region;
            if args.store.is_none_or(|store| region.peer_on(StoreId(store)).is_some())
                && matching_ids.as_ref().is_none_or(|ids| ids.contains_key(&region.id.0))
                && hot.as_ref().is_none_or(|hot| hot.contains_key(&region.id.0))
            {
                snapshot.regions.push(info);
            }
        };
        if !matching_ids.iter().chain(&hot).any(BTreeMap::is_empty) {
            health::visit_regions(&client, key.map_or_else(KeyRange::all, only), select).await?;
        }

        // Scripts may count the columns of plain output, so it has no sizes.
        let is_plain = global.output == Format::Plain;
        let sizes = sizes(global, if is_plain { &[] } else { &snapshot.regions }).await?;

        if let Some(hot) = &hot {
            snapshot.regions.sort_by_key(|info| Reverse(total_load(&hot[&info.region.id.0])));
        }
        let reasons = matching_ids.filter(|all| all.values().any(|it| it["reason"].is_string()));
        Ok(show(&snapshot, &sizes, hot.as_ref(), reasons.as_ref(), &keys, layout, global.output))
    })?;
    Ok(io::stdout().lock().write_all(text.as_bytes())?)
}

/// Converts a user key in `layout`, or a key with its keyspace or table, to a region boundary.
fn region_key(text: &str, keys: &KeyFormat, layout: KeyLayout) -> Result<Bytes, CliError> {
    let invalid = |reason| CliError::new(Code::InvalidRequest, format!("invalid key: {reason}"));
    if let Some(boundary) = keys.parse_label(text).map_err(invalid)? {
        return Ok(boundary);
    }
    let Key(key) = parse_key(text).map_err(invalid)?;
    Ok(layout.region_key(&layout.request_key(key)))
}

/// Returns the estimated sizes of `regions`, which must be in key order. Omits unknown sizes.
async fn sizes(global: &Global, regions: &[RegionInfo]) -> Result<BTreeMap<u64, u64>, CliError> {
    #[derive(Deserialize)]
    struct Page {
        regions: Vec<Listed>,
    }
    #[derive(Deserialize)]
    struct Listed {
        id: u64,
        #[serde(rename = "approximate_size")]
        mib: u64,
        /// A scheduler reports only `mib` until it is upgraded.
        approximate_bytes: Option<u64>,
    }

    let admin = pd::admin(global)?;
    let mut sizes = BTreeMap::new();
    for RegionInfo { region, .. } in regions {
        if sizes.contains_key(&region.id.0) {
            continue;
        }

        let start = pd::path_segment(&region.range.start);
        let path = format!("/pd/api/v1/regions/key?key={start}&limit={REGIONS_PER_PAGE}");
        let page: Page = admin.get(&path).await?;
        let size = |listed: &Listed| listed.approximate_bytes.unwrap_or(listed.mib << 20);
        sizes.extend(page.regions.iter().map(|listed| (listed.id, size(listed))));
    }
    sizes.retain(|_, bytes| *bytes > 0);
    Ok(sizes)
}

/// Returns a region's queries and bytes per second, summed over reads and writes.
fn total_load(region: &Value) -> [u64; 2] {
    ["queries", "bytes"].map(|unit| {
        RATES.iter().filter_map(|rate| region[rate][unit].as_u64()).fold(0, u64::saturating_add)
    })
}

/// Returns the regions that are in the given condition.
async fn check(global: &Global, condition: &str) -> Result<RegionsById, CliError> {
    let response = pd::request(global, Method::Get, &format!("regions/check/{condition}")).await?;
    let regions = response["regions"].as_array().into_iter().flatten();
    Ok(regions.filter_map(|region| Some((region["id"].as_u64()?, region.clone()))).collect())
}

/// Formats the regions. If `traffic` or `reasons` is given, it must contain all of them.
fn show(
    snapshot: &ClusterSnapshot,
    sizes: &BTreeMap<u64, u64>,
    traffic: Option<&RegionsById>,
    reasons: Option<&RegionsById>,
    keys: &KeyFormat,
    layout: KeyLayout,
    format: Format,
) -> String {
    let summarizer = Summarizer::for_snapshot(snapshot);
    // Scripts match on the two states of plain output.
    let state = |info: &RegionInfo| {
        let health = summarizer.health_of(info);
        match health.problem() {
            _ if health.is_unavailable => "unavailable".to_owned(),
            Some(problem) if format == Format::Table => format!("available, {problem}"),
            _ => "available".to_owned(),
        }
    };
    // A table names the keyspace of a boundary that is no key of the selected one.
    let boundary = |key: &Bytes, unbounded| {
        let is_foreign = !key.is_empty() && user_key(key, layout).is_none_or(|it| it.is_empty());
        if is_foreign && format == Format::Table {
            keys.whole_boundary(key)
        } else {
            bound(key, layout, unbounded)
        }
    };
    let stores = |info: &RegionInfo| {
        let ids: Vec<String> =
            info.region.peers.iter().map(|peer| peer.store_id.to_string()).collect();
        ids.join(",")
    };
    let reason = |info: &RegionInfo| {
        reasons.map(|all| all[&info.region.id.0]["reason"].as_str().unwrap_or_default())
    };
    let row = |info: &RegionInfo| {
        let mut row = vec![
            info.region.id.to_string(),
            boundary(&info.region.range.start, "-∞"),
            boundary(&info.region.range.end, "∞"),
            info.leader.map_or_else(|| "none".to_owned(), |store| store.to_string()),
            stores(info),
        ];
        if format == Format::Table {
            let size = sizes.get(&info.region.id.0).copied().and_then(region_size);
            row.push(size.unwrap_or_else(|| "-".to_owned()));
        }
        row.push(state(info));
        for rate in traffic.iter().flat_map(|all| RATES.map(|rate| &all[&info.region.id.0][rate])) {
            let [queries, bytes] =
                ["queries", "bytes"].map(|unit| rate[unit].as_u64().unwrap_or(0));
            let is_table = format == Format::Table;
            row.push(queries.to_string());
            row.push(if is_table { output::bytes(bytes) } else { bytes.to_string() });
        }
        row.extend(reason(info).map(|reason| escape(reason.as_bytes())));
        row
    };

    let json_line = |info: &RegionInfo| {
        let mut object = region_object(info);
        object.insert("size_bytes".to_owned(), json!(sizes.get(&info.region.id.0)));
        if let Some(all) = traffic {
            object
                .extend(RATES.map(|rate| (rate.to_owned(), all[&info.region.id.0][rate].clone())));
        }
        object.extend(reason(info).map(|reason| ("reason".to_owned(), reason.into())));
        format!("{}\n", Value::Object(object))
    };

    match format {
        Format::Json => snapshot.regions.iter().map(json_line).collect(),
        Format::Plain => snapshot.regions.iter().map(|info| row(info).join("\t") + "\n").collect(),
        Format::Table if snapshot.regions.is_empty() => String::new(),
        Format::Table => {
            let mut columns = vec![
                ("REGION", Align::Left),
                ("START KEY", Align::Left),
                ("END KEY", Align::Left),
                ("LEADER", Align::Left),
                ("STORES", Align::Left),
                ("SIZE", Align::Right),
                ("STATE", Align::Left),
            ];
            if traffic.is_some() {
                let rates = ["READS/S", "READ BYTES/S", "WRITES/S", "WRITTEN BYTES/S"];
                columns.extend(rates.map(|name| (name, Align::Right)));
            }
            columns.extend(reasons.map(|_| ("REASON", Align::Left)));
            table(&columns, snapshot.regions.iter().map(row))
        }
    }
}

/// Formats a region boundary, decoding it to a user key where possible. Returns the `unbounded`
/// argument for an empty boundary.
fn bound(bound: &Bytes, layout: KeyLayout, unbounded: &str) -> String {
    if bound.is_empty() {
        return unbounded.to_owned();
    }
    escape(&user_key(bound, layout).unwrap_or_else(|| bound.clone()))
}

fn user_key(bound: &Bytes, layout: KeyLayout) -> Option<Bytes> {
    layout.user_key(&layout.request_bound(bound)?)
}

/// Formats a region as a single line, with its boundaries decoded to user keys where possible.
pub(super) fn region_text(info: &RegionInfo, layout: KeyLayout) -> String {
    let region = &info.region;
    let replicas: Vec<String> = region.peers.iter().map(|peer| peer.store_id.to_string()).collect();
    let leader =
        info.leader.map_or_else(|| "no leader".to_owned(), |store| format!("leader store {store}"));
    format!(
        "region {}  [{} … {})  {leader}  replicas {}  epoch {}",
        region.id,
        bound(&region.range.start, layout, "-∞"),
        bound(&region.range.end, layout, "∞"),
        replicas.join(","),
        region.epoch
    )
}

/// Formats a region as a JSON object. The boundaries stay in their encoded form.
pub(super) fn region_json(info: &RegionInfo) -> String {
    Value::Object(region_object(info)).to_string()
}

fn region_object(info: &RegionInfo) -> serde_json::Map<String, Value> {
    let region = &info.region;
    let mut object = serde_json::Map::new();
    object.insert("id".to_owned(), region.id.0.into());
    output::json_bytes(&mut object, "start", &region.range.start);
    output::json_bytes(&mut object, "end", &region.range.end);
    object.insert("leader_store".to_owned(), json!(info.leader.map(|store| store.0)));
    object.insert("stores".to_owned(), region.peers.iter().map(|peer| peer.store_id.0).collect());
    object.insert("conf_ver".to_owned(), region.epoch.conf_ver.into());
    object.insert("version".to_owned(), region.epoch.version.into());
    object
}

#[cfg(test)]
mod tests {
    use types::{KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId};

    use super::*;

    fn region(start: &Bytes, end: &Bytes, leader: Option<u64>) -> RegionInfo {
        let peer = |store| Peer {
            id: PeerId(store + 10),
            store_id: StoreId(store),
            role: PeerRole::Voter,
        };
        let region = Region {
            id: RegionId(42),
            range: KeyRange { start: start.clone(), end: end.clone() },
            epoch: RegionEpoch { conf_ver: 3, version: 7 },
            peers: [1, 2, 3].map(peer).into(),
        };
        RegionInfo::new(region, leader.map(StoreId))
    }

    #[test]
    fn formats_region_boundaries_as_user_keys() {
        let raw = region(&"user/".into(), &"user/8".into(), Some(2));
        insta::assert_snapshot!(region_text(&raw, KeyLayout::RawV1), @"region 42  [user/ … user/8)  leader store 2  replicas 1,2,3  epoch 3/7");
        insta::assert_snapshot!(region_json(&raw), @r#"{"conf_ver":3,"end":"user/8","id":42,"leader_store":2,"start":"user/","stores":[1,2,3],"version":7}"#);
        let v2 = KeyLayout::RawV2 { keyspace: 0 };
        let encoded = v2.region_key(&v2.request_key("m".into()));
        insta::assert_snapshot!(region_text(&region(&encoded, &Bytes::new(), None), v2), @"region 42  [m … ∞)  no leader  replicas 1,2,3  epoch 3/7");
    }
}
