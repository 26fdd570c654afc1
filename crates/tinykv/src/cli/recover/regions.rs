//! `tinykv recover regions`: prints the recovery plan for regions that have lost quorum, and asks
//! the scheduler to execute the plan.

use std::{
    fmt::Write as _,
    io::{self, Write as _},
    time::Duration,
};

use clap::Args;
use serde_json::json;
use server::recovery::{Assessment, ForceLeader, RegionsRecovery, Stage};
use types::{Code, StoreId};

use super::{
    super::{
        CliError, Format, Global, config,
        confirm::confirm,
        connection::block_on,
        output::{count, warn},
    },
    scheduler::format_range,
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
    /// Comma-separated IDs of the stores that are permanently lost. Omit it if stores have lost only
    /// their Raft logs.
    #[arg(long, value_name = "N", value_delimiter = ',')]
    without_store: Vec<u64>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

/// Runs `tinykv recover regions`.
pub(super) fn run(global: &Global, args: RegionsArgs) -> Result<(), CliError> {
    let failed_stores: Vec<StoreId> = args.without_store.iter().copied().map(StoreId).collect();
    let recovery =
        RegionsRecovery::new(&global.endpoints(), global.timeout, config::security(global)?)?;
    let assessment = block_on(async { Ok(recovery.plan(&failed_stores).await?) })?;

    let plan = match global.output {
        Format::Json => to_json(&assessment),
        Format::Table | Format::Plain => to_text(&assessment, &failed_stores),
    };
    io::stdout().lock().write_all(plan.as_bytes())?;
    if let Some(alive) = assessment.alive.first() {
        let message =
            format!("cannot recover without store {alive}: the store is still responding");
        return Err(CliError::new(Code::StoreAlive, message));
    }

    if failed_stores.is_empty() && assessment.plan.force_leaders.is_empty() {
        let message = "no region can be recovered without naming a lost store";
        return Err(CliError::new(Code::InvalidRequest, message).with_remedy(
            "start the stores that are down, or name the permanently lost ones with --without-store",
        ));
    }

    if assessment.plan.force_leaders.iter().any(ForceLeader::needs_verification) {
        eprintln!(
            "Stores read each chosen replica before its alternatives are deleted. If it is \
             corrupt, recovery continues from the next best one, which may lose more data."
        );
    }
    if assessment.plan.has_known_loss() {
        warn(global, "this recovery loses data or leaves it unreadable; see the plan");
    }

    let question = if failed_stores.is_empty() {
        "Recover these regions?".to_owned()
    } else {
        let stores = format_stores(&failed_stores);
        format!("Permanently remove {stores} and recover the affected regions?")
    };
    confirm(args.yes, &question)?;

    // Reconnect, because each `block_on` call has its own runtime and connections do not outlive
    // it.
    let recovery =
        RegionsRecovery::new(&global.endpoints(), global.timeout, config::security(global)?)?;
    block_on(async {
        let earlier_stages = recovery.progress().await?.stages.len();
        recovery.start(&failed_stores).await?;
        print_progress(&recovery, earlier_stages).await?;

        // After a restart, a scheduler of release 0.5.0 resumes only the regions on lost stores.
        let remaining = recovery.plan(&failed_stores).await?.plan.force_leaders.len();
        if remaining > 0 {
            let message = format!("{} still without a quorum", count(remaining, "region"));
            let error = CliError::new(Code::NotLeader, message);
            return Err(error.with_remedy("run this command again"));
        }
        Ok(())
    })
}

/// Polls the recovery until it finishes, and prints each new stage. Skips the first
/// `earlier_stages` stages, which predate this command. The scheduler continues the recovery even
/// if this command exits.
async fn print_progress(recovery: &RegionsRecovery, earlier_stages: usize) -> Result<(), CliError> {
    let mut printed = earlier_stages;
    loop {
        let progress = recovery.progress().await?;
        for stage in progress.stages.iter().skip(printed) {
            io::stderr().lock().write_all(stage_text(stage).as_bytes())?;
        }
        printed = progress.stages.len();
        if progress.is_finished {
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn stage_text(stage: &Stage) -> String {
    let mut out = format!("{}\n", stage.info);
    for (store, lines) in &stage.actions {
        for line in lines {
            out += &format!("  store {store}: {line}\n");
        }
    }
    for line in &stage.details {
        out += &format!("  {line}\n");
    }
    out
}

/// Formats the recovery plan as human-readable text.
fn to_text(assessment: &Assessment, failed_stores: &[StoreId]) -> String {
    let Assessment { plan, unreachable, .. } = assessment;
    let scope = match failed_stores {
        [] => "with all stores".to_owned(),
        _ => format!("without {}", format_stores(failed_stores)),
    };
    let mut out = format!(
        "{scope}: {} lost quorum, {} lost all replicas, {} unaffected\n",
        count(plan.force_leaders.len(), "region"),
        count(plan.empty.len(), "range"),
        count(plan.healthy, "region"),
    );

    for force_leader in &plan.force_leaders {
        let region = &force_leader.region;
        let last = force_leader.last;
        let _ = writeln!(
            out,
            "region {} {} recovers from store {} at log index {}, term {}; writes that reached \
             only {} are lost",
            region.id,
            format_range(&region.range),
            force_leader.store,
            last.index,
            last.term,
            format_stores(&force_leader.lost),
        );
        out += &losses_text(force_leader);
    }
    for region in &plan.corrupt {
        let _ = writeln!(
            out,
            "! region {region} keeps its quorum, but only corrupt replicas responded: a lost store \
             may have the last intact copy"
        );
    }
    for empty in &plan.empty {
        let keys = format_range(&empty.range);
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
            format_stores(&waiting.stores)
        );
    }
    for (store, reason) in unreachable {
        let _ = writeln!(out, "! store {store} is unreachable: {reason}");
    }
    out
}

/// Describes the surviving replicas that a region gives up, and the data that it loses with them.
fn losses_text(chosen: &ForceLeader) -> String {
    let region = chosen.region.id;
    let mut out = String::new();
    for other in &chosen.discarded {
        let state = match &other.corrupt {
            Some(keys) => format!("corrupt in {}", format_range(keys)),
            None => "no known corruption".to_owned(),
        };
        let (mark, loss) = if other.last > chosen.last {
            ('!', "its newer writes are lost")
        } else if chosen.corrupt.is_some() {
            ('!', "it may have keys that the chosen replica cannot read")
        } else {
            (' ', "it has no newer writes")
        };
        let _ = writeln!(
            out,
            "{mark} region {region} deletes its replica on store {} ({state}, log index {}, term \
             {}): {loss}",
            other.store, other.last.index, other.last.term,
        );
    }

    if let Some(keys) = &chosen.corrupt {
        let _ = writeln!(
            out,
            "! region {region} has no intact replica: keys in {} stay unreadable, and recovery \
             may never finish if a pending write must read them; copy the surviving data \
             directories before you continue",
            format_range(keys)
        );
    }
    out
}

/// Formats the recovery plan as a single JSON object.
fn to_json(assessment: &Assessment) -> String {
    let Assessment { plan, unreachable, alive } = assessment;
    let ids = |stores: &[StoreId]| stores.iter().map(|id| id.0).collect::<Vec<_>>();
    let force_leader = plan.force_leaders.iter().map(|force_leader| {
        let discarded = force_leader.discarded.iter().map(|other| {
            json!({
                "store": other.store.0,
                "last_index": other.last.index,
                "last_term": other.last.term,
                "corrupt_keys": other.corrupt.as_ref().map(format_range),
            })
        });
        json!({
            "region": force_leader.region.id.0,
            "keys": format_range(&force_leader.region.range),
            "store": force_leader.store.0,
            "last_index": force_leader.last.index,
            "last_term": force_leader.last.term,
            "lost": ids(&force_leader.lost),
            "corrupt_keys": force_leader.corrupt.as_ref().map(format_range),
            "discarded": discarded.collect::<Vec<_>>(),
        })
    });
    let empty = plan
        .empty
        .iter()
        .map(|empty| json!({ "keys": format_range(&empty.range), "store": empty.store.0 }));
    let waiting = plan
        .waiting
        .iter()
        .map(|waiting| json!({ "region": waiting.region.0, "stores": ids(&waiting.stores) }));

    let plan = json!({
        "force_leaders": force_leader.collect::<Vec<_>>(),
        "empty": empty.collect::<Vec<_>>(),
        "waiting": waiting.collect::<Vec<_>>(),
        "healthy": plan.healthy,
        "corrupt": plan.corrupt.iter().map(|id| id.0).collect::<Vec<_>>(),
        "unreachable": unreachable.iter().map(|(store, _)| store.0).collect::<Vec<_>>(),
        "alive": ids(alive),
    });
    format!("{plan}\n")
}

/// Formats store IDs as a phrase, e.g. `store 4` or `stores 4 and 5`.
fn format_stores(ids: &[StoreId]) -> String {
    let names: Vec<String> = ids.iter().map(ToString::to_string).collect();
    match names.split_last() {
        None => "no store".to_owned(),
        Some((only, [])) => format!("store {only}"),
        Some((last, others)) => format!("stores {} and {last}", others.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use server::recovery::DiscardedReplica;
    use types::{KeyRange, LogPoint};

    use super::*;

    #[test]
    fn plan_marks_each_loss() {
        let keys = Some(KeyRange::new("a", "b"));
        let text = |index, corrupt| {
            let other = LogPoint { term: 6, index: 9 };
            losses_text(&ForceLeader {
                store: StoreId(1),
                epoch: Default::default(),
                region: Default::default(),
                last: LogPoint { term: 6, index },
                lost: Vec::new(),
                corrupt,
                discarded: vec![DiscardedReplica::new(StoreId(2), other, keys.clone())],
            })
        };

        let deletes =
            "region 0 deletes its replica on store 2 (corrupt in [a, b), log index 9, term 6)";
        assert_eq!(text(9, None), format!("  {deletes}: it has no newer writes\n"));
        assert_eq!(text(8, None), format!("! {deletes}: its newer writes are lost\n"));
        let all_corrupt = text(9, keys.clone());
        assert!(all_corrupt.starts_with(&format!("! {deletes}: it may have keys")));
        assert!(all_corrupt.contains("! region 0 has no intact replica: keys in [a, b)"));
    }
}
