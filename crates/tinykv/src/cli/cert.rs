//! `tinykv cert`: an authority for a small cluster, and certificates for its nodes and clients.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand, ValueEnum, value_parser};
use runtime::{Clock as _, real::RealClock};
use serde_json::json;
use tls::{
    Files, Kind, Security, Urgency,
    authority::{self, Purpose, Wanted},
};

use super::{
    CliError, Format, Global,
    data::{Key, parse_key},
    output::escape,
};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Clocks of other machines may be behind by so much.
const BEFORE: Duration = DAY;

/// By these names a node is dialled from its own machine.
const OWN_MACHINE: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Arguments of `tinykv cert`.
#[derive(Debug, Args)]
#[command(after_long_help = "An encrypted cluster, from nothing:\n  \
    tinykv cert ca --dir tls\n  \
    tinykv cert issue --dir tls --name node1 --role peer --host 10.0.0.1\n  \
    tinykv cert issue --dir tls --name app --role write\n\n\
    Each node gets ca.pem and its own two files, and so does each client:\n  \
    tinykv start --ca ca.pem --cert node1.pem --key node1-key.pem ...\n  \
    tinykv get hello --ca ca.pem --cert app.pem --key app-key.pem\n\n\
    Every certificate may do everything, unless nodes know the roles: give them roles.toml, too, and \
    --config security.roles-path=roles.toml. Files that change are taken over by running nodes. ca-key.pem stays where it \
    is: whoever has it can make certificates that the cluster takes.")]
pub(super) struct CertArgs {
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Make an authority: ca.pem and ca-key.pem.
    Ca {
        /// Its folder; created if it is missing.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// How long it is good.
        #[arg(long, value_name = "N", default_value_t = 3650, value_parser = value_parser!(u32).range(1..))]
        days: u32,
    },
    /// Issue a certificate: NAME.pem and NAME-key.pem; and write its role into roles.toml. One of the same name is replaced.
    Issue {
        /// The folder of the authority.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Whose it is.
        #[arg(long, value_name = "NAME")]
        name: String,
        /// What it may do, and what it is for: a node is a peer.
        #[arg(long, value_enum)]
        role: Role,
        /// Only keys that begin with this, for the roles read and write.
        #[arg(long, value_name = "KEY", value_parser = parse_key)]
        prefix: Option<Key>,
        /// A host name, IPv4 address or IPv6 address at which others dial the node, without a port. May be repeated. Loopback
        /// addresses are always included.
        #[arg(long = "host", value_name = "HOST", value_delimiter = ',')]
        hosts: Vec<String>,
        /// How long it is good.
        #[arg(long, value_name = "N", default_value_t = 1095, value_parser = value_parser!(u32).range(1..))]
        days: u32,
    },
}

/// Who gets a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    /// A client that reads.
    Read,
    /// A client that reads and writes.
    Write,
    /// Somebody who looks after the cluster.
    Admin,
    /// A node.
    Peer,
}

/// Runs `tinykv cert`.
pub(super) fn run(global: &Global, args: CertArgs) -> Result<(), CliError> {
    let now = RealClock::new().wall();
    let valid = |days: u32| now.saturating_sub(BEFORE)..now + DAY * days;
    let files = match args.command {
        CertCommand::Ca { dir, days } => {
            let certificate = authority::create(&dir, valid(days)).map_err(failed)?;
            vec![("ca", certificate)]
        }
        CertCommand::Issue { dir, name, role, prefix, mut hosts, days } => {
            match &prefix {
                // A script whose variable is empty must not give away all keys.
                Some(Key(key)) if key.is_empty() => {
                    return Err(CliError::usage("--prefix is empty: leave it out for all keys"));
                }
                Some(_) if !matches!(role, Role::Read | Role::Write) => {
                    let message =
                        "--prefix is for the roles read and write: the others are for all keys";
                    return Err(CliError::usage(message));
                }
                _ => {}
            }
            let purpose = match role {
                Role::Peer => Purpose::Node,
                Role::Read | Role::Write | Role::Admin => Purpose::Client,
            };
            if purpose == Purpose::Node {
                hosts.extend(OWN_MACHINE.map(str::to_owned));
            }
            let wanted = Wanted { name, hosts, purpose, valid: valid(days) };
            let (certificate, key) = authority::issue(&dir, &wanted).map_err(failed)?;
            let roles = dir.join("roles.toml");
            write_role(&roles, &wanted.name, role, prefix.as_ref()).map_err(|error| {
                failed(tls::Error::new(format!("{}: {error}", roles.display())))
            })?;
            if !global.quiet {
                let files =
                    Files { ca: dir.join("ca.pem"), cert: certificate.clone(), key: key.clone() };
                io::stderr().lock().write_all(advice(files, &roles, now).as_bytes())?;
            }
            vec![("cert", certificate), ("key", key), ("roles", roles)]
        }
    };
    io::stdout().lock().write_all(made(&files, global.output).as_bytes())?;
    Ok(())
}

/// What the operator needs to know about a certificate that was just issued.
fn advice(files: Files, roles: &Path, now: Duration) -> String {
    let mut text = format!(
        "note: roles are not enforced unless every node sets security.roles-path to a copy of {}; without it, every \
         certificate has full access\n",
        roles.display()
    );
    let report = Security::open(files).ok().and_then(|security| security.report());
    for ca in report.unwrap_or_default().certificates {
        if ca.kind == Kind::Ca && ca.urgency(now) != Urgency::None {
            text += &format!("warning: {}: {}\n", ca.describe(now), ca.remedy());
        }
    }
    text
}

/// What was made, as the options and settings that name it.
fn made(files: &[(&str, PathBuf)], format: Format) -> String {
    let line = |(what, path): &(&str, PathBuf)| format!("{what}\t{}\n", path.display());
    match format {
        Format::Table => files.iter().map(|(_, path)| format!("{}\n", path.display())).collect(),
        Format::Plain => files.iter().map(line).collect(),
        Format::Json => {
            let pairs = files.iter().map(|(what, path)| (*what, path.display().to_string()));
            format!("{}\n", pairs.collect::<serde_json::Value>())
        }
    }
}

/// Gives a name a role, in place of the one that it had. Other lines stay as they are.
fn write_role(file: &Path, name: &str, role: Role, prefix: Option<&Key>) -> io::Result<()> {
    let old = match std::fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            "# name in a certificate = what it may do: read, write, admin, or peer, which nodes are\n".to_owned()
        }
        Err(error) => return Err(error),
    };
    let temporary = file.with_extension("toml.tmp");
    std::fs::write(&temporary, with_role(&old, name, role, prefix))?;
    std::fs::rename(temporary, file)
}

fn with_role(text: &str, name: &str, role: Role, prefix: Option<&Key>) -> String {
    let is_other = |line: &&str| {
        line.split_once('=').is_none_or(|(key, _)| key.trim().trim_matches('"') != name)
    };
    let others: String = text.lines().filter(is_other).map(|line| format!("{line}\n")).collect();
    let role = role.to_possible_value().expect("every role has a name");
    let prefix = prefix.map(|Key(key)| format!(" {}", escape(key))).unwrap_or_default();
    // A string of JSON is one of TOML, too.
    format!("{others}\"{name}\" = {}\n", json!(format!("{}{prefix}", role.get_name())))
}

fn failed(error: tls::Error) -> CliError {
    CliError::new(error.code(), error.to_string())
        .with_cause("The authority or the certificate could not be made.")
        .with_remedy("`tinykv cert --help` has examples")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_shown_under_the_options_that_name_them() {
        let files = [("cert", PathBuf::from("tls/a.pem")), ("key", PathBuf::from("tls/a-key.pem"))];
        assert_eq!(made(&files, Format::Table), "tls/a.pem\ntls/a-key.pem\n");
        assert_eq!(made(&files, Format::Plain), "cert\ttls/a.pem\nkey\ttls/a-key.pem\n");
        let json = "{\"cert\":\"tls/a.pem\",\"key\":\"tls/a-key.pem\"}\n";
        assert_eq!(made(&files, Format::Json), json);
    }

    #[test]
    fn a_name_has_one_role_and_other_lines_stay() {
        let text =
            with_role("# who\n\"app\" = \"read\"\nops = \"admin\"\n", "app", Role::Write, None);
        assert_eq!(text, "# who\nops = \"admin\"\n\"app\" = \"write\"\n");
        assert_eq!(with_role(&text, "app", Role::Write, None), text);
        assert_eq!(with_role("", "a.b", Role::Peer, None), "\"a.b\" = \"peer\"\n");
        let prefix = Key(b"a\"\x00/".to_vec().into());
        let line = with_role("", "a", Role::Read, Some(&prefix));
        assert_eq!(line, "\"a\" = \"read a\\\"\\\\x00/\"\n");
    }
}
