//! Tests for argument parsing and validation.

use clap::Parser;
use client::txn::{CommitMode, Locking};

use super::*;
use crate::generator::{
    args::{BaselineName, LoadArgs, TargetName},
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

pub(super) fn parse_workload(line: &str) -> (Workload, LoadArgs) {
    let Ok(BenchCommand::Workload(mut command)) = parse(line) else { panic!("{line}") };
    let (workload, args) = command.parts();
    (workload, args.load.clone())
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
fn help_lists_general_subcommands_first() {
    let command = <Cli as clap::CommandFactory>::command();
    let names: Vec<_> = command.get_subcommands().map(clap::Command::get_name).collect();
    assert_eq!(names[15..20], ["ycsb-f", "compare", "disk", "competition", "sql-aggregates"]);
}

#[test]
fn documented_command_lines_parse() {
    let Ok(BenchCommand::Workload(WorkloadCommand::RawGet(run))) =
        parse("raw-get --clients 64 --seconds 3")
    else {
        panic!()
    };
    assert_eq!(run.target, TargetName::Tinykv);
    assert_eq!((run.load.clients, run.load.seconds), (64, Duration::from_secs(3)));
    assert_eq!((run.load.connections, run.load.keys, run.load.value_size), (4, 100_000, 256));

    let line = "raw-put --target etcd --members 3 --clients 1 --seconds 0.5 --rate 2500 --value-size \
         1000 --keys 10";
    let Ok(BenchCommand::Workload(WorkloadCommand::RawPut(run))) = parse(line) else { panic!() };
    assert_eq!((run.target, run.load.members, run.load.rate), (TargetName::Etcd, 3, Some(2_500.0)));

    let line = "compare raw-mixed --with echo --clients 256 --batch 16 --seconds 2 --rounds 7";
    let Ok(BenchCommand::Compare(compare)) = parse(line) else { panic!() };
    assert_eq!(
        (compare.workload, compare.with, compare.rounds),
        (Workload::RawMixed, BaselineName::Echo, 7)
    );

    assert!(matches!(parse("echo-server --listen 127.0.0.1:0"), Ok(BenchCommand::EchoServer(_))));
    assert!(matches!(
        parse("raw-scan --scan-limit 7"),
        Ok(BenchCommand::Workload(WorkloadCommand::RawScan(_)))
    ));

    let line = "txn-write --pessimistic --keys-per-txn 2 --across-regions 3 --two-phase";
    let Ok(BenchCommand::Workload(WorkloadCommand::TxnWrite(run))) = parse(line) else { panic!() };
    let txns = &run.load.txns;
    assert_eq!((txns.locking(), txns.mode()), (Locking::Pessimistic, CommitMode::TwoPhase));
    assert_eq!((txns.keys_per_txn, txns.across_regions, txns.over), (2, Some(3), None));

    let line = "compare ycsb-f --over txn --with etcd --distribution uniform";
    let Ok(BenchCommand::Compare(compare)) = parse(line) else { panic!() };
    assert_eq!(compare.load.distribution(compare.workload), Distribution::Uniform);

    let Ok(BenchCommand::Workload(WorkloadCommand::YcsbD(run))) = parse("ycsb-d") else { panic!() };
    assert_eq!(run.load.distribution(Workload::YcsbD), Distribution::Latest);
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
        ("compare raw-get --with tinykv", "possible values: echo, etcd, raw-put, txn-read"),
        ("compare tpcb --with echo", "invalid value 'tpcb'"),
        ("txn-write --keys-per-txn 0", "0 is not in 1..="),
        ("compare --with echo", "<WORKLOAD>"),
        ("write-everything", "unrecognized subcommand"),
    ] {
        let error = parse(line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn conflicting_options_are_usage_errors() {
    assert!(load("raw-get --clients 256 --batch 16").check().is_ok());
    let error = load("raw-get --clients 100 --batch 16").check().unwrap_err();
    assert_eq!(error.to_string(), "--clients 100 is not a multiple of --batch 16");
    assert!(
        load("raw-get --clients 1 --batch 16 --rate 100").check().is_ok(),
        "an open loop should ignore --clients"
    );
    assert!(load("raw-get --seconds 0").check().is_err());
}

#[test]
fn inapplicable_options_are_usage_errors() {
    for (workload, options, error) in [
        (Workload::TxnWrite, "--pessimistic --keys-per-txn 5 --clients 3 --batch 2", None),
        (Workload::Tpcb, "--two-phase --branches 5", None),
        (Workload::YcsbA, "--over txn --pessimistic", None),
        (Workload::YcsbA, "--pessimistic", None),
        (Workload::YcsbA, "--clients 3 --batch 2", Some("--clients 3 is not a multiple")),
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
    let plan = load("raw-get --clients 8").plan(Duration::ZERO);
    assert_eq!(plan.pace, Pace::Closed { in_flight: 8 });
    let plan = load("raw-get --rate 100 --arrivals constant --seed 9").plan(Duration::ZERO);
    let expected =
        Pace::Open { rate: 100.0, arrivals: Arrivals::Constant, outstanding_max: 4096, seed: 9 };
    assert_eq!(plan.pace, expected);
}
