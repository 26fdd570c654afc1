//! Groups the commands in `tinykv --help`, which clap lists only as one block.

use std::fmt::Write as _;

use clap::{
    Command, CommandFactory as _, FromArgMatches as _,
    error::{ContextKind, ContextValue},
};

use super::Cli;

const GROUPS: [(&str, &str); 5] = [
    ("Everyday", "dev put get scan delete watch shell status explain"),
    ("Data", "cas add ttl expire count delete-range export import copy backup restore keyspaces"),
    (
        "Cluster",
        "start config stores regions placement operators scheduler level key-mode cert key",
    ),
    ("Maintenance", "top locks du doctor probe ok-to-stop gc barriers verify debug recover"),
    ("Other", "bench completions man version"),
];

/// What other stores call `scan`.
const SCAN_SYNONYMS: [&str; 3] = ["keys", "list", "ls"];

/// Parses the arguments of the process. Exits after printing the help or a usage error.
pub(super) fn parse() -> Cli {
    let matches = grouped(Cli::command()).try_get_matches();
    matches.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches)).unwrap_or_else(
        |mut error| {
            if let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand)
                && SCAN_SYNONYMS.contains(&name.as_str())
                && !has_known_command()
            {
                error.insert(ContextKind::SuggestedSubcommand, ContextValue::String("scan".into()));
            }
            error.exit()
        },
    )
}

/// Returns whether the arguments name a top-level command, as `tinykv gc list` does.
fn has_known_command() -> bool {
    let matches = Cli::command().ignore_errors(true).try_get_matches();
    matches.is_ok_and(|matches| matches.subcommand().is_some())
}

fn grouped(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();

    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (group, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{group} commands:{header:#}");
        for name in names.split(' ') {
            let listed = command.find_subcommand(name).expect("a group should list only commands");
            let about = listed.get_about().unwrap_or_default();
            let alias = listed.get_visible_aliases().next().map(|it| format!(" [alias: {it}]"));
            let alias = alias.unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:<14}{literal:#}{about}{alias}");
        }
    }

    command
        .help_template(template + "\n{all-args}")
        .override_usage("tinykv [OPTIONS] <COMMAND>")
        .mut_subcommands(|listed| listed.hide(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let command = Cli::command();
        let mut all: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, all);
    }
}
