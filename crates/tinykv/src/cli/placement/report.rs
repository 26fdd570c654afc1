//! Lists placements with their progress, and waits until they are met.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use client::Client;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};
use types::{Code, KeyRange};

use super::{
    BUNDLES_PATH, PROGRESS_PATH,
    keys::KeyCodec,
    rules::{Bundle, Rule},
    warnings::warn_about_groups,
};
use crate::cli::{
    CliError, Exit, Format, Global,
    key_mode::note,
    output::{Align, count, escape, table},
};

/// The shortest pause between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of concurrent requests. 1,000 ranges then take 20 s with round trips of 300 ms.
const REQUESTS_MAX: usize = 16;

/// The placements to list.
pub(super) enum Selection {
    All,
    /// The placements that apply to some key in these ranges.
    InEffect(Vec<KeyRange>),
    /// The placements in these rule groups.
    Groups(Vec<String>),
}

/// The rules of one group for one key range. This is the JSON output.
#[derive(Default, Serialize)]
struct Placement {
    keys: String,
    group: String,
    rules: Vec<Rule>,
    #[serde(flatten)]
    progress: Progress,
}

#[derive(Default, Deserialize, Serialize)]
struct Progress {
    state: State,
    regions: usize,
    placed: usize,
    reasons: Vec<Reason>,
}

/// The state of a placement is the greatest state of its parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    #[default]
    Overridden,
    #[serde(alias = "REPLICATED")]
    Met,
    #[serde(alias = "INPROGRESS")]
    Moving,
    #[serde(alias = "PENDING")]
    Blocked,
}

#[derive(Deserialize, Serialize)]
struct Reason {
    reason: String,
    regions: usize,
    example: u64,
}

/// Prints the selected placements. With `wait`, first waits until they are met, and fails if they
/// are not met in time.
pub(super) async fn print(
    global: &Global,
    client: &Client,
    selection: &Selection,
    wait: Option<Duration>,
) -> Result<(), CliError> {
    let started = Instant::now();
    let has_time = || wait.is_some_and(|wait| started.elapsed() < wait);
    let is_met = |all: &[Placement]| all.iter().all(|one| one.progress.state <= State::Met);

    let mut last_message = String::new();
    let placements = loop {
        let polled = Instant::now();
        let message = match read(client, selection).await {
            Ok(placements) if is_met(&placements) || !has_time() => break placements,
            Ok(placements) => {
                let placed: usize = placements.iter().map(|one| one.progress.placed).sum();
                let regions = placements.iter().map(|one| one.progress.regions).sum();
                format!("{placed} of {} placed", count(regions, "region"))
            }
            Err(error) if error.exit() == Exit::Unreachable && has_time() => error.to_string(),
            Err(error) => return Err(error),
        };
        if message != last_message {
            note(global, &message);
            last_message = message;
        }
        // Each poll scans regions, so a large cluster is polled less often.
        sleep(POLL_INTERVAL.max(polled.elapsed())).await;
    };

    io::stdout().lock().write_all(show(&placements, global.output).as_bytes())?;

    // `placement set` has printed its warnings before the wait.
    if !matches!(selection, Selection::Groups(_)) {
        let groups: Vec<_> = placements.iter().map(|one| one.group.clone()).collect();
        warn_about_groups(global, &groups).await;
    } else if wait.is_some() && placements.iter().any(|one| one.progress.state == State::Overridden)
    {
        return Err(CliError::new(Code::InvalidRequest, "the placement has no effect")
            .with_cause("The placement is stored, but other rule groups override it.")
            .with_remedy("run `tinykv placement` to list them, and change or remove them")
            .with_exit(Exit::Unhealthy));
    }
    if wait.is_some() && !is_met(&placements) {
        return Err(CliError::new(Code::Timeout, "the placement was not met in time")
            .with_cause("The rules remain in effect, and the scheduler keeps working on them.")
            .with_remedy("run `tinykv regions --check misplaced` for each region's reason")
            .with_exit(Exit::Unhealthy));
    }
    Ok(())
}

/// Returns the selected placements in the order in which they apply.
async fn read(client: &Client, selection: &Selection) -> Result<Vec<Placement>, CliError> {
    let codec = KeyCodec::read(client).await?;
    let admin = &client.admin();
    let mut bundles: Vec<Bundle> = admin.get(BUNDLES_PATH).await?;
    bundles.sort_by_cached_key(|bundle| (bundle.group_index, bundle.group_id.clone()));

    // A placement's progress covers only the parts of its range that no later group overrides.
    let mut placements = Vec::new();
    let mut parts = Vec::new();
    let mut overridden: Vec<KeyRange> = Vec::new();
    for Bundle { group_id, group_override, mut rules, .. } in bundles.into_iter().rev() {
        rules.sort_by_cached_key(|rule| (rule.start_key.clone(), rule.end_key.clone()));
        for rules in rules.chunk_by(|left, right| left.range() == right.range()).rev() {
            let range = rules[0].range();
            let holes = overridden.iter().filter(|hole| hole.overlaps(&range));
            let own = range.subtract(holes.cloned().collect());
            let is_selected = match selection {
                Selection::All => true,
                Selection::InEffect(ranges) => {
                    own.iter().any(|part| ranges.iter().any(|range| range.overlaps(part)))
                }
                Selection::Groups(ids) => ids.contains(&group_id),
            };
            if is_selected {
                parts.extend(own.into_iter().map(|part| (placements.len(), part)));
                placements.push(Placement {
                    keys: codec.describe(&range),
                    group: group_id.clone(),
                    rules: rules.to_vec(),
                    ..Placement::default()
                });
            }
        }
        if group_override {
            overridden.extend(rules.iter().map(Rule::range));
        }
    }

    let requests = stream::iter(parts).map(|(index, part)| async move {
        let [start, end] = [part.start, part.end].map(|key| hex::encode(&key));
        let path = format!("{PROGRESS_PATH}?startKey={start}&endKey={end}");
        admin.get::<Progress>(&path).await.map(|progress| (index, progress))
    });
    for (index, part) in requests.buffered(REQUESTS_MAX).try_collect::<Vec<_>>().await? {
        let total = &mut placements[index].progress;
        total.state = total.state.max(part.state);
        total.regions += part.regions;
        total.placed += part.placed;
        for new in part.reasons {
            match total.reasons.iter_mut().find(|known| known.reason == new.reason) {
                Some(known) => known.regions += new.regions,
                None => total.reasons.push(new),
            }
        }
    }
    placements.reverse();
    Ok(placements)
}

fn show(placements: &[Placement], format: Format) -> String {
    let row = |Placement { keys, group, rules, progress }: &Placement| {
        let rules: Vec<_> = rules.iter().map(Rule::to_string).collect();
        vec![
            keys.clone(),
            format!("{:?}", progress.state).to_lowercase(),
            progress.placed.to_string(),
            progress.regions.to_string(),
            escape(group.as_bytes()),
            escape(rules.join("; ").as_bytes()),
        ]
    };

    let columns = ["KEYS", "STATE", "PLACED", "REGIONS", "GROUP", "REPLICAS"];
    let mut text = String::new();
    if format == Format::Table {
        text = table(&columns.map(|name| (name, Align::Left)), placements.iter().map(row));
    }
    for placement in placements {
        let reasons =
            placement.progress.reasons.iter().map(|Reason { reason, regions, example }| {
                let regions = count(*regions, "region");
                format!("{} ({regions}, such as {example})", escape(reason.as_bytes()))
            });
        match format {
            Format::Table => {
                text.extend(reasons.map(|why| format!("! {}: {why}\n", placement.keys)))
            }
            Format::Json => text += &format!("{}\n", json!(placement)),
            Format::Plain => {
                let reasons = reasons.collect::<Vec<_>>().join("; ");
                text += &format!("{}\t{reasons}\n", row(placement).join("\t"));
            }
        }
    }
    text
}
