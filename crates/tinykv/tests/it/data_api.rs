//! Uses the JSON API of `tinykv dev` with curl, as the example and the manual do.
#![cfg(feature = "cli")]

use std::{collections::BTreeMap, path::Path};

use testkit::command::{Running, output};

use crate::processes::{EPHEMERAL_PORTS, TINYKV};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/http_api.sh");

/// Starts `tinykv dev` with its default settings. Returns the process and the scheduler's address.
fn dev(dir: &Path) -> (Running, String) {
    let args: Vec<&str> = ["dev", "--memory"].into_iter().chain(EPHEMERAL_PORTS).collect();
    let (process, ready) = Running::start(TINYKV, dir, &args);
    (process, ready["scheduler"].as_str().unwrap().to_owned())
}

/// Runs `sh` with `args`, with `tinykv` on the `PATH`. Returns the standard output.
fn shell(dir: &Path, scheduler: &str, args: &[&str]) -> String {
    let output = testkit::command::shell(TINYKV, dir, scheduler)
        .args(args)
        .env("no_proxy", "*")
        .output()
        .unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn example_writes_the_keys_that_the_command_line_shows() {
    let dir = tempfile::tempdir().unwrap();
    let (process, scheduler) = dev(dir.path());
    let printed = shell(dir.path(), &scheduler, &[EXAMPLE, &format!("http://{scheduler}")]);
    let responses: Vec<&str> = printed.lines().filter(|line| !line.starts_with('#')).collect();

    let expected = [
        "100",
        r#"{"previous":null,"swapped":true}"#,
        r#"{"previous":"0","swapped":false}"#,
        r#"{"results":[{"put":{}},{"put":{}}],"succeeded":true}"#,
        r#"{"results":[{"get":{"key":"accounts/ada","value":"70"}}],"succeeded":false}"#,
        r#"{"cursor":"/2N1cnNvcg","pairs":[{"key":"accounts/ada","value":"70"}]}"#,
        r#"{"cursor":null,"pairs":[{"key":"accounts/grace","value":"30"}]}"#,
        r#"{"ts":"469830912385286101","value":"1"}"#,
        r#"{"count":2,"ts":"469830912385286102"}"#,
        r#"{"deleted":2,"ts":"469830912385286103"}"#,
        r#"{"cursor":null,"digest":"pREZNuYusTdDYH1YX59dN7Q","pairs":[{"key":"/wA=","value":"AP8="}]}"#,
        "404",
    ];
    let expected = expected.join("\n");
    let printed = responses.join("\n");
    assert_eq!(printed, Variables::default().bind(&expected, &printed));

    let (code, value, _) = output(TINYKV, dir.path(), &["-e", &scheduler, "get", "accounts/grace"]);
    assert_eq!((code, &value[..]), (0, "30\n"));
    process.stop();
}

#[test]
fn manual_transcripts_match_actual_output() {
    check_transcripts(include_str!("../../../../docs/clients/http.md"));
}

#[test]
fn watch_transcripts_match_actual_output() {
    check_transcripts(include_str!("../../../../docs/clients/watch.md"));
}

fn check_transcripts(page: &str) {
    let dir = tempfile::tempdir().unwrap();
    let (_process, scheduler) = dev(dir.path());
    let blocks = page.split("```console").skip(1).map(|rest| rest.split("```").next().unwrap());
    let exchanges: Vec<&str> = blocks.flat_map(|block| block.split("\n$ ").skip(1)).collect();
    assert!(exchanges.len() > 8, "too few commands were found");

    let mut variables = Variables::default();
    for exchange in exchanges {
        // A command continues on indented lines.
        let mut lines = exchange.lines();
        let mut typed = lines.next().unwrap().to_owned();
        let (continued, expected): (Vec<&str>, Vec<&str>) =
            lines.partition(|line| line.starts_with(' '));
        typed.extend(continued);
        let typed = variables.replace(&typed).replace("localhost:2379", &scheduler);

        let printed = shell(dir.path(), &scheduler, &["-c", &typed]).replace('\r', "");
        let printed = printed.trim_end();
        assert_eq!(printed, variables.bind(&expected.join("\n"), printed), "{typed}");
    }
}

/// The actual values of the timestamps, expiry times and cursors in a transcript.
#[derive(Default)]
struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Takes the values of the new variables in `expected` from `printed`. Returns `expected` with
    /// the actual values.
    fn bind(&mut self, expected: &str, printed: &str) -> String {
        let is_time = |word: &str| word.len() >= 13 && word.parse::<u64>().is_ok();
        let is_cursor = |word: &str| word.starts_with("/2N1cnNvc");
        let mut result = expected.to_owned();
        let mut name = "";
        for (shown, actual) in words(expected).zip(words(printed)) {
            if (is_time(shown) && is_time(actual)) || (is_cursor(shown) && is_cursor(actual)) {
                self.0.entry(shown.to_owned()).or_insert_with(|| actual.to_owned());
            }
            // A remaining TTL shrinks while the commands run.
            let seconds = shown.parse::<u64>().ok().zip(actual.parse::<u64>().ok());
            if name == "ttl" && seconds.is_some_and(|(full, left)| full / 2 < left && left < full) {
                result = result.replace(&format!("ttl: {shown}"), &format!("ttl: {actual}"));
            }
            name = shown;
        }
        self.replace(&result)
    }

    fn replace(&self, text: &str) -> String {
        self.0.iter().fold(text.to_owned(), |text, (shown, actual)| text.replace(shown, actual))
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"+/=".contains(c);
    text.split(is_separator).filter(|word| !word.is_empty())
}
