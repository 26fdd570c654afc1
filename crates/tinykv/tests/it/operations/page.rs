//! Parses the pages in docs/operating into sections and the commands that they contain.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
};

/// The directory of the manual's pages, relative to the package directory in which Cargo runs
/// tests.
const PAGES: &str = "../../docs/operating";

/// The only page outside [`PAGES`] with an operator's commands, which are those for keyspaces.
const API_MODES: &str = "../../docs/concepts/api-modes.md";

/// A section of the manual, from one second-level heading to the next.
pub(super) struct Section {
    pub(super) title: String,
    pub(super) commands: Vec<Command>,
}

/// A command from the manual, and whether a test has run it.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) text: String,
    executed: AtomicBool,
}

impl Section {
    /// Returns the first command that starts with `prefix` and has not been run yet. Marks the
    /// command as executed.
    pub(super) fn command(&self, prefix: &str) -> &str {
        let mut matching = self.commands.iter().filter(|command| command.text.starts_with(prefix));
        let Some(command) =
            matching.find(|command| !command.executed.swap(true, Ordering::Relaxed))
        else {
            panic!("section {:?} has no unused command that starts with {prefix:?}", self.title);
        };
        &command.text
    }

    /// Returns the commands that a test has run.
    pub(super) fn executed_commands(&self) -> impl Iterator<Item = &str> {
        self.commands_by_state(true)
    }

    /// Returns the commands that no test has run.
    pub(super) fn untested_commands(&self) -> impl Iterator<Item = &str> {
        self.commands_by_state(false)
    }

    fn commands_by_state(&self, executed: bool) -> impl Iterator<Item = &str> {
        let found = self.commands.iter();
        let found =
            found.filter(move |command| command.executed.load(Ordering::Relaxed) == executed);
        found.map(|command| command.text.as_str())
    }
}

/// Returns the sections of all pages.
pub(super) fn read() -> Vec<Section> {
    let pages = fs::read_dir(PAGES).unwrap().map(|entry| entry.unwrap().path());
    let pages = pages.chain([API_MODES.into()]);
    pages.flat_map(|page| sections(&fs::read_to_string(page).unwrap())).collect()
}

/// Splits a page into sections and extracts their commands.
///
/// In a fenced block, a command is a line that starts with `$ `. A `NAME=value` line defines a
/// variable for the rest of the block. In prose, a command is a code span that consists of `tinykv`
/// and at least two more words.
fn sections(page: &str) -> Vec<Section> {
    let mut sections = Vec::new();
    for part in format!("\n{page}").split("\n## ").skip(1) {
        let (title, body) = part.split_once('\n').unwrap_or((part, ""));
        let mut found = Vec::new();
        let mut prose = String::new();
        for (nth, part) in body.split("```").enumerate() {
            match nth % 2 {
                0 => prose += part,
                _ => found.extend(block_commands(part)),
            }
        }

        let mentioned = prose.split('`').skip(1).step_by(2).map(|code| code.replace('\n', " "));
        let is_command = |code: &String| code.starts_with("tinykv ") && code.split(' ').count() > 2;
        found.extend(mentioned.filter(is_command));
        let commands =
            found.into_iter().map(|text| Command { text, executed: AtomicBool::new(false) });
        sections.push(Section { title: title.to_owned(), commands: commands.collect() });
    }
    sections
}

/// Extracts the commands from a fenced block, joining continuation lines and expanding variables.
fn block_commands(block: &str) -> Vec<String> {
    let mut commands = Vec::new();
    let mut variables = Vec::new();
    let block = block.replace("\\\n", " ");
    for line in block.lines().filter_map(|line| line.trim_start().strip_prefix("$ ")) {
        let words: Vec<&str> = line.split_whitespace().take_while(|word| *word != "#").collect();
        match words[..] {
            [word] if let Some((name, value)) = word.split_once('=') => {
                variables.push((format!("${name}"), value.to_owned()));
            }
            _ => commands.push(
                variables
                    .iter()
                    .fold(words.join(" "), |text, (name, value)| text.replace(name, value)),
            ),
        }
    }
    commands
}

#[test]
fn extracts_commands_from_blocks_and_prose() {
    let page = "# Page\n\
         `tinykv not here`\n\
         ## One\n\
         See `tinykv get`, or type `tinykv level\n\
         raise`.\n\n\
         1. ```console\n   $ S=http://a\n   $ curl $S/b \\\n       -d '{}'   # so\n   printed\n   \
         $ tinykv get\n   ```\n\
         ## Two\n";
    let found = sections(page);
    let untested =
        |section: &Section| section.untested_commands().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(
        untested(&found[0]),
        ["curl http://a/b -d '{}'", "tinykv get", "tinykv level raise"]
    );
    assert_eq!(found[0].command("tinykv"), "tinykv get");
    assert_eq!(untested(&found[0]), ["curl http://a/b -d '{}'", "tinykv level raise"]);
    assert_eq!((found[1].title.as_str(), untested(&found[1]).len()), ("Two", 0));
}
