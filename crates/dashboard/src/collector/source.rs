//! Implements the dashboard's [`Source`] on top of the caches and the records.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    model::{self, Metric, Problem, Reading, Severity, Source, Topic, Visit},
    text::{Integer as _, literal},
};
use async_trait::async_trait;
use client::KeyLayout;
use config::{Config, Overrides};
use proto::internal::{ConsoleEvent, TrafficSample, console_event};
use runtime::Clock;
use scheduler::Scheduler;
use scheduler_server::web::PdService;
use types::{ApiMode, Bytes, KeyMode, StoreId, parse};

use crate::collector::{
    cache::{Aged, Cache},
    describe,
    history::History,
    nodes::Nodes,
    recorder::Recorder,
    view::{View, problem},
    workload::{PAGE_TIMEOUT, Scans, SpaceRequest},
};

/// The time that the stores' profiles cover.
const PROFILE_MS: u64 = 60_000;

/// The heatmap has stopped if its last column is older. The leader adds one every ten seconds.
const COLUMN_AGE_MAX_MS: u64 = 30_000;

/// The data behind one member's dashboard.
pub(crate) struct ClusterSource {
    pub(crate) config: Arc<Config>,
    pub(crate) pd: PdService,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) recorder: Recorder,
    pub(crate) view: Arc<Cache<View>>,
    /// A second view for large clusters, which only the pages that show regions request.
    pub(crate) listing: Arc<Cache<View>>,
    pub(crate) transactions: Cache<(model::Transactions, Vec<Problem>)>,
    pub(crate) top: Cache<(Vec<model::Table>, Vec<Problem>)>,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) scans: Scans,
    pub(crate) heatmaps: Vec<(Metric, Cache<model::Heatmap>)>,
}

fn not_ready() -> Problem {
    problem(
        "this scheduler has not collected the cluster's state yet",
        "wait a few seconds; if the scheduler is overloaded or stopping, use another scheduler",
    )
}

pub(crate) fn invalid_key(reason: impl AsRef<str>) -> Problem {
    let remedy = r"write other bytes as `\xNN`, or the whole key as `0x` and hex digits";
    problem(format!("invalid key: {}", literal(reason.as_ref())), remedy)
}

impl ClusterSource {
    fn layouts(&self, keyspace: &str) -> model::Result<Vec<KeyLayout>> {
        let layouts = self.pd.scheduler().inspect(|it| layouts(it.state(), keyspace.trim()));
        layouts.map_err(|_| not_ready())?
    }

    async fn view(&self) -> model::Result<Aged<View>> {
        self.view.get().await.ok_or_else(not_ready)
    }
}

/// Reads a cache whose value lists its own gaps.
async fn read<T: Clone>(cache: &Cache<(T, Vec<Problem>)>) -> model::Result<Reading<T>> {
    let Aged { value, age_ms } = cache.get().await.ok_or_else(not_ready)?;
    let (value, gaps) = Arc::unwrap_or_clone(value);
    Ok(Reading { value, age_ms, gaps })
}

#[async_trait]
impl Source for ClusterSource {
    async fn summary(&self) -> model::Summary {
        let health = match self.view().await {
            Ok(Aged { value: view, age_ms }) => model::Summary {
                age_ms: Some(age_ms),
                problems: view.problems.clone(),
                notes: view.notes.clone(),
                rebalancing: view.rebalancing,
                totals: view.totals,
                ..model::Summary::default()
            },
            Err(problem) => model::Summary { problems: vec![problem], ..model::Summary::default() },
        };
        let api_mode = self.pd.scheduler().api_mode();
        let pinned =
            self.pd.scheduler().inspect(|member| Some(member.state().key_mode().ok()?.value));
        let key_mode = match (api_mode, pinned) {
            (ApiMode::V2, _) => "raw and transactional".to_owned(),
            (ApiMode::V1Ttl, _) => KeyMode::Raw.to_string(),
            (_, Ok(Some(Some(mode)))) => mode.to_string(),
            (_, Ok(_)) => "not chosen yet".to_owned(),
            (_, Err(_)) => "unknown".to_owned(),
        };

        model::Summary {
            now_ms: self.clock.wall_ms(),
            cluster_id: self.pd.cluster_id().0,
            served_by: self.pd.member().client_address.clone(),
            api_mode: api_mode.name().to_owned(),
            key_mode,
            has_keyspaces: api_mode == ApiMode::V2,
            history_start_ms: self.recorder.records().history.start_ms(),
            ..health
        }
    }

    async fn history(&self, span_ms: u64) -> Vec<model::Sample> {
        let records = self.recorder.records();
        records.history.last(span_ms, self.clock.wall_ms()).into_iter().map(sample).collect()
    }

    async fn node_history(&self, span_ms: u64) -> model::NodeHistory {
        node_history(&self.recorder.records().history.last(span_ms, self.clock.wall_ms()))
    }

    async fn nodes(&self) -> model::Result<Reading<model::Nodes>> {
        let Aged { value: view, age_ms } = self.view().await?;
        let mut nodes = view.nodes.clone();
        add_load(&mut nodes, &self.recorder.records().history);
        Ok(Reading { value: nodes, age_ms, gaps: view.gaps.clone() })
    }

    async fn regions(&self) -> model::Result<Reading<Arc<model::Regions>>> {
        let view = crate::collector::all_regions(&self.view, &self.listing).await;
        let Aged { value: view, age_ms } = view.ok_or_else(not_ready)?;
        Ok(Reading { value: Arc::clone(&view.regions), age_ms, gaps: view.gaps.clone() })
    }

    async fn rules_at(&self, start: &[u8]) -> model::Result<Vec<(String, String)>> {
        let rules = self.pd.scheduler().inspect(|member| member.state().rules_at(start));
        let rules = rules.map_err(|_| not_ready())?;
        Ok(rules
            .iter()
            .map(|(group, rule)| (format!("{group}/{}", rule.id), describe::rule(rule)))
            .collect())
    }

    async fn encode_key(&self, key: &str, keyspace: &str) -> model::Result<Vec<Bytes>> {
        let keys = self.nodes.key_format().ok_or_else(not_ready)?;
        let unusable = |reason: String| Problem::new(format!("invalid key: {}", literal(&reason)));
        if let Some(boundary) = keys.parse_label(key).map_err(unusable)? {
            return Ok(vec![boundary]);
        }

        let key = Bytes::from(parse::bytes::key(key).map_err(invalid_key)?);
        let encode = |layout: &KeyLayout| layout.region_key(&layout.request_key(key.clone()));
        Ok(self.layouts(keyspace)?.iter().map(encode).collect())
    }

    async fn heatmap(&self, metric: Metric) -> model::Result<Reading<model::Heatmap>> {
        let (_, cache) =
            self.heatmaps.iter().find(|(of, _)| *of == metric).ok_or_else(not_ready)?;
        let Aged { value, age_ms } = cache.get().await.ok_or_else(not_ready)?;

        let idle_ms =
            value.times_ms.last().map(|at_ms| self.clock.wall_ms().saturating_sub(*at_ms));
        let gap = idle_ms.filter(|idle_ms| *idle_ms > COLUMN_AGE_MAX_MS + age_ms).map(|idle_ms| {
            let message = format!("no traffic has been recorded for {}", idle_ms.duration());
            problem(message, "check that the scheduler has a leader with `http.dashboard = true`")
        });
        Ok(Reading { value: Arc::unwrap_or_clone(value), age_ms, gaps: Vec::from_iter(gap) })
    }

    async fn transactions(&self) -> model::Result<Reading<model::Transactions>> {
        read(&self.transactions).await
    }

    async fn top(&self) -> model::Result<Reading<Vec<model::Table>>> {
        let mut top = read(&self.top).await?;
        let youngest = self.recorder.records().history.youngest_store();
        if let Some((store, uptime_ms)) = youngest.filter(|(_, ms)| *ms < PROFILE_MS) {
            let uptime = uptime_ms.duration();
            let message = format!("store {store} has run for only {uptime} of the last minute");
            top.gaps.push(Problem::new(message));
        }
        Ok(top)
    }

    async fn space(
        &self,
        prefix: &str,
        keyspace: &str,
        visit: Visit,
    ) -> model::Result<model::Space> {
        let keyspace = match keyspace.trim() {
            "" => None,
            name => self.layouts(name)?[0].keyspace(),
        };
        let monitor = self.nodes.monitor(PAGE_TIMEOUT).ok_or_else(not_ready)?;
        let now_ms = self.clock.wall_ms();
        self.scans.get(monitor, SpaceRequest { keyspace, prefix, visit, now_ms }).await
    }

    async fn operators(&self) -> model::Result<Vec<model::Operator>> {
        self.view().await?.value.operators.clone()
    }

    async fn events(&self) -> model::Events {
        let timeline = &self.recorder.records().timeline;
        let oldest = timeline.oldest_of_full_topics().map(event);
        model::Events {
            events: timeline.newest_first().into_iter().map(event).collect(),
            cut_topics: oldest.map(|event| (event.topic, event.at_ms)).collect(),
        }
    }

    async fn settings(&self) -> Vec<model::Setting> {
        // If the scheduler has stopped, show only the configured values.
        let scheduler = self.pd.scheduler();
        let overrides =
            scheduler.inspect(|member| Overrides::from_persisted(member.state().settings()));
        let config = self.config.with_overrides(&overrides.unwrap_or_default());

        let described = config.describe().into_iter().map(|setting| model::Setting {
            name: setting.name,
            value: setting.value,
            origin: setting.origin,
            is_default: setting.is_default,
            description: setting.description,
        });
        let mut settings: Vec<model::Setting> = described.collect();

        let _ = scheduler.inspect(|member| override_settings(member.state(), &mut settings));
        settings
    }
}

/// Returns the layouts in which the cluster may hold a key of `keyspace`.
fn layouts(scheduler: &Scheduler, keyspace: &str) -> model::Result<Vec<KeyLayout>> {
    let key_mode = scheduler.key_mode().ok().and_then(|mode| mode.value);
    match (scheduler.api_mode(), key_mode) {
        (ApiMode::V2, _) => {
            let by_id =
                |error| keyspace.parse().map_or(Err(error), |id| scheduler.keyspace_by_id(id));
            let found = match keyspace {
                "" => scheduler.keyspace_by_id(client::key_mode::DEFAULT_KEYSPACE),
                name => scheduler.keyspace(name).or_else(by_id),
            };
            let found = found.map_err(|_| {
                let remedy = "enter the name or ID of a keyspace, or nothing for DEFAULT";
                problem(format!("no keyspace is named {}", literal(keyspace)), remedy)
            })?;

            let layout = |mode| KeyLayout::in_keyspace(mode, found.value.id);
            Ok([KeyMode::Raw, KeyMode::Txn].map(layout).into())
        }
        (mode, _) if !keyspace.is_empty() => {
            Err(problem(format!("API mode {mode} has no keyspaces"), "leave the keyspace empty"))
        }
        (ApiMode::V1Ttl, _) | (_, Some(KeyMode::Raw)) => Ok(vec![KeyLayout::RawV1]),
        (_, Some(KeyMode::Txn)) => Ok(vec![KeyLayout::TxnV1]),
        (_, None) => Ok(vec![KeyLayout::RawV1, KeyLayout::TxnV1]),
    }
}

/// Replaces the configured values that the cluster's replicated state overrides.
fn override_settings(scheduler: &Scheduler, settings: &mut [model::Setting]) {
    for setting in settings {
        let differing = |value: String| Some(value).filter(|value| *value != setting.value);
        let (value, origin) = match setting.name.split_once('.') {
            Some(("storage", "api")) => {
                (differing(scheduler.api_mode().name().to_owned()), "chosen by the first store")
            }
            Some(("replication", "max-replicas")) => (
                scheduler
                    .cluster_config()
                    .ok()
                    .and_then(|config| differing(config.value.max_peer_count.to_string())),
                "stored in the cluster, at its creation or over the HTTP API",
            ),
            _ => continue,
        };

        if let Some(value) = value {
            setting.value = value;
            setting.origin = origin.to_owned();
            setting.is_default = false;
        }
    }
}

/// Adds the latest measurements to the nodes that responded in the last round.
fn add_load(nodes: &mut model::Nodes, history: &History) {
    let latest = |is_scheduler: bool, id: u64| {
        let mut nodes = history.latest_nodes().iter();
        nodes.find(|node| node.is_scheduler == is_scheduler && node.id == id)
    };

    for store in &mut nodes.stores {
        let Some(load) = history.load(StoreId(store.id)) else { continue };
        store.uptime_ms = Some(load.uptime_ms);
        store.cpu_cores = latest(false, store.id).and_then(|node| node.cpu_cores).map(f64::from);
        if store.severity != Severity::Critical {
            store.requests = Some(load.requests);
            store.fsync_p99_ms = load.fsync_p99_ms;
        }
    }

    for member in &mut nodes.schedulers {
        if let Some(usage) = history.member_usage(member.id) {
            member.uptime_ms = Some(usage.uptime_ms);
            member.version.clone_from(&usage.binary);
        }
        let Some(node) = latest(true, member.id) else { continue };
        member.cpu_cores = node.cpu_cores.map(f64::from);
        member.memory_used_bytes = node.resident_bytes.map(|bytes| bytes as u64);
    }
}

/// Rearranges the samples into one series for each metric and node.
pub(crate) fn node_history(samples: &[&TrafficSample]) -> model::NodeHistory {
    let mut history = model::NodeHistory::default();
    for (index, sample) in samples.iter().enumerate() {
        history.times_ms.push(sample.at_ms);
        for node in &sample.nodes {
            let nodes =
                if node.is_scheduler { &mut history.schedulers } else { &mut history.stores };
            let series = nodes.entry(node.id).or_default();
            let values = [
                ("requests", node.requests),
                ("errors", node.errors),
                ("p99_ms", node.p99_ms),
                ("fsync_p99_ms", node.fsync_p99_ms),
                ("cpu_cores", node.cpu_cores),
                ("resident_bytes", node.resident_bytes),
                ("received_bytes", node.received_bytes),
                ("sent_bytes", node.sent_bytes),
                ("data_bytes", node.data_bytes),
            ];
            for (metric, value) in values.into_iter().filter(|(_, value)| value.is_some()) {
                series.entry(metric).or_insert_with(|| vec![None; samples.len()])[index] = value;
            }
        }
    }

    let stores = |sample: &TrafficSample| -> BTreeSet<u64> {
        sample.nodes.iter().filter(|node| !node.is_scheduler).map(|node| node.id).collect()
    };
    for (before, after) in samples.iter().zip(samples.iter().skip(1)) {
        let (old, new) = (stores(before), stores(after));
        let joined = Vec::from_iter(&new - &old);
        let removed = Vec::from_iter(&old - &new);
        if old != new {
            history.changes.push(model::StoreChange { at_ms: after.at_ms, joined, removed });
        }
    }
    history
}

pub(crate) fn sample(sample: &TrafficSample) -> model::Sample {
    let stores = sample.nodes.iter().filter(|node| !node.is_scheduler);
    let missing_stores = stores.clone().filter(|node| node.requests.is_none()).count();
    model::Sample {
        at_ms: sample.at_ms,
        reads: sample.reads,
        writes: sample.writes,
        read_p50_ms: sample.read_p50_ms,
        read_p99_ms: sample.read_p99_ms,
        write_p50_ms: sample.write_p50_ms,
        write_p99_ms: sample.write_p99_ms,
        region_errors: sample.region_errors,
        other_errors: sample.other_errors,
        regions: sample.regions,
        sampled_stores: stores.count() - missing_stores,
        missing_stores,
    }
}

fn event(event: &ConsoleEvent) -> model::Event {
    model::Event {
        id: event.id,
        at_ms: event.at_ms,
        topic: match event.topic() {
            console_event::Topic::Operator => Topic::Operator,
            console_event::Topic::Region => Topic::Region,
            console_event::Topic::Store => Topic::Store,
            console_event::Topic::Scheduler => Topic::Scheduler,
        },
        severity: match event.severity() {
            console_event::Severity::Good => Severity::Good,
            console_event::Severity::Neutral => Severity::Neutral,
            console_event::Severity::Warning => Severity::Warning,
            console_event::Severity::Critical => Severity::Critical,
        },
        message: event.message.clone(),
        region: Some(event.region_id).filter(|id| *id != 0),
    }
}
