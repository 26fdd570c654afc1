//! `tinykv bench gates`: checks the performance targets for a release on temporary clusters.
//!
//! A gate is a measured value with a target. The value is either a ratio of two measurements from
//! the same run, or an absolute number whose target applies to any machine. Gates are grouped into
//! stages. Each stage starts the processes it needs, all on one disk, and stops them afterwards.
//! `stages.rs` defines the measurements.

pub(crate) mod args;
mod changes;
mod costs;
mod fairness;
mod first_read;
mod gate;
mod idle_writes;
mod stages;
mod storage;
mod watchers;

use std::{collections::BTreeMap, fmt};

use clap::ValueEnum;
use serde::Serialize;

use super::gates::{
    args::{GatesArgs, Stage},
    gate::Gate,
};
use crate::{error::Error, generator::report::print};

/// The report of `bench gates`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Gates {
    engine: String,
    scale_down: u64,
    gates: Vec<Gate>,
    /// The named values of all gates. A value that could not be measured is `null`.
    figures: BTreeMap<String, f64>,
    /// The failed requests of all comparisons, plus the crashed stores.
    failures: u64,
}

impl Gates {
    fn new(engine: String, scale_down: u64, gates: Vec<Gate>) -> Gates {
        let figures = gates.iter().flat_map(|gate| gate.figures.clone()).collect();
        let failures = gates.iter().map(|gate| gate.failures).sum();
        Gates { engine, scale_down, gates, figures, failures }
    }
}

/// Runs `tinykv bench gates`.
pub(crate) async fn run(args: GatesArgs, json: bool) -> Result<(), Error> {
    let stages = match &args.stages[..] {
        [] => Stage::value_variants(),
        some => some,
    };

    let mut gates = Vec::new();
    for stage in stages {
        let measured = match stage {
            Stage::Gets => stages::gets(&args).await,
            Stage::Puts => stages::puts(&args).await,
            Stage::Regions => stages::regions(&args).await,
            Stage::Idle => stages::idle(&args).await,
            Stage::Data => stages::data(&args).await,
            Stage::Replica => stages::replica(&args).await,
            Stage::Distance => stages::distance(&args).await,
            Stage::Txns => stages::txns(&args).await,
            Stage::Sql => stages::sql(&args).await,
            Stage::Neighbors => stages::neighbors(&args).await,
            Stage::Fairness => fairness::run(&args).await,
            Stage::SlowDisk => stages::slow_disk(&args).await,
            Stage::IdleWrites => idle_writes::run(&args).await,
            Stage::Tls => costs::tls(&args).await,
            Stage::Encryption => costs::encryption(&args).await,
            Stage::Serializable => costs::serializable(&args).await,
            Stage::Backup => costs::backup(&args).await,
            Stage::Watches => changes::run_watches(&args).await,
            Stage::Changes => changes::run(&args).await,
            Stage::Watchers => watchers::run(&args).await,
            Stage::Storage => storage::run(&args).await,
        };
        gates.extend(measured?);
    }

    print(&Gates::new(args.engine, args.scale_down, gates), json)
}

impl fmt::Display for Gates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "engine {}", self.engine)?;
        if self.scale_down != 1 {
            write!(
                f,
                ", scaled down to 1/{} of the regions and data, so the targets do not apply",
                self.scale_down
            )?;
        }

        for Gate { gate, what, target, measured, is_met, note, .. } in &self.gates {
            let verdict = match is_met {
                Some(true) => "met",
                Some(false) => "MISSED",
                None => "",
            };
            write!(f, "\n{gate:<4} {what:<66} {target:>8} {measured:>8.3}  {verdict:<6}  {note}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{gate::Threshold, *};

    #[test]
    fn threshold_is_inclusive_and_nan_misses() {
        let is_met = |target, measured| Gate::new("G1", "x", target, measured).is_met;
        assert_eq!(is_met(Threshold::AtLeast(2.5), 2.5), Some(true));
        assert_eq!(is_met(Threshold::AtLeast(2.5), 2.4), Some(false));
        assert_eq!(is_met(Threshold::AtMost(0.5), 0.5), Some(true));
        assert_eq!(
            is_met(Threshold::AtMost(0.5), f64::NAN),
            Some(false),
            "an unknown value should miss the target"
        );
        assert_eq!(is_met(Threshold::None, 1.0), None);
    }

    #[test]
    fn json_field_names_are_stable() {
        let gate = Gate::new("G1", "x", Threshold::AtLeast(2.5), 3.0).with_failures(2);
        let gates = vec![gate.named("a").with_figure("b", f64::NAN)];
        let json = serde_json::to_value(Gates::new(String::new(), 1, gates)).unwrap();
        assert_eq!(json["gates"][0]["bar"], ">= 2.5");
        assert_eq!(json["gates"][0]["holds"], true);
        assert_eq!(json["figures"], serde_json::json!({"a": 3.0, "b": null}));
        assert_eq!(json["failures"], 2);
    }

    #[test]
    fn report_marks_missed_targets() {
        let gates = vec![
            Gate::new("G6", "throughput relative to etcd", Threshold::AtLeast(2.5), 2.25)
                .with_note("2.1 to 2.4".to_owned()),
            Gate::new("", "p50 relative to the normal disk", Threshold::None, 3.0),
        ];

        let text = Gates::new("fjall".to_owned(), 1, gates).to_string();
        let lines: Vec<String> = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        assert_eq!(
            lines,
            [
                "engine fjall",
                "G6 throughput relative to etcd >= 2.5 2.250 MISSED 2.1 to 2.4",
                "p50 relative to the normal disk - 3.000",
            ]
        );
    }
}
