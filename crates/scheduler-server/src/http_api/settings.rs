//! The settings of placement: how much is done at once (`schedule`), and how many replicas there are and where
//! (`replication`).
//!
//! What is changed here is recorded, and counts more than the configuration that the scheduler is started with.

use axum::{
    Json,
    extract::{RawQuery, State},
};
use config::{Section, change_placement, placement_to_json};
use scheduler::{Answer as Resting, ClusterConfig, LogPosition, Scheduler};
use serde_json::{Map, Value, json};

use super::{Answer, Refused, ask, done, object};
use crate::service::pd::PdService;

const MAX_REPLICAS: &str = "max-replicas";

/// What belongs to the section of replicas, also where no section is named.
const REPLICATION: [&str; 3] = [MAX_REPLICAS, "location-labels", "isolation-level"];

/// All settings, by section.
pub(super) async fn all(State(pd): State<PdService>) -> Answer {
    let Json(schedule) = schedule(State(pd.clone())).await?;
    let Json(replication) = replication(State(pd)).await?;
    Ok(Json(json!({ "schedule": schedule, "replication": replication })))
}

/// Changes settings of any section: `NAME` or `SECTION.NAME`.
pub(super) async fn change_any(
    State(pd): State<PdService>,
    RawQuery(query): RawQuery,
    body: String,
) -> Answer {
    if query.is_some_and(|query| query.contains("ttlSecond=")) {
        let why = "settings that end by themselves (ttlSecond) are not served: change it, and back";
        return Err(Refused::bad_request(why));
    }
    let (mut schedule, mut replication) = (Map::new(), Map::new());
    for (name, value) in object(&body)? {
        let (section, key) = name.split_once('.').unwrap_or(("", &name));
        let to = match section {
            "replication" => &mut replication,
            "" if REPLICATION.contains(&key) => &mut replication,
            "" | "schedule" => &mut schedule,
            _ => return Err(Refused::bad_request(format!("config item {name} not found"))),
        };
        to.insert(key.to_owned(), value);
    }
    if !schedule.is_empty() {
        put_schedule(&pd, schedule).await?;
    }
    if !replication.is_empty() {
        put_replication(&pd, replication).await?;
    }
    done("The config is updated.")
}

/// How much is done at once.
pub(super) async fn schedule(State(pd): State<PdService>) -> Answer {
    let shown = ask(&pd, |scheduler, _| {
        let value = placement_to_json(scheduler.schedule_config(), Section::Schedule);
        Ok(Resting { value, after: LogPosition::default() })
    });
    Ok(Json(json!(shown.await?)))
}

/// Changes how much is done at once.
pub(super) async fn change_schedule(State(pd): State<PdService>, body: String) -> Answer {
    put_schedule(&pd, object(&body)?).await?;
    done("The config is updated.")
}

/// How many replicas a region has, and where.
pub(super) async fn replication(State(pd): State<PdService>) -> Answer {
    let shown = ask(&pd, |scheduler, _| {
        let Resting { value, after } = scheduler.cluster_config()?;
        let mut shown = placement_to_json(scheduler.schedule_config(), Section::Replication);
        shown.insert(MAX_REPLICAS, json!(value.max_peer_count));
        Ok(Resting { value: shown, after })
    });
    Ok(Json(json!(shown.await?)))
}

/// Changes how many replicas a region has, and where.
pub(super) async fn change_replication(State(pd): State<PdService>, body: String) -> Answer {
    put_replication(&pd, object(&body)?).await?;
    done("The config is updated.")
}

async fn put_schedule(pd: &PdService, values: Map<String, Value>) -> Result<(), Refused> {
    let changed = ask(pd, move |scheduler, _| Ok(put(scheduler, Section::Schedule, &values)));
    changed.await?.map_err(Refused::bad_request)
}

async fn put_replication(pd: &PdService, mut values: Map<String, Value>) -> Result<(), Refused> {
    // pd-ctl writes every value as a text.
    let number = values.remove(MAX_REPLICAS).map(|value| match value {
        Value::String(text) => text.parse().ok(),
        other => other.as_u64().and_then(|number| u32::try_from(number).ok()),
    });
    let max_peer_count = match number {
        Some(None) => {
            let why = format!("{MAX_REPLICAS} takes a whole number");
            return Err(Refused::bad_request(why));
        }
        number => number.flatten(),
    };
    let changed = ask(pd, move |scheduler, _| {
        // All or none: nothing is recorded before everything was checked.
        let mut trial = scheduler.schedule_config().clone();
        if let Err(why) = change_placement(&mut trial, Section::Replication, &values) {
            return Ok(Resting { value: Err(why), after: LogPosition::default() });
        }
        let configured = match max_peer_count {
            Some(max_peer_count) => {
                scheduler.put_cluster_config(ClusterConfig { max_peer_count })?.after
            }
            None => LogPosition::default(),
        };
        let Resting { value, after } = put(scheduler, Section::Replication, &values);
        Ok(Resting { value, after: after.max(configured) })
    });
    changed.await?.map_err(Refused::bad_request)
}

/// Changes and remembers settings of a section, all or none.
fn put(
    scheduler: &mut Scheduler,
    section: Section,
    values: &Map<String, Value>,
) -> Resting<Result<(), String>> {
    let mut schedule = scheduler.schedule_config().clone();
    match change_placement(&mut schedule, section, values) {
        Ok(texts) => {
            scheduler.set_schedule_config(schedule);
            let Resting { value, after } = scheduler.put_settings(texts);
            Resting { value: Ok(value), after }
        }
        Err(why) => Resting { value: Err(why), after: LogPosition::default() },
    }
}
