//! Runs the simulator's commands in docs/course. The suite `course` runs the `make` commands.

use std::{fs, process::Command};

const PROMPT: &str = "$ cargo run -p sim -- ";

/// Returns whether the simulator succeeds, and its output.
fn sim(arguments: &str) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
    let output = command.args(arguments.split(' ')).output().expect("cannot run the simulator");
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

#[test]
fn each_project_replays_its_bug() {
    for project in 1..=4 {
        let page = fs::read_to_string(format!("../../docs/course/project{project}.md")).unwrap();
        let (_, block) = page.split_once(PROMPT).unwrap();
        let mut lines = block.lines().take_while(|line| *line != "```");
        let command = lines.next().unwrap();

        let (has_passed, output) = sim(command);
        assert!(!has_passed, "{command} passes; find another seed with `mutants --only NAME`");
        for shown in lines.flat_map(|line| line.split("...")) {
            assert!(output.contains(shown.trim()), "{command} does not print {shown}: {output}");
        }

        let (has_passed, output) = sim(command.split_once(" --mutant").unwrap().0);
        assert!(has_passed, "{output}");
    }
}
