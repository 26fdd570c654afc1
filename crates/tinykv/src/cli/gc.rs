//! `tinykv gc`: runs one round of MVCC garbage collection (GC), or shows the state of GC.

mod state;

use std::{
    io::{self, Write as _},
    time::Duration,
};

use clap::{Args, Subcommand};
use client::{Client, GcRound, shell::gc::LIFE_TIME_MIN};
use health::{
    format::age,
    gc::{GcState, Holder},
};
use runtime::{Clock as _, real::RealClock};
use serde_json::json;
use types::{Code, TimeStamp};

use super::{
    CliError, Format, Global,
    confirm::confirm,
    connection::block_on,
    data::ScopeArgs,
    output::{self, count},
    pd::{self, Method},
};

pub(super) use state::fetch;

/// Arguments for `tinykv gc`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv gc                  run one round with the cluster's \
         gc.life-time\n  tinykv gc --life-time 1h   run one round that keeps the versions of the \
         last hour\n  tinykv gc status           show the safe points and what holds them back\n\n\
         A round resolves old locks and advances the GC safe point. The stores then remove the old \
         versions in the background, and reads at older timestamps fail. GC barriers and open \
         transactions of TiDB and of tinykv's own client hold the safe point back. A keyspace with \
         keyspace-level GC is collected only by a round with --keyspace. A round requires the \
         admin role."
)]
pub(super) struct GcArgs {
    /// How long to keep old versions [default: the cluster's gc.life-time].
    #[arg(long, value_name = "DURATION", value_parser = parse_life_time)]
    life_time: Option<Duration>,
    /// Collect this keyspace, which must have its own safe points [default: all other keys].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the safe points, the life time, the last automatic round, and what holds GC back.
    Status,
    /// Resume automatic GC in a cluster that TiDB no longer uses.
    ///
    /// Once a TiDB server has started, the scheduler leaves GC to TiDB. After this command,
    /// gc.life-time applies again, until a TiDB server starts. It fails while one is running.
    Resume {
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
}

/// Runs `tinykv gc`.
pub(super) fn run(global: &Global, args: GcArgs) -> Result<(), CliError> {
    let option =
        args.life_time.map(|_| "--life-time").or(args.keyspace.as_ref().map(|_| "--keyspace"));
    if let Some(option) = option.filter(|_| args.action.is_some()) {
        return Err(CliError::usage(format!(
            "{option} cannot be used with a subcommand of `tinykv gc`"
        ))
        .with_cause("The option applies only to a round.")
        .with_remedy(format!("omit {option}")));
    }

    let text = block_on(async {
        let scope = ScopeArgs { keyspace: args.keyspace.clone(), ..ScopeArgs::default() };
        let client = scope.connect(global).await?;
        match args.action {
            Some(Action::Status) => {
                Ok(state::show(&fetch_state(global, &client).await?, global.output))
            }
            Some(Action::Resume { yes }) => resume(global, &client, yes).await,
            None => run_round(global, &client, args.life_time, args.keyspace.as_deref()).await,
        }
    })?;
    Ok(io::stdout().lock().write_all(text.as_bytes())?)
}

fn parse_life_time(text: &str) -> Result<Duration, String> {
    match types::parse::duration(text)? {
        life_time if life_time < LIFE_TIME_MIN => {
            Err(format!("must be at least {LIFE_TIME_MIN:?}"))
        }
        life_time => Ok(life_time),
    }
}

async fn fetch_state(global: &Global, client: &Client) -> Result<GcState, CliError> {
    let timestamp = client.timestamp().await;
    let now_ms = timestamp.map_or_else(|_| RealClock::new().wall_ms(), TimeStamp::physical_ms);
    fetch(global, now_ms).await
}

/// Stops waiting for TiDB, and returns the resulting state of GC.
async fn resume(global: &Global, client: &Client, yes: bool) -> Result<String, CliError> {
    let state = fetch_state(global, client).await?;
    let Some(life_time) = state.life_time() else {
        return Err(CliError::new(Code::InvalidRequest, "cannot resume automatic GC")
            .with_cause("gc.life-time is 0s, which keeps all versions.")
            .with_remedy("run `tinykv config set gc.life-time=24h`, or choose a longer time"));
    };

    if state.used_by_tidb {
        let life_time = age(life_time.as_secs());
        confirm(yes, &format!("GC will delete TiDB's versions that are older than {life_time}."))?;
        pd::request(global, Method::Delete, "gc/tidb").await?;
    }
    Ok(state::show(&fetch_state(global, client).await?, global.output))
}

/// Runs one round, and returns the text to print.
async fn run_round(
    global: &Global,
    client: &Client,
    life_time: Option<Duration>,
    keyspace: Option<&str>,
) -> Result<String, CliError> {
    let life_time = match life_time {
        Some(life_time) => life_time,
        None => default_life_time(&fetch_state(global, client).await?, keyspace)?,
    };

    let round = match keyspace {
        Some(_) => Some(client.collect_keyspace_garbage(life_time).await?),
        None => client.collect_garbage(life_time).await?,
    };

    let held_by = match round {
        Some(round) if round.safe_point < round.target => {
            describe_holder(global, client, keyspace, round.target).await
        }
        _ => None,
    };
    Ok(show_round(round, life_time, held_by, global.output))
}

/// Describes what keeps the safe point below `target`. The round has already succeeded, so a failed
/// lookup is only a warning.
async fn describe_holder(
    global: &Global,
    client: &Client,
    keyspace: Option<&str>,
    target: TimeStamp,
) -> Option<String> {
    let state = match fetch_state(global, client).await {
        Ok(state) => state,
        Err(error) => {
            output::warn(global, &error.to_string());
            return None;
        }
    };

    let holder = match keyspace {
        Some(name) => state.keyspace_holder_below(name, target),
        None => state.holder_below(target),
    };
    // Apart from barriers, only a forward step of the timestamps holds a safe point back.
    let skipped = "a recent outage or clock step, or a barrier that has just ended";
    Some(holder.map_or_else(|| skipped.to_owned(), Holder::describe))
}

/// Returns `gc.life-time`, unless another collector manages the keys.
fn default_life_time(state: &GcState, keyspace: Option<&str>) -> Result<Duration, CliError> {
    const PASS: &str = "pass --life-time 24h to keep the versions of the last day";
    let (cause, remedy) = match state.life_time() {
        _ if keyspace.is_some() => {
            ("gc.life-time does not apply to a keyspace with its own safe points.", PASS.to_owned())
        }
        _ if state.used_by_tidb => (
            "TiDB uses this cluster, so gc.life-time does not apply.",
            "let TiDB collect, or pass a --life-time of at least tidb_gc_life_time".to_owned(),
        ),
        Some(life_time) => return Ok(life_time),
        None => (
            "gc.life-time is 0s, and --life-time is not given.",
            format!("{PASS}, or run `tinykv config set gc.life-time=24h`"),
        ),
    };
    Err(CliError::new(Code::InvalidRequest, "cannot run GC: no life time is given")
        .with_cause(cause)
        .with_remedy(remedy))
}

fn show_round(
    round: Option<GcRound>,
    life_time: Duration,
    held_by: Option<String>,
    format: Format,
) -> String {
    match (format, round) {
        (Format::Json, _) => {
            let json = json!({
                "life_time_ms": u64::try_from(life_time.as_millis()).unwrap_or(u64::MAX),
                "old_gc_safe_point": round.map(|round| round.old_safe_point.0),
                "gc_safe_point": round.map(|round| round.safe_point.0),
                "locks_resolved": round.map_or(0, |round| round.locks_resolved),
                "held_by": held_by,
            });
            format!("{json}\n")
        }
        (Format::Plain, None) => String::new(),
        (Format::Plain, Some(round)) => format!("{}\t{}\n", round.safe_point, round.locks_resolved),
        (Format::Table, None) => {
            "nothing to collect: the cluster has no transactional data\n".into()
        }
        (Format::Table, Some(round)) => {
            let moved = round.old_safe_point < round.safe_point;
            format!(
                "GC safe point {} {} · life time {} · {} resolved\n{}",
                if moved { "advanced to" } else { "stays at" },
                round.safe_point,
                age(life_time.as_secs()),
                count(usize::try_from(round.locks_resolved).unwrap_or(usize::MAX), "lock"),
                held_by.map_or_else(String::new, |holder| format!("· held back by {holder}\n")),
            )
        }
    }
}
