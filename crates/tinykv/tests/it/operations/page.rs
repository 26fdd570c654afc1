//! Parses docs/OPERATIONS.md into sections and the commands that they contain.

use std::sync::atomic::{AtomicBool, Ordering};

/// The path is relative to the package directory, which is where Cargo runs tests.
const PAGE: &str = "../../docs/OPERATIONS.md";

/// A section of the manual, from one second-level heading to the next.
pub(super) struct Section {
    pub(super) title: String,
    pub(super) commands: Vec<Command>,
}

/// A command from the manual, and whether a test has run it.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) text: String,
    is_typed: AtomicBool,
}

impl Section {
    /// Returns the first command that starts with `prefix` and has not been run yet, and marks it
    /// as run.
    pub(super) fn command(&self, begin: &str) -> &str {
        let mut asked = self.commands.iter().filter(|command| command.text.starts_with(begin));
        let Some(command) = asked.find(|command| !command.is_typed.swap(true, Ordering::Relaxed))
        else {
            panic!("section {:?} has no unused command that starts with {begin:?}", self.title);
        };
        &command.text
    }

    /// Returns the commands that a test has run.
    pub(super) fn typed(&self) -> impl Iterator<Item = &str> {
        self.that_are(true)
    }

    /// Returns the commands that no test has run.
    pub(super) fn left(&self) -> impl Iterator<Item = &str> {
        self.that_are(false)
    }

    fn that_are(&self, typed: bool) -> impl Iterator<Item = &str> {
        let found = self.commands.iter();
        let found = found.filter(move |command| command.is_typed.load(Ordering::Relaxed) == typed);
        found.map(|command| command.text.as_str())
    }
}

pub(super) fn read() -> Vec<Section> {
    sections(&std::fs::read_to_string(PAGE).unwrap())
}

/// Splits the manual into sections and extracts their commands.
///
/// In a fenced block, a command is a line that starts with `$ `. A `NAME=value` line defines a
/// variable for the rest of the block. In prose, a command is a code span that starts with `tinykv`
/// and has more than just a subcommand name.
fn sections(page: &str) -> Vec<Section> {
    let mut sections = Vec::new();
    for part in format!("\n{page}").split("\n## ").skip(1) {
        let (title, body) = part.split_once('\n').unwrap_or((part, ""));
        let (mut found, mut prose) = (Vec::new(), String::new());
        for (nth, part) in body.split("```").enumerate() {
            match nth % 2 {
                0 => prose += part,
                _ => found.extend(typed(part)),
            }
        }
        let mentioned = prose.split('`').skip(1).step_by(2).map(|code| code.replace('\n', " "));
        let is_whole = |code: &String| code.starts_with("tinykv ") && 2 < code.split(' ').count();
        found.extend(mentioned.filter(is_whole));
        let commands =
            found.into_iter().map(|text| Command { text, is_typed: AtomicBool::new(false) });
        sections.push(Section { title: title.to_owned(), commands: commands.collect() });
    }
    sections
}

/// Extracts the commands from a fenced block, joining continuation lines and expanding variables.
fn typed(block: &str) -> Vec<String> {
    let (mut commands, mut names) = (Vec::new(), Vec::new());
    let block = block.replace("\\\n", " ");
    for line in block.lines().filter_map(|line| line.trim_start().strip_prefix("$ ")) {
        let words: Vec<&str> = line.split_whitespace().take_while(|word| *word != "#").collect();
        match words[..] {
            [word] if let Some((name, value)) = word.split_once('=') => {
                names.push((format!("${name}"), value.to_owned()));
            }
            _ => commands.push(
                names.iter().fold(words.join(" "), |text, (name, value)| text.replace(name, value)),
            ),
        }
    }
    commands
}

#[test]
fn commands_are_found_wherever_they_stand() {
    let page = "# Page\n`tinykv not here`\n## One\nSee `tinykv get`, or type `tinykv level\nraise`.\n\n\
        1. ```console\n   $ S=http://a\n   $ curl $S/b \\\n       -d '{}'   # so\n   printed\n   $ tinykv get\n   ```\n\
        ## Two\n";
    let found = sections(page);
    let texts = |section: &Section| section.left().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(texts(&found[0]), ["curl http://a/b -d '{}'", "tinykv get", "tinykv level raise"]);
    assert_eq!(found[0].command("tinykv"), "tinykv get");
    assert_eq!(texts(&found[0]), ["curl http://a/b -d '{}'", "tinykv level raise"]);
    assert_eq!((found[1].title.as_str(), texts(&found[1]).len()), ("Two", 0));
}
