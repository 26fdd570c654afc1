//! Tests for argument parsing and validation.

use clap::Parser;
use client::txn::{CommitMode, Locking};

use super::*;
use crate::{
    args::Baseline,
    window::{Arrivals, Pace},
    workload::Distribution,
};

#[derive(Debug, Parser)]
struct Cli {
    #[command(flatten)]
    bench: BenchArgs,
}

pub(super) fn parse(line: &str) -> Result<BenchCommand, String> {
    let words = std::iter::once("bench").chain(line.split_ascii_whitespace());
    Cli::try_parse_from(words).map(|cli| cli.bench.command).map_err(|error| error.to_string())
}

pub(crate) fn parse_workload(line: &str) -> (Workload, LoadArgs) {
    let Ok(BenchCommand::Workload(mut command)) = parse(line) else { panic!("{line}") };
    let (workload, args) = command.parts();
    (workload, args.clone())
}

fn load(line: &str) -> LoadArgs {
    parse_workload(line).1
}

#[test]
fn clap_definition_is_valid() {
    use clap::CommandFactory;
    Cli::command().debug_assert();
}

#[test]
fn help_lists_workloads_first() {
    let command = <Cli as clap::CommandFactory>::command();
    let names: Vec<_> = command.get_subcommands().map(clap::Command::get_name).collect();
    assert_eq!(names[15..], ["ycsb-f", "compare", "disk", "competition"]);
}

#[test]
fn documented_command_lines_parse() {
    let (workload, run) = parse_workload("raw-get --clients 64 --seconds 3");
    assert_eq!(
        (workload, run.clients, run.seconds),
        (Workload::RawGet, 64, Duration::from_secs(3))
    );
    assert_eq!((run.connections, run.keys, run.value_size), (4, 100_000, 256));

    let run = load("raw-put --clients 1 --seconds 0.5 --rate 2500 --value-size 1000 --keys 10");
    assert_eq!((run.rate, run.value_size), (Some(2_500.0), 1_000));
    assert_eq!(load("raw-scan --scan-limit 7").scan_limit, 7);

    let line = "compare sql-point --with txn-read --clients 256 --batch 16 --seconds 2 --rounds 7";
    let Ok(BenchCommand::Compare(compare)) = parse(line) else { panic!() };
    assert_eq!(
        (compare.workload, compare.with, compare.rounds),
        (Workload::SqlPoint, Baseline::TxnRead, 7)
    );

    let txns = load("txn-write --pessimistic --keys-per-txn 2 --across-regions 3 --two-phase").txns;
    assert_eq!((txns.locking(), txns.mode()), (Locking::Pessimistic, CommitMode::TwoPhase));
    assert_eq!((txns.keys_per_txn, txns.across_regions, txns.over), (2, Some(3), None));

    let uniform = load("ycsb-f --over txn --distribution uniform");
    assert_eq!(uniform.distribution(Workload::YcsbF), Distribution::Uniform);
    assert_eq!(load("ycsb-d").distribution(Workload::YcsbD), Distribution::Latest);
}

#[test]
fn invalid_arguments_are_rejected_with_a_reason() {
    for (line, expected) in [
        ("raw-get --clients 0", "1 to 1,000,000"),
        ("raw-get --value-size 3", "4 to"),
        ("raw-get --keys 0", "0 is not in 1..="),
        ("raw-get --rate 0", "0.001"),
        ("raw-get --seconds=-1", "not a duration"),
        ("raw-get --api v7", "unknown API mode"),
        ("compare raw-get --with tinykv", "possible values: raw-put, txn-read"),
        ("compare tpcb --with raw-put", "invalid value 'tpcb'"),
        ("txn-write --keys-per-txn 0", "0 is not in 1..="),
        ("compare --with raw-put", "<WORKLOAD>"),
        ("write-everything", "unrecognized subcommand"),
    ] {
        let error = parse(line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn invalid_options_are_rejected_before_connecting() {
    let run = |line: &str| run(BenchArgs { command: parse(line).unwrap() }, &[], true);
    for line in [
        "raw-get --seconds 0",
        "raw-put --pessimistic",
        "compare raw-get --with raw-put --two-phase",
    ] {
        assert!(matches!(run(line), Err(Error::Usage(_))), "{line}");
    }
    let error = run("raw-get").unwrap_err();
    assert_eq!(error.to_string(), "scheduler unavailable: no endpoints given");
}

#[test]
fn inapplicable_options_are_usage_errors() {
    for (workload, options, error) in [
        (Workload::TxnWrite, "--pessimistic --keys-per-txn 5 --clients 3 --batch 2", None),
        (Workload::Tpcb, "--two-phase --branches 5", None),
        (Workload::YcsbA, "--over txn --pessimistic", None),
        (Workload::YcsbA, "--pessimistic", None),
        (Workload::YcsbA, "--clients 3 --batch 2", None),
        (Workload::YcsbA, "--over raw --pessimistic", Some("--pessimistic does not apply")),
        (Workload::YcsbA, "--keys-per-txn 5", Some("--keys-per-txn does not apply to ycsb-a")),
        (Workload::RawPut, "--two-phase", Some("--two-phase does not apply to raw-put")),
        (Workload::TxnRead, "--pessimistic", Some("--pessimistic does not apply to txn-read")),
        (Workload::TxnRead, "--over txn", Some("--over does not apply to txn-read")),
    ] {
        let checked = load(&format!("raw-get {options}")).check_for(workload);
        match error {
            None => checked.unwrap(),
            Some(expected) => {
                let error = checked.unwrap_err().to_string();
                assert!(error.contains(expected), "{workload} {options}: {error}");
            }
        }
    }
}

#[test]
fn closed_loop_caps_connections_at_client_count() {
    assert_eq!(load("raw-get --clients 1").connections(), 1);
    assert_eq!(load("raw-get --clients 64").connections(), 4);
    assert_eq!(load("raw-get --clients 1 --rate 10").connections(), 4);
}

#[test]
fn rate_option_selects_open_loop() {
    assert_eq!(load("raw-get --clients 8").pace(), Pace::Closed { in_flight: 8 });
    let expected =
        Pace::Open { rate: 100.0, arrivals: Arrivals::Constant, outstanding_max: 4096, seed: 9 };
    assert_eq!(load("raw-get --rate 100 --arrivals constant --seed 9").pace(), expected);
}
