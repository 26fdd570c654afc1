//! Subcommands shared by all simulations: run many seeds, replay one seed, and test mutants.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use comfy_table::{Table, presets};
use sim::{
    report::Totals,
    runner::{self, EngineKind, Mode, Mutant, Seeds, Settings, Sickness, Simulation},
    swarm::SECOND,
    world::TraceText,
};

/// A simulation subcommand.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Runs many seeds and prints a summary. Fails if any seed fails.
    Run {
        /// Number of seeds to run.
        #[arg(long, default_value_t = 500)]
        seeds: u64,
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Stop starting new seeds after this many minutes.
        #[arg(long)]
        minutes: Option<f64>,
        /// Number of worker threads. Defaults to the number of CPU cores.
        #[arg(long)]
        threads: Option<usize>,
        #[command(flatten)]
        overrides: Overrides,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: Output,
    },
    /// Replays a single seed.
    Replay {
        /// The seed to replay.
        seed: u64,
        /// Stop after the event with this number.
        #[arg(long)]
        until: Option<u64>,
        /// Print every event.
        #[arg(long)]
        trace: bool,
        #[command(flatten)]
        overrides: Overrides,
    },
    /// Enables each mutant (a deliberate bug) in turn and checks that some seed catches it.
    Mutants {
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Maximum number of seeds per mutant.
        #[arg(long, default_value_t = 2000)]
        seeds: u64,
        /// Only test mutants whose name contains this string.
        #[arg(long, default_value = "")]
        only: String,
        /// Index of the first mutant to test. After the last mutant, testing wraps around to the
        /// start of the list.
        #[arg(long, default_value_t = 0)]
        first: usize,
        /// Number of mutants to test. Defaults to all.
        #[arg(long)]
        count: Option<usize>,
        /// Number of worker threads. Defaults to the number of CPU cores.
        #[arg(long)]
        threads: Option<usize>,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: Output,
    },
}

/// Flags that override the settings of each seed.
#[derive(Args)]
pub(crate) struct Overrides {
    /// Virtual seconds of fault injection per seed. The default depends on the simulation.
    #[arg(long)]
    chaos: Option<u64>,
    /// Number of machines. By default, each seed determines the number.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    machines: Option<u8>,
    /// Storage engine of the `store` simulation. By default, a quarter of the seeds use `lsm`.
    #[arg(long)]
    engine: Option<EngineKind>,
    /// Mode of the `store` simulation. By default, a fifth of the seeds use `liveness`, which has
    /// at least three machines.
    #[arg(long)]
    mode: Option<Mode>,
    /// Lasting fault of the `store` simulation. Implies `--mode liveness`.
    #[arg(long)]
    sickness: Option<Sickness>,
    /// Machines that have the lasting fault. Implies `--mode liveness`.
    #[arg(long)]
    scope: Option<runner::Scope>,
    /// Inject only the lasting fault, at this strength, and use the production timeouts.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    drill: Option<u8>,
    /// Placement rules of the `store` simulation. By default, some safety seeds use `learners`.
    #[arg(long, conflicts_with_all = ["machines", "mode", "sickness", "scope", "drill"])]
    rules: Option<runner::RuleKind>,
    /// In the `store` simulation, keep isolating leaders that are slow to step down. Overrides
    /// `--mode`.
    #[arg(long, conflicts_with_all = ["sickness", "scope", "drill", "rules"])]
    stale_leaders: bool,
    /// Lose Raft logs and roll back volumes in every seed, in safety mode with 3 to 7 stores.
    #[arg(long, conflicts_with_all = ["sickness", "scope", "drill", "rules", "stale_leaders"])]
    lost_logs: bool,
    /// Name of a mutant (a deliberate bug) to enable.
    #[arg(long)]
    mutant: Option<String>,
}

/// The output format for results.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    Table,
    Json,
}

impl Command {
    /// Runs the command against simulation `S`. Returns true on success.
    pub(crate) fn execute<S: Simulation>(self) -> bool {
        match self {
            Command::Run { seeds, from, minutes, threads, overrides, output } => {
                let time = minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
                let seeds = Seeds { from, count: seeds, time_limit: time, failures_max: 10 };
                let settings = settings::<S>(overrides);
                let threads = threads.unwrap_or_else(runner::cores);
                print_run(&runner::run::<S>(seeds, settings, threads), output)
            }
            Command::Replay { seed, until, trace, overrides } => {
                let text = if trace { TraceText::Print } else { TraceText::Off };
                let settings = settings::<S>(overrides);
                replay::<S>(seed, Settings { text, until, ..settings })
            }
            Command::Mutants { from, seeds, only, first, count, threads, output } => {
                let chosen = chosen_mutants(&S::MUTANTS.concat(), &only, first, count);
                let threads = threads.unwrap_or_else(runner::cores);
                mutants::<S>(&chosen, from, seeds, threads, output)
            }
        }
    }
}

fn settings<S: Simulation>(overrides: Overrides) -> Settings {
    let Overrides { chaos, machines, engine, mode, sickness, scope, drill, rules, mutant, .. } =
        overrides;
    let mutant = mutant.map(|name| {
        let known = S::MUTANTS.iter().copied().flatten().find(|mutant| mutant.0 == name);
        known.unwrap_or_else(|| panic!("unknown mutant {name}; run `mutants` to list them")).0
    });
    let machines = machines.map(usize::from);
    let defaults = mutant.map_or(S::DEFAULT_SETTINGS, S::mutant_settings);
    let chaos = chaos.map_or(defaults.chaos, |seconds| seconds * SECOND);
    // A mutant's scope belongs to its own fault.
    let scope = scope.or(defaults.scope.filter(|_| sickness.is_none()));
    let sickness = sickness.or(defaults.sickness);
    if let Some((sickness, scope)) = sickness.zip(scope)
        && !sickness.scopes().contains(&scope)
    {
        let message = format!("{sickness:?} needs one of the scopes {:?}\n", sickness.scopes());
        clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, message).exit();
    }

    Settings {
        chaos,
        machines,
        engine: engine.or(defaults.engine),
        mode: mode.or(defaults.mode),
        sickness,
        scope,
        drill: drill.or(defaults.drill),
        rules,
        has_stale_leaders: overrides.stale_leaders || defaults.has_stale_leaders,
        has_lost_logs: overrides.lost_logs || defaults.has_lost_logs,
        ..defaults
    }
}

fn print_run(totals: &Totals, output: Output) -> bool {
    match output {
        Output::Json => println!("{}", totals.json()),
        Output::Table => {
            println!("{}", totals.table());
            for failure in &totals.violations {
                println!("\nseed {} fails at event {}", failure.seed, failure.event);
                println!("  {}: {}\n  {}", failure.property, failure.details, failure.replay);
            }
        }
    }
    let missing = totals.missing();
    if !missing.is_empty() {
        eprintln!("required coverage probes or counters were never hit: {missing:?}");
    }
    totals.violations.is_empty() && missing.is_empty() && totals.seeds > 0
}

fn replay<S: Simulation>(seed: u64, settings: Settings) -> bool {
    let run = S::run(seed, settings);
    println!(
        "seed {seed}: {} events, {:.3} virtual seconds, hash {:016x}",
        run.counts["events"],
        run.counts["virtual_microseconds"] as f64 / SECOND as f64,
        run.hash
    );
    match run.violation {
        None => {
            println!("no violations");
            true
        }
        Some((violation, event)) => {
            println!("event {event}: {violation}");
            false
        }
    }
}

fn chosen_mutants(known: &[Mutant], only: &str, first: usize, count: Option<usize>) -> Vec<Mutant> {
    let mut chosen: Vec<Mutant> =
        known.iter().copied().filter(|mutant| mutant.0.contains(only)).collect();
    if !chosen.is_empty() {
        let first = first % chosen.len();
        chosen.rotate_left(first);
    }
    chosen.truncate(count.unwrap_or(usize::MAX));
    chosen
}

fn mutants<S: Simulation>(
    chosen: &[Mutant],
    from: u64,
    seeds: u64,
    threads: usize,
    output: Output,
) -> bool {
    // One mutant can take minutes. Progress goes to stderr, so that stdout stays valid JSON.
    let mut results = Vec::new();
    for (number, result) in (1..).zip(sim::mutants::test::<S>(chosen, from, seeds, threads)) {
        eprint!("[{number}/{}] {}: ", chosen.len(), result.name);
        match result.caught_by {
            Some(seed) => eprintln!("caught by seed {seed}"),
            None => eprintln!("not caught in {} seeds", result.seeds),
        }
        results.push(result);
    }
    let caught = results.iter().filter(|result| result.caught_by.is_some()).count();

    match output {
        Output::Json => {
            let json = serde_json::json!({
                "caught": caught,
                "total": results.len(),
                "seeds_at_most": seeds,
                "mutants": results,
            });
            println!("{json:#}");
        }
        Output::Table => {
            let mut table = Table::new();
            table.load_style(presets::ASCII_MARKDOWN).set_header([
                "mutant",
                "seeds",
                "caught by",
                "property",
            ]);
            for result in &results {
                table.add_row([
                    result.name.to_owned(),
                    result.seeds.to_string(),
                    result.caught_by.map_or("NOT CAUGHT".into(), |seed| format!("seed {seed}")),
                    result.property.clone().unwrap_or_default(),
                ]);
            }
            println!("{table}\n\ncaught {caught} of {}", results.len());
        }
    }

    caught == results.len() && !results.is_empty()
}
