//! Support for Go-style flags, as used by the TinyKV course binaries: one dash or two, and either
//! `-x v` or `-x=v`.
//!
//! [`normalise`] rewrites such a command line into clap's syntax. Clap then does the parsing and
//! reports any errors. This module defines no flags of its own, and inspects the clap command to
//! find out which flags take a value.
//!
//! The accepted syntax matches Go's `flag` package. The first non-flag argument ends flag parsing.
//! Any remaining arguments cause an error, because the course binaries take no positional
//! arguments.

use std::ffi::{OsStr, OsString};

use clap::Command;

/// Rewrites Go-style flags for clap: `-addr x --path=y` becomes `--addr=x --path=y`. The first
/// argument is the program name and is left unchanged.
pub fn normalise(command: &Command, args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args = args.into_iter();
    let mut normalised: Vec<OsString> = args.next().into_iter().collect();
    while let Some(arg) = args.next() {
        let Some(flag) = flag_of(&arg) else {
            // Flag parsing ends here. After `--`, clap treats every argument as positional.
            normalised.push("--".into());
            normalised.extend((arg != "--").then_some(arg));
            normalised.extend(args);
            break;
        };

        let flag = if flag == "h" { "help" } else { flag };
        let mut long = OsString::from(format!("--{flag}"));
        if !flag.contains('=')
            && takes_value(command, flag)
            && let Some(value) = args.next()
        {
            long.push("=");
            long.push(value);
        }
        normalised.push(long);
    }
    normalised
}

/// Strips one or two leading dashes from `arg`, leaving `name` or `name=value`. Returns `None` if
/// `arg` is not a flag.
fn flag_of(arg: &OsStr) -> Option<&str> {
    let rest = arg.to_str()?.strip_prefix('-')?;
    let name = rest.strip_prefix('-').unwrap_or(rest);
    (!name.is_empty()).then_some(name)
}

/// Returns whether the flag consumes the next argument as its value. Boolean flags never do:
/// `-x false` is a flag followed by a positional argument.
fn takes_value(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|arg| {
        let is_match =
            arg.get_long_and_visible_aliases().is_some_and(|names| names.contains(&name));
        is_match && arg.get_action().takes_values() && !arg.is_require_equals_set()
    })
}

/// Parses a boolean like Go's `strconv.ParseBool`.
///
/// # Errors
/// Returns an error if `text` is not one of the spellings that Go accepts.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Arg, ArgAction};

    use super::*;

    fn command() -> Command {
        Command::new("program")
            .arg(Arg::new("addr").long("addr"))
            .arg(Arg::new("level").long("L").visible_alias("loglevel"))
            .arg(Arg::new("force").long("force").num_args(0..=1).require_equals(true))
            .arg(Arg::new("version").long("V").action(ArgAction::SetTrue))
    }

    fn normalise_line(line: &str) -> String {
        let args = std::iter::once("program").chain(line.split(' ')).map(OsString::from);
        let normalised = normalise(&command(), args);
        let words: Vec<_> = normalised.iter().skip(1).map(|word| word.to_str().unwrap()).collect();
        words.join(" ")
    }

    #[test]
    fn accepts_all_go_flag_syntaxes() {
        for line in ["-addr h:1", "--addr h:1", "-addr=h:1", "--addr=h:1"] {
            assert_eq!(normalise_line(line), "--addr=h:1", "{line}");
        }
        assert_eq!(normalise_line("-L debug -addr -1"), "--L=debug --addr=-1");
        assert_eq!(normalise_line("-loglevel debug"), "--loglevel=debug");
        assert_eq!(normalise_line("-addr a=b"), "--addr=a=b");
        assert_eq!(normalise_line("-addr="), "--addr=");
    }

    #[test]
    fn boolean_flags_do_not_consume_next_argument() {
        assert_eq!(normalise_line("-force -V"), "--force --V");
        assert_eq!(normalise_line("-force=false"), "--force=false");
        assert_eq!(normalise_line("-force false"), "--force -- false");
        assert!(
            parse_bool("T").unwrap() && !parse_bool("0").unwrap() && parse_bool("yes").is_err()
        );
    }

    #[test]
    fn first_positional_argument_ends_flag_parsing() {
        assert_eq!(normalise_line("word -addr x"), "-- word -addr x");
        assert_eq!(normalise_line("-addr x -- -V"), "--addr=x -- -V");
        assert_eq!(normalise_line("-"), "-- -");
    }

    #[test]
    fn unknown_and_incomplete_flags_pass_through_to_clap() {
        assert_eq!(normalise_line("-adr x"), "--adr -- x");
        assert_eq!(normalise_line("-addr"), "--addr");
        assert_eq!(normalise_line("-h"), "--help");
    }
}
