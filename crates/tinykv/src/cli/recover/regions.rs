//! `tinykv recover regions`: prints the recovery plan for regions that have lost quorum, and asks
//! the scheduler to execute the plan.

use std::{
    fmt::Write as _,
    io::{self, Write as _},
    time::Duration,
};

use clap::Args;
use serde_json::json;
use server::recovery::{Assessment, RegionsRecovery, Stage};
use types::{Code, StoreId};

use super::{
    super::{CliError, Format, Global, config, confirm::confirm, data::block_on, output::count},
    scheduler::range,
};

/// The interval between polls of the recovery's progress.
const INTERVAL: Duration = Duration::from_millis(500);

/// Arguments for `tinykv recover regions`.
#[derive(Debug, Args)]
#[command(after_long_help = "Example:\n  tinykv recover regions --without-store 2,3\n\n\
     This is a last resort, because it can lose acknowledged writes. If a store can be restarted \
     or its disk is still readable, start that store instead, which loses nothing. The stores \
     named here are removed permanently, and their data directories can never be used again.")]
pub(super) struct RegionsArgs {
    /// Comma-separated IDs of the stores that are permanently lost.
    #[arg(long, value_name = "N", value_delimiter = ',', required = true)]
    without_store: Vec<u64>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

/// Runs `tinykv recover regions`.
pub(super) fn run(global: &Global, args: RegionsArgs) -> Result<(), CliError> {
    let without: Vec<StoreId> = args.without_store.iter().copied().map(StoreId).collect();
    let recovery =
        RegionsRecovery::new(&global.endpoints(), global.timeout, config::security(global)?)?;
    let outlook = block_on(async { Ok(recovery.plan(&without).await?) })?;
    let plan = match global.output {
        Format::Json => to_json(&outlook),
        Format::Table | Format::Plain => to_text(&outlook, &without),
    };
    io::stdout().lock().write_all(plan.as_bytes())?;
    if let Some(alive) = outlook.alive.first() {
        let message =
            format!("cannot recover without store {alive}: the store is still responding");
        return Err(CliError::new(Code::StoreAlive, message));
    }
    confirm(
        args.yes,
        &format!("Permanently remove {} and recover the affected regions?", stores(&without)),
    )?;
    // Reconnect, because each `block_on` call has its own runtime and connections do not outlive
    // it.
    let recovery =
        RegionsRecovery::new(&global.endpoints(), global.timeout, config::security(global)?)?;
    block_on(async {
        let before = recovery.progress().await?.stages.len();
        recovery.begin(&without).await?;
        follow(&recovery, before).await
    })
}

/// Polls the recovery until it finishes, and prints each new stage. Skips the first
/// `earlier_stages` stages, which predate this command. The scheduler continues the recovery even
/// if this command exits.
async fn follow(recovery: &RegionsRecovery, before: usize) -> Result<(), CliError> {
    let mut printed = before;
    loop {
        let progress = recovery.progress().await?;
        for stage in progress.stages.iter().skip(printed) {
            io::stderr().lock().write_all(stage_text(stage).as_bytes())?;
        }
        printed = progress.stages.len();
        if progress.is_over {
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn stage_text(stage: &Stage) -> String {
    let mut out = format!("{}\n", stage.info);
    for (store, lines) in &stage.actions {
        lines.iter().for_each(|line| out += &format!("  store {store}: {line}\n"));
    }
    stage.details.iter().for_each(|line| out += &format!("  {line}\n"));
    out
}

/// Formats the recovery plan as human-readable text.
fn to_text(outlook: &Assessment, without: &[StoreId]) -> String {
    let Assessment { plan, unreachable: silent, .. } = outlook;
    let mut out = format!(
        "without {}: {} lost quorum, {} lost all replicas, {} unaffected\n",
        stores(without),
        count(plan.force_leaders.len(), "region"),
        count(plan.empty.len(), "range"),
        count(plan.healthy, "region"),
    );
    for alone in &plan.force_leaders {
        let (region, last) = (&alone.region, alone.last);
        let _ = writeln!(
            out,
            "region {} {} recovers from store {} at log index {}, term {}; writes that reached \
             only {} are lost",
            region.id,
            range(&region.range),
            alone.store,
            last.index,
            last.term,
            stores(&alone.lost),
        );
    }
    for empty in &plan.empty {
        let keys = range(&empty.range);
        let _ = writeln!(
            out,
            "! {keys} has no replica left: all its data is lost, and the range is recreated empty"
        );
    }
    for waiting in &plan.waiting {
        let _ = writeln!(
            out,
            "! region {} is waiting for {}, which may have newer data",
            waiting.region,
            stores(&waiting.stores)
        );
    }
    for (store, why) in silent {
        let _ = writeln!(out, "! store {store} is unreachable: {why}");
    }
    out
}

/// Formats the recovery plan as a single JSON object.
fn to_json(outlook: &Assessment) -> String {
    let Assessment { plan, unreachable: silent, alive } = outlook;
    let ids = |stores: &[StoreId]| stores.iter().map(|id| id.0).collect::<Vec<_>>();
    let alone = plan.force_leaders.iter().map(|alone| {
        json!({
            "region": alone.region.id.0, "keys": range(&alone.region.range), "store": alone.store.0,
            "last_index": alone.last.index, "last_term": alone.last.term, "lost": ids(&alone.lost),
        })
    });
    let empty = plan
        .empty
        .iter()
        .map(|empty| json!({ "keys": range(&empty.range), "store": empty.store.0 }));
    let waiting = plan
        .waiting
        .iter()
        .map(|waiting| json!({ "region": waiting.region.0, "stores": ids(&waiting.stores) }));
    let plan = json!({
        "alone": alone.collect::<Vec<_>>(),
        "empty": empty.collect::<Vec<_>>(),
        "waiting": waiting.collect::<Vec<_>>(),
        "healthy": plan.healthy,
        "silent": silent.iter().map(|(store, _)| store.0).collect::<Vec<_>>(),
        "alive": ids(alive),
    });
    format!("{plan}\n")
}

/// Formats store IDs as a phrase, e.g. `store 4` or `stores 4 and 5`.
fn stores(ids: &[StoreId]) -> String {
    let names: Vec<String> = ids.iter().map(ToString::to_string).collect();
    match names.split_last() {
        None => "no store".to_owned(),
        Some((only, [])) => format!("store {only}"),
        Some((last, others)) => format!("stores {} and {last}", others.join(", ")),
    }
}
