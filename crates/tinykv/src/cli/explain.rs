//! `tinykv explain`, `completions`, `man` and `version`: informational commands that need no
//! cluster.

use std::{
    fs,
    io::{self, Write},
    path::PathBuf,
};

use clap::{Args, CommandFactory};
use serde_json::json;
use types::{
    Code,
    catalogue::{CATALOGUE, Entry},
};

use super::{
    CliError, Format, Global, course,
    output::{Align, Style, table},
};

/// Arguments for `tinykv explain`.
#[derive(Debug, Args)]
pub(super) struct ExplainArgs {
    /// Error code to explain, such as TK4101. If omitted, all codes are listed.
    code: Option<String>,
}

/// Arguments for `tinykv completions`.
#[derive(Debug, Args)]
pub(super) struct CompletionsArgs {
    /// Shell to generate the completion script for.
    shell: clap_complete::Shell,
}

/// Arguments for `tinykv man`.
#[derive(Debug, Args)]
pub(super) struct ManArgs {
    /// Directory to write the man pages to. The directory is created if it does not exist.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Prints the cause and remedy of an error code, or lists all codes if none is given.
pub(super) fn explain(global: &Global, args: ExplainArgs) -> Result<(), CliError> {
    let text = match args.code {
        None => list(global.output),
        Some(text) => {
            let code = Code::parse(&text).ok_or_else(|| {
                CliError::usage(format!("unknown error code \"{text}\""))
                    .with_cause(
                        "An error code is TK followed by four digits, and must be in this \
                         version's catalogue.",
                    )
                    .with_remedy("run `tinykv explain` to list all error codes")
            })?;
            format_entry(code.entry(), global.output, global.color.stdout())
        }
    };
    io::stdout().lock().write_all(text.as_bytes())?;
    Ok(())
}

fn as_json(entry: &Entry) -> serde_json::Value {
    json!({
        "code": entry.code,
        "title": entry.title,
        "cause": entry.cause,
        "try": entry.remedy,
        "retryable": entry.retryable,
        "alias": entry.alias,
    })
}

fn format_entry(entry: &Entry, format: Format, style: Style) -> String {
    match format {
        Format::Json => format!("{}\n", as_json(entry)),
        Format::Plain => line(entry),
        Format::Table => {
            let mut text = format!("{}: {}\n", style.error(entry.code), entry.title);
            let mut row = |label: &str, value: &str| {
                text.push_str(&format!("  {}{value}\n", style.label(&format!("{label:<7}"))));
            };
            row("cause", entry.cause);
            row("try", entry.remedy);
            row(
                "retry",
                if entry.retryable { "may succeed later" } else { "will fail in the same way" },
            );
            if !entry.alias.is_empty() {
                row("alias", entry.alias);
            }
            text
        }
    }
}

fn line(entry: &Entry) -> String {
    format!("{}\t{}\t{}\t{}\n", entry.code, entry.title, entry.cause, entry.remedy)
}

fn list(format: Format) -> String {
    match format {
        Format::Json => CATALOGUE.iter().map(|entry| format!("{}\n", as_json(entry))).collect(),
        Format::Plain => CATALOGUE.iter().map(line).collect(),
        Format::Table => {
            let rows =
                CATALOGUE.iter().map(|entry| vec![entry.code.to_owned(), entry.title.to_owned()]);
            table(&[("CODE", Align::Left), ("MEANING", Align::Left)], rows)
        }
    }
}

/// Prints a shell completion script for the command `C`.
pub(super) fn completions<C: CommandFactory>(args: CompletionsArgs) -> Result<(), CliError> {
    let mut command = C::command();
    let name = command.get_name().to_owned();
    // Generate into a buffer, because the generator panics on a broken pipe.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, name, &mut script);
    io::stdout().lock().write_all(&script)?;
    Ok(())
}

/// Writes man pages for the command `C`, its subcommands and the course binaries.
pub(super) fn man<C: CommandFactory>(args: &ManArgs) -> Result<(), CliError> {
    fs::create_dir_all(&args.dir)?;
    for command in [C::command()].into_iter().chain(course::commands()) {
        clap_mangen::generate_to(command, &args.dir)?;
    }
    Ok(())
}

/// Prints the version, build profile, target and enabled features.
pub(super) fn version(global: &Global) -> Result<(), CliError> {
    let version = env!("CARGO_PKG_VERSION");
    let commit = env!("GIT_COMMIT");
    let profile = if cfg!(debug_assertions) { "debug" } else { "release" };
    let target = format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS);

    let text = match global.output {
        Format::Json => {
            let object = json!({
                "format": 1,
                "version": version,
                "commit": commit,
                "build": profile,
                "target": target,
                "features": features(),
                "test_hooks": types::marks::HAS_TEST_HOOKS,
            });
            format!("{object}\n")
        }
        Format::Plain => format!("{version}\n"),
        Format::Table => {
            let features = features().join(", ");
            let hooks = if types::marks::HAS_TEST_HOOKS { ", test hooks" } else { "" };
            format!(
                "tinykv {version} ({profile}, {target})\n\
                 commit    {commit}\n\
                 features  {features}{hooks}\n"
            )
        }
    };
    io::stdout().lock().write_all(text.as_bytes())?;
    Ok(())
}

/// Returns the parts of this build that affect users: the engine, the converter and the allocator.
fn features() -> Vec<&'static str> {
    [
        ("lsm", true),
        ("rocksdb", cfg!(feature = "rocksdb")),
        ("mimalloc", cfg!(feature = "mimalloc")),
    ]
    .into_iter()
    .filter_map(|(name, enabled)| enabled.then_some(name))
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explains_code_in_every_format() {
        let entry = Code::NotLeader.entry();
        insta::assert_snapshot!(format_entry(entry, Format::Table, Style::Plain), @r"
        TK5001: peer is not the region leader
          cause  The region's leader has changed since the client cached the region, or an election is in progress.
          try    retry; clients switch to the new leader automatically
          retry  may succeed later
          alias  KV:Raftstore:NotLeader
        ");
        let json: serde_json::Value =
            serde_json::from_str(&format_entry(entry, Format::Json, Style::Plain)).unwrap();
        assert_eq!((&json["code"], &json["retryable"]), (&"TK5001".into(), &true.into()));
        assert_eq!(format_entry(entry, Format::Plain, Style::Plain).split('\t').count(), 4);
    }

    #[test]
    fn list_contains_every_code() {
        for format in [Format::Table, Format::Json, Format::Plain] {
            let text = list(format);
            assert!(CATALOGUE.iter().all(|entry| text.contains(entry.code)), "{format:?}");
        }
        assert!(
            list(Format::Json)
                .lines()
                .all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok())
        );
    }

    #[test]
    fn remedies_reference_existing_commands_flags_and_settings() {
        fn flags(command: &clap::Command) -> Vec<String> {
            let direct_flags =
                command.get_arguments().filter_map(|arg| Some(format!("--{}", arg.get_long()?)));
            direct_flags.chain(command.get_subcommands().flat_map(flags)).collect()
        }
        let mut tinykv = crate::cli::Cli::command();
        tinykv.build();
        let all_flags = flags(&tinykv);
        let sample = server::config::sample();
        let is_name = |c: char| c.is_ascii_lowercase() || c == '-' || c == '.';
        for Entry { code, remedy, .. } in CATALOGUE {
            for quoted in remedy.split('`').filter_map(|part| part.strip_prefix("tinykv ")) {
                let mut command = &tinykv;
                for word in quoted.split(' ').take_while(|word| word.chars().all(is_name)) {
                    if word.starts_with("--") {
                        assert!(flags(command).iter().any(|flag| flag == word), "{code}: {quoted}");
                        break;
                    }
                    command =
                        command.find_subcommand(word).unwrap_or_else(|| panic!("{code}: {quoted}"));
                }
            }
            for word in remedy.split(|c| !is_name(c)) {
                if word.starts_with("--") {
                    assert!(all_flags.iter().any(|flag| flag == word), "{code}: {word}");
                } else if let Some((table, name)) =
                    word.split_once('.').filter(|(_, name)| *name != "md")
                {
                    let settings = sample.split(&format!("[{table}]")).nth(1).unwrap_or_default();
                    assert!(settings.contains(&format!("{name} =")), "{code}: {word}");
                }
            }
        }
    }

    #[test]
    fn completions_include_subcommands_and_flags() {
        let mut script = Vec::new();
        clap_complete::generate(
            clap_complete::Shell::Bash,
            &mut super::super::Cli::command(),
            "tinykv",
            &mut script,
        );
        let script = String::from_utf8(script).unwrap();
        assert!(script.contains("completions") && script.contains("--ready-file"));
    }

    #[test]
    fn man_pages_cover_subcommands_and_binaries() {
        let dir = tempfile::tempdir().unwrap();
        man::<super::super::Cli>(&ManArgs { dir: dir.path().join("man1") }).unwrap();
        let page = |name: &str| fs::read_to_string(dir.path().join("man1").join(name)).unwrap();
        assert!(page("tinykv.1").contains("tinykv\\-backup(1)"));
        assert!(page("tinykv-backup-prune.1").contains("\\-\\-keep"));
        assert!(page("tinykv-server.1").contains("\\-\\-scheduler"));
        assert!(page("tinyscheduler-server.1").contains("\\-\\-client\\-urls"));
    }
}
