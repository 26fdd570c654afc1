//! Drills, which carry out the manual's recovery procedures with the `tinykv` command.
//!
//! Each procedure runs from an intact state, from each of its damaged states, and once per step
//! with that step interrupted. If every command exits with 0 and gives no warning, the data must
//! equal the model.
//!
//! A product that rejects every command would satisfy that rule. A command may therefore object
//! only to damage that has a remedy in the catalogue. After a rejection, the remedy must succeed.

mod catalogue;
mod commands;
mod model;
mod site;
mod steps;

use std::{collections::BTreeMap, fmt, fs, path::PathBuf, time::Duration};

use anyhow::{Context, ensure};
use serde::Serialize;
use tokio::{
    task::{JoinSet, LocalSet},
    time::{Instant, timeout},
};

use self::{
    catalogue::{PROCEDURES, Procedure, Start},
    commands::Rejected,
    model::Mismatch,
    steps::{Runner, Step},
};

/// The limit for any one command or wait. It allows for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// How often a step is aborted. The delay doubles each time, up to about four seconds.
const ABORTS_MAX: u32 = 10;

/// The configuration of a run of drills.
#[derive(Clone, Debug)]
pub struct Options {
    /// The tinykv binary under test.
    pub binary: PathBuf,
    /// The directory in which each drill gets a subdirectory. Only failed drills keep theirs.
    pub dir: PathBuf,
    /// Additional settings for all nodes, as `KEY=VALUE`.
    pub settings: Vec<String>,
    /// Selects the drills whose name contains one of these strings. If empty, selects all drills.
    pub filters: Vec<String>,
    /// The number of concurrent drills.
    pub jobs: usize,
    /// The seed for the data and the interruptions.
    pub seed: u64,
}

/// How a drill passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The procedure completed, and the data equals the model.
    Completed,
    /// A command rejected the damaged state. After the remedy, the data equals the model.
    Remedied,
    /// The data differs from the model, but a command warned of the damaged state.
    Warned,
}

/// The results of a run, by drill name.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The drills that passed.
    pub passed: BTreeMap<String, Outcome>,
    /// The errors of the drills that failed.
    pub failed: BTreeMap<String, String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for name in self.failed.keys() {
            writeln!(f, "FAILED: {name}")?;
        }
        writeln!(f, "{} drills passed, {} failed", self.passed.len(), self.failed.len())
    }
}

/// Runs the selected drills, and prints each result to stderr.
///
/// # Errors
/// Returns an error if a filter matches no drill. A failed drill is part of the report.
pub async fn run(options: Options) -> anyhow::Result<Report> {
    let mut pending = select(&options.filters)?.into_iter();
    let mut report = Report::default();

    let run_all = async {
        let mut running = JoinSet::new();
        loop {
            for drill in pending.by_ref().take(options.jobs - running.len()) {
                let options = options.clone();
                let started = Instant::now();
                running.spawn_local(async move { (drill, started, drill.run(options).await) });
            }

            let Some(finished) = running.join_next().await else { return Ok(report) };
            let (drill, started, result) = finished?;
            let seconds = started.elapsed().as_secs();
            match result {
                Ok(outcome) => {
                    eprintln!("{drill}: {outcome:?} in {seconds} s");
                    report.passed.insert(drill.to_string(), outcome);
                }
                Err(error) => {
                    eprintln!("{drill}: FAILED in {seconds} s: {error:#}");
                    report.failed.insert(drill.to_string(), format!("{error:#}"));
                }
            }
        }
    };
    LocalSet::new().run_until(run_all).await
}

fn select(filters: &[String]) -> anyhow::Result<Vec<Drill>> {
    let mut drills = Vec::new();
    for procedure in PROCEDURES {
        for schedulers in [1, 3] {
            let intact = Drill { procedure, start: &procedure.intact, interrupt: None, schedulers };
            drills.push(intact);
            drills.extend(procedure.damaged.iter().map(|start| Drill { start, ..intact }));
            for index in 0..procedure.steps.len() {
                drills.push(Drill { interrupt: Some(index), ..intact });
            }
        }
    }

    for filter in filters {
        ensure!(drills.iter().any(|drill| drill.matches(filter)), "no drill matches {filter:?}");
    }
    drills.retain(|drill| filters.is_empty() || filters.iter().any(|filter| drill.matches(filter)));
    Ok(drills)
}

/// One run of a procedure.
#[derive(Clone, Copy)]
struct Drill {
    procedure: &'static Procedure,
    start: &'static Start,
    /// The index of the step to interrupt.
    interrupt: Option<usize>,
    schedulers: usize,
}

impl fmt::Display for Drill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Drill { procedure, start, schedulers, .. } = self;
        match self.interrupt {
            Some(index) => write!(f, "{}/interrupt-{}/{schedulers}", procedure.name, index + 1),
            None => write!(f, "{}/{}/{schedulers}", procedure.name, start.name),
        }
    }
}

impl Drill {
    fn matches(&self, filter: &str) -> bool {
        self.to_string().contains(filter)
    }

    async fn run(self, mut options: Options) -> anyhow::Result<Outcome> {
        let name = self.to_string().replace('/', ".");
        options.dir.push(&name);
        fs::create_dir(&options.dir).with_context(|| format!("cannot create {:?}", options.dir))?;

        // Each drill makes its own random choices, whichever other drills are selected.
        options.seed =
            name.bytes().fold(options.seed, |seed, byte| seed.rotate_left(7) ^ u64::from(byte));

        let runner = Runner::start(&options, self.schedulers, self.procedure.topology).await?;
        let outcome = self.execute(runner).await?;
        fs::remove_dir_all(&options.dir)?;
        Ok(outcome)
    }

    async fn execute(self, mut runner: Runner) -> anyhow::Result<Outcome> {
        runner.run_all(self.procedure.setup).await.context("in the setup")?;
        runner.run_all(self.start.steps).await.context("before the procedure")?;

        // A warning from before the procedure excuses nothing.
        runner.commands.has_warned = false;
        let result = self.follow_procedure(&mut runner).await;
        let outcome = classify(result, self.start, runner.commands.has_warned)?;
        match outcome {
            Outcome::Completed => {}
            Outcome::Remedied => {
                runner.run_all(self.start.remedy).await.context("in the remedy")?
            }
            Outcome::Warned => return Ok(outcome),
        }

        // The result must be durable, and the cluster must accept writes again.
        let checks = [Step::Crash, Step::Compare, Step::Write, Step::Compare];
        runner.run_all(&checks).await.context("after the procedure")?;
        Ok(outcome)
    }

    async fn follow_procedure(self, runner: &mut Runner) -> anyhow::Result<()> {
        for (index, step) in self.procedure.steps.iter().enumerate() {
            if self.interrupt == Some(index) {
                run_interrupted(runner, *step).await?;
            } else {
                runner.run(*step).await?;
            }
        }
        runner.run(Step::Compare).await
    }
}

/// Aborts and repeats `step` until it completes. Each attempt gets twice as long, so the aborts hit
/// early and late phases on any machine. All nodes crash at one of the aborts, and after the step.
async fn run_interrupted(runner: &mut Runner, step: Step) -> anyhow::Result<()> {
    let first_delay = Duration::from_micros(runner.rng.u64(4000..8000));
    let crash_attempt = runner.rng.u32(2..7);

    for attempt in 0..ABORTS_MAX {
        // Dropping the step kills its command with SIGKILL.
        if let Ok(result) = timeout(first_delay * (1 << attempt), runner.run(step)).await {
            result?;
            return runner.run(Step::Crash).await;
        }
        if attempt == crash_attempt {
            runner.run(Step::Crash).await?;
        }
    }
    runner.run_all(&[step, Step::Crash]).await
}

/// Decides whether the result of a procedure and of the comparison with the model is acceptable.
fn classify(
    result: anyhow::Result<()>,
    start: &Start,
    has_warned: bool,
) -> anyhow::Result<Outcome> {
    let may_object = !start.remedy.is_empty();
    match result {
        Ok(()) => Ok(Outcome::Completed),
        Err(error) if may_object && error.is::<Rejected>() => Ok(Outcome::Remedied),
        Err(error) if may_object && has_warned && error.is::<Mismatch>() => Ok(Outcome::Warned),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn only_damage_with_a_remedy_excuses_a_rejection_or_a_reported_loss() {
        let intact = Start::new("intact", &[]);
        let damaged = Start::new("damaged", &[]).with_remedy(&[Step::Promote]);
        let rejected = || Err(anyhow!(Rejected(String::new())).context("step"));
        let mismatch = || Err(anyhow!(Mismatch(String::new())).context("step"));

        assert_eq!(classify(rejected(), &damaged, false).unwrap(), Outcome::Remedied);
        assert_eq!(classify(mismatch(), &damaged, true).unwrap(), Outcome::Warned);

        assert!(classify(mismatch(), &damaged, false).is_err());
        assert!(classify(Err(anyhow!("timed out")), &damaged, true).is_err());
        assert!(classify(rejected(), &intact, true).is_err());
        assert!(classify(mismatch(), &intact, true).is_err());
    }

    #[test]
    fn each_name_selects_one_drill() {
        for drill in select(&[]).unwrap() {
            assert_eq!(select(&[drill.to_string()]).unwrap().len(), 1, "{drill}");
        }
        assert!(select(&["no-such-drill".to_owned()]).is_err());
    }
}
