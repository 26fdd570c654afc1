//! `tinykv bench gates`: what a release must keep to, on clusters that are started for it.
//!
//! Every gate is a ratio of two measurements of one run, or a bound that holds on any machine. Each stage starts the
//! processes that it needs, on one disk, and ends them. What is measured, and how, is in `stages.rs`.

mod costs;
mod first_read;
mod stages;

use std::{fmt, path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};
use client::CertificateFiles;
use serde::Serialize;

use crate::{args::parse_seconds, cluster::Cluster, error::Error, run::print};

/// Arguments of `bench gates`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GatesArgs {
    /// What to measure [default: everything].
    #[arg(value_enum)]
    pub(crate) stages: Vec<Stage>,
    /// The engine of the stores: fjall, or rocksdb if it is compiled in.
    #[arg(long, default_value = "fjall", value_name = "ENGINE")]
    pub(crate) engine: String,
    /// How often two sides are measured in turns.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    /// Length of a measurement.
    #[arg(long, default_value = "3", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// Divide numbers of regions and bytes by this, to try things out. Figures are no gates then.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub(crate) scale_down: u64,
    /// Where the data are meanwhile: some GiB. Default: the system's temporary folder.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
}

/// Gates that are measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Stage {
    /// Gets beside etcd: G4, G5.
    Gets,
    /// Puts beside etcd: G6 to G10.
    Puts,
    /// Syncs a put, 1,000 and 10,000 regions beside one: G12, G16, G19.
    Regions,
    /// 10,000 idle regions, and a start with them: G17, G18, G26.
    Idle,
    /// Compaction of a GiB, and a start with a GiB of log: G20, G26.
    Data,
    /// A new replica of a GiB: G27.
    Replica,
    /// Transactions beside etcd, beside raw puts and beside a bare server: G23, G24.
    Txns,
    /// Queries of SQL layers beside gets, and gets beside aggregates.
    Sql,
    /// One client beside 64 with the largest requests, on a store that has 1 GiB of memory.
    Neighbors,
    /// A disk whose syncs take 2 ms longer, beside the machine's own.
    SlowDisk,
    /// TLS beside plain text.
    Tls,
    /// A backup of 2 GiB beside puts, and the way back.
    Backup,
}

/// What a figure has to be.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Bar {
    AtLeast(f64),
    AtMost(f64),
    /// It is reported.
    None,
}

impl Bar {
    fn holds(self, measured: f64) -> Option<bool> {
        match self {
            Bar::AtLeast(bar) => Some(bar <= measured),
            Bar::AtMost(bar) => Some(measured <= bar),
            Bar::None => None,
        }
    }
}

impl fmt::Display for Bar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bar::AtLeast(bar) => write!(f, ">= {bar}"),
            Bar::AtMost(bar) => write!(f, "<= {bar}"),
            Bar::None => f.write_str("-"),
        }
    }
}

/// One figure.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Gate {
    /// Its number; empty: none.
    gate: &'static str,
    /// What is measured, with its unit.
    what: String,
    bar: String,
    measured: f64,
    /// `None`: there is no bar.
    holds: Option<bool>,
    /// What else there is to know.
    note: String,
}

impl Gate {
    fn new(gate: &'static str, what: impl Into<String>, bar: Bar, measured: f64) -> Gate {
        let (holds, what, note) = (bar.holds(measured), what.into(), String::new());
        Gate { gate, what, bar: bar.to_string(), measured, holds, note }
    }

    fn with_note(self, note: String) -> Gate {
        Gate { note, ..self }
    }
}

/// The report of `bench gates`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Gates {
    engine: String,
    scale_down: u64,
    gates: Vec<Gate>,
}

/// `tinykv bench gates`.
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
            Stage::Txns => stages::txns(&args).await,
            Stage::Sql => stages::sql(&args).await,
            Stage::Neighbors => stages::neighbors(&args).await,
            Stage::SlowDisk => stages::slow_disk(&args).await,
            Stage::Tls => costs::tls(&args).await,
            Stage::Backup => costs::backup(&args).await,
        };
        gates.extend(measured?);
    }
    print(&Gates { engine: args.engine, scale_down: args.scale_down, gates }, json)
}

impl GatesArgs {
    /// A cluster of so many stores with the engine that is asked for.
    async fn cluster(&self, stores: usize, settings: &[&str]) -> Result<Cluster, Error> {
        self.cluster_with(stores, settings, None).await
    }

    /// The same; it speaks TLS if there are certificates.
    async fn cluster_with(
        &self,
        stores: usize,
        settings: &[&str],
        certificates: Option<CertificateFiles>,
    ) -> Result<Cluster, Error> {
        let mut all = vec![format!("storage.engine={}", self.engine)];
        all.extend(settings.iter().map(|setting| (*setting).to_owned()));
        Cluster::start(stores, all, self.data_dir.as_deref(), certificates).await
    }
}

impl fmt::Display for Gates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "engine {}", self.engine)?;
        if self.scale_down != 1 {
            write!(f, ", with 1/{} of the regions and data: no gates", self.scale_down)?;
        }
        for Gate { gate, what, bar, measured, holds, note } in &self.gates {
            let verdict = match holds {
                Some(true) => "holds",
                Some(false) => "MISSED",
                None => "",
            };
            write!(f, "\n{gate:<4} {what:<58} {bar:>8} {measured:>8.3}  {verdict:<6}  {note}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gate_holds_up_to_its_bar() {
        let holds = |bar, measured| Gate::new("G1", "x", bar, measured).holds;
        assert_eq!(holds(Bar::AtLeast(2.5), 2.5), Some(true));
        assert_eq!(holds(Bar::AtLeast(2.5), 2.4), Some(false));
        assert_eq!(holds(Bar::AtMost(0.5), 0.5), Some(true));
        assert_eq!(holds(Bar::AtMost(0.5), f64::NAN), Some(false), "what is unknown holds nothing");
        assert_eq!(holds(Bar::None, 1.0), None);
    }

    #[test]
    fn people_see_what_was_missed() {
        let gates = vec![
            Gate::new("G6", "rate, of etcd's", Bar::AtLeast(2.5), 2.25)
                .with_note("2.1 to 2.4".to_owned()),
            Gate::new("", "p50, of the quick disk's", Bar::None, 3.0),
        ];
        let text = Gates { engine: "fjall".to_owned(), scale_down: 1, gates }.to_string();
        let lines: Vec<String> = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        assert_eq!(
            lines,
            [
                "engine fjall",
                "G6 rate, of etcd's >= 2.5 2.250 MISSED 2.1 to 2.4",
                "p50, of the quick disk's - 3.000",
            ]
        );
    }
}
