//! Runs the console transcripts in README.md and docs/start.md, and checks that the actual output
//! matches the documented output. The commands of each page run in order against a new cluster.
//!
//! A transcript is a fenced block marked `console`. Lines that start with `$ ` are commands, and
//! the lines up to the next command are the expected output. Commands run in a shell, with `tinykv`
//! on the `PATH` and the cluster's address in the environment, so they work exactly as a reader
//! would type them. Commands that start with `cargo` are skipped, because they only build or
//! install the binary.
#![cfg(feature = "cli")]

use std::fs;

use testkit::{cluster::Cluster, command::shell};

/// A command from a transcript, with its expected output.
#[derive(Debug, PartialEq, Eq)]
struct Exchange {
    line: usize,
    command: String,
    output: String,
}

/// Extracts the commands and their expected output from Markdown text.
fn transcripts(text: &str) -> Vec<Exchange> {
    let mut exchanges: Vec<Exchange> = Vec::new();
    let mut inside = false;
    for (index, line) in text.lines().enumerate() {
        if line.starts_with("```") {
            inside = line == "```console";
        } else if inside && let Some(command) = line.strip_prefix("$ ") {
            exchanges.push(Exchange {
                line: index + 1,
                command: command.into(),
                output: String::new(),
            });
        } else if inside && let Some(exchange) = exchanges.last_mut() {
            exchange.output += line;
            exchange.output += "\n";
        }
    }
    exchanges.retain(|exchange| !exchange.command.starts_with("cargo "));
    exchanges
}

#[test]
fn extracts_transcripts_from_markdown() {
    let text =
        "a\n```console\n$ cargo run\n$ one two\nthree\nfour\n$ five\n```\n```sh\n$ six\n```\n";
    let exchange = |line, command: &str, output: &str| Exchange {
        line,
        command: command.into(),
        output: output.into(),
    };
    assert_eq!(
        transcripts(text),
        [exchange(4, "one two", "three\nfour\n"), exchange(7, "five", "")]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn readme_transcripts_match_actual_output() {
    check_transcripts("README.md").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn getting_started_transcripts_match_actual_output() {
    check_transcripts("docs/start.md").await;
}

/// Runs the transcripts of `page` against a new cluster. `page` is a path relative to the
/// repository root.
async fn check_transcripts(page: &str) {
    let dir = tempfile::tempdir().unwrap();
    let binary = env!("CARGO_BIN_EXE_tinykv");
    let cluster = Cluster::dev(binary.as_ref(), dir.path(), &[]).await.unwrap();

    let exchanges = transcripts(&fs::read_to_string(format!("../../{page}")).unwrap());
    assert!(exchanges.len() > 3, "{page} should contain more than three commands");
    for exchange in exchanges {
        let output = shell(binary, dir.path(), &cluster.endpoints())
            .args(["-c", &format!("{{ {}; }} 2>&1", exchange.command)])
            .output()
            .unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!(printed, exchange.output, "{page}:{}: $ {}", exchange.line, exchange.command);
    }
}
