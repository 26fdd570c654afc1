//! `tinykv config get|set|reset`, which read and change the settings of a running cluster.

use std::time::Duration;

use health::api::{Setting, SettingsOverview};
use serde_json::{Map, Value, json};
use server::config::{Loaded, Overrides, is_permanent, setting_name};
use tokio::time::{Instant, sleep};
use types::Code;

use crate::cli::{
    CliError, Format, Global,
    connection::block_on,
    output::{self, Align, table},
    pd::{self, Method},
    placement::warnings::warn_about_settings,
};

/// How long a change waits for the stores, which poll the scheduler once per second.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long `config show` waits for the scheduler. The command must also work without a cluster.
const SHOW_TIMEOUT: Duration = Duration::from_secs(2);

const REMEDY: &str = "`tinykv config get` lists the live settings, and `tinykv config sample` \
                      describes all settings";

/// Formats a setting, a section, or all live settings.
pub(super) fn get(global: &Global, name: Option<&str>) -> Result<String, CliError> {
    let mut overview = block_on(fetch(global))?;
    let Some(name) = name else {
        overview.settings.retain(|setting| setting.live);
        return Ok(report(global, &overview));
    };

    let resolved = setting_name(name);
    let full_name = resolved.clone().unwrap_or(name);
    let section = format!("{name}.");
    overview
        .settings
        .retain(|setting| setting.name == full_name || setting.name.starts_with(&section));
    match resolved {
        Err(error) if overview.settings.is_empty() => {
            Err(explain(CliError::new(error.code, error.message)))
        }
        _ => Ok(report(global, &overview)),
    }
}

/// Changes settings, and formats the result.
pub(super) fn set(global: &Global, words: &[String]) -> Result<String, CliError> {
    block_on(change(global, parse_assignments(words)?))
}

/// Removes overrides, and formats the result.
pub(super) fn reset(global: &Global, names: Vec<String>) -> Result<String, CliError> {
    block_on(change(global, names.into_iter().map(|name| (name, Value::Null)).collect()))
}

/// Applies the cluster's overrides to `loaded`, or warns if they are unavailable.
pub(super) fn apply_overrides(global: &Global, loaded: &mut Loaded) {
    let global = &Global { timeout: global.timeout.min(SHOW_TIMEOUT), ..global.clone() };
    match block_on(fetch(global)) {
        Ok(overview) => loaded.apply_overrides(&Overrides(overview.overrides)),
        Err(_) if global.quiet => {}
        Err(error) => output::warn(global, &format!("showing only local settings: {error}")),
    }
}

/// Parses any mix of `NAME=VALUE` and `NAME VALUE`.
fn parse_assignments(words: &[String]) -> Result<Map<String, Value>, CliError> {
    let mut values = Map::new();
    let mut words = words.iter().map(String::as_str).filter(|word| *word != "=");
    while let Some(word) = words.next() {
        let assignment = word.split_once('=').or_else(|| Some((word, words.next()?)));
        let Some((name, value)) = assignment else {
            return Err(CliError::usage(format!("no value given for {word}"))
                .with_remedy(format!("tinykv config set {word}=VALUE")));
        };
        values.insert(name.to_owned(), value.into());
    }
    Ok(values)
}

async fn change(global: &Global, values: Map<String, Value>) -> Result<String, CliError> {
    let names: Vec<&str> = values.keys().filter_map(|name| setting_name(name).ok()).collect();
    let before = fetch(global).await?;
    pd::request(global, Method::Post(values.into()), "config").await.map_err(explain)?;
    warn_about_settings(global, &names).await;

    let applied = wait_for_stores(global).await;
    let mut after = applied.map_err(|error| error.at("the change is saved, but not confirmed"))?;

    // Also show the settings whose values are derived from the changed ones.
    after.settings.retain(|new| {
        let has_changed = |old: &Setting| old.name == new.name && old.value != new.value;
        names.contains(&new.name.as_str()) || (new.live && before.settings.iter().any(has_changed))
    });
    Ok(report(global, &after))
}

async fn wait_for_stores(global: &Global) -> Result<SettingsOverview, CliError> {
    let deadline = Instant::now() + APPLY_TIMEOUT;
    loop {
        let overview = fetch(global).await?;
        if overview.pending_stores.is_empty() || Instant::now() >= deadline {
            return Ok(overview);
        }
        sleep(APPLY_POLL_INTERVAL).await;
    }
}

async fn fetch(global: &Global) -> Result<SettingsOverview, CliError> {
    pd::get(global, "settings").await
}

/// Replaces the catalogue's advice, which is about configuration files.
fn explain(error: CliError) -> CliError {
    let cause = match error.code() {
        Some(Code::UnknownSetting) => "The cluster has no setting with this name.",
        Some(Code::InvalidSetting) => "The scheduler rejected the request, and changed nothing.",
        _ => return error,
    };
    error.with_cause(cause).with_remedy(REMEDY)
}

/// Formats the settings, and warns about the stores that may run with other values.
fn report(global: &Global, overview: &SettingsOverview) -> String {
    let SettingsOverview { settings, pending_stores, .. } = overview;
    for store in pending_stores {
        let reason = "it applies them once it is connected and runs this version";
        output::warn(global, &format!("store {store} has not confirmed the settings; {reason}"));
    }

    let rows = settings.iter().flat_map(rows_of);
    match global.output {
        Format::Json => {
            let json =
                json!({ "format": 1, "settings": settings, "pending_stores": pending_stores });
            format!("{json}\n")
        }
        Format::Plain => rows.map(|row| row.join("\t") + "\n").collect(),
        Format::Table => {
            let columns = ["SETTING", "VALUE", "ORIGIN"].map(|title| (title, Align::Left));
            let rows = rows.map(|[name, value, origin]| {
                vec![name, if value.is_empty() { "\"\"".to_owned() } else { value }, origin]
            });
            table(&columns, rows)
        }
    }
}

/// Returns a row for the scheduler leader, and one for each store that differs.
fn rows_of(setting: &Setting) -> Vec<[String; 3]> {
    let note = if setting.live {
        ""
    } else if is_permanent(&setting.name) {
        " (fixed by the stored data)"
    } else {
        " (a change needs a restart)"
    };
    let mut rows =
        vec![[setting.name.clone(), setting.value.clone(), format!("{}{note}", setting.origin)]];
    for (id, value) in &setting.stores {
        rows.push([setting.name.clone(), value.clone(), format!("configuration of store {id}")]);
    }
    rows
}
