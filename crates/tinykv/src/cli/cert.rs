//! `tinykv cert`: creates a certificate authority (CA) for a small cluster, and issues node and
//! client certificates.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand, ValueEnum, value_parser};
use runtime::{
    Clock as _,
    real::{Access, RealClock, replace_file},
};
use serde_json::json;
use tls::{
    Files, Grant, Kind, Security, Urgency,
    authority::{self, CertificateSpec, Purpose},
};

use super::{
    CliError, Format, Global,
    data::{Key, parse_key},
    output::{escape, warn},
};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// How far certificates are backdated, to tolerate clock skew between machines.
const BACKDATE: Duration = DAY;

/// The loopback names that every node certificate includes, so that local clients can connect.
const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Arguments for `tinykv cert`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "To set up TLS for a new cluster, create a CA and issue certificates:\n  tinykv cert ca \
         --dir tls\n  tinykv cert issue --dir tls --name node1 --role peer --host 10.0.0.1\n  \
         tinykv cert issue --dir tls --name app --role write\n\n\
         Give each node and each client ca.pem and its own certificate and key:\n  tinykv start \
         --ca ca.pem --cert node1.pem --key node1-key.pem ...\n  tinykv get hello --ca ca.pem \
         --cert app.pem --key app-key.pem\n\n\
         Each certificate holds its role. To revoke certificates or change their roles, also copy \
         roles.toml to each node, and set security.roles-path. Running nodes reload these files \
         when they change. Do not distribute ca-key.pem: anyone who has it can \
         issue certificates that the cluster trusts."
)]
pub(super) struct CertArgs {
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Create a certificate authority (ca.pem and ca-key.pem).
    Ca {
        /// Directory to write the CA files to. The directory is created if it does not exist.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Validity period of the CA certificate, in days.
        #[arg(long, value_name = "N", default_value_t = 3650, value_parser = value_parser!(u32).range(1..))]
        days: u32,
    },
    /// Issue a node or client certificate (NAME.pem and NAME-key.pem).
    ///
    /// The role and the prefix are written into the certificate, and also to roles.toml. The files
    /// of an existing certificate with the same name are replaced.
    Issue {
        /// Directory that contains the CA. The new certificate and key are also written to this
        /// directory.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Name of the node or client. The name becomes the certificate's common name and part of
        /// the file names.
        #[arg(long, value_name = "NAME")]
        name: String,
        /// Role to grant to the certificate. Use peer for nodes.
        #[arg(long, value_enum)]
        role: Role,
        /// Restrict access to keys with this prefix. Valid only with the read and write roles.
        #[arg(long, value_name = "KEY", value_parser = parse_key)]
        prefix: Option<Key>,
        /// Host name, IPv4 address or IPv6 address at which the node is reached, without a port.
        /// May be repeated. Node certificates always include the loopback addresses. With the role
        /// admin, lets the certificate also serve at this host, as TiDB requires.
        #[arg(long = "host", value_name = "HOST", value_delimiter = ',')]
        hosts: Vec<String>,
        /// Validity period of the certificate, in days.
        #[arg(long, value_name = "N", default_value_t = 1095, value_parser = value_parser!(u32).range(1..))]
        days: u32,
    },
}

/// The role granted to a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    /// A client with read-only access.
    Read,
    /// A client with read and write access.
    Write,
    /// A cluster administrator.
    Admin,
    /// A cluster node (store or scheduler member).
    Peer,
}

impl From<Role> for tls::Role {
    fn from(role: Role) -> tls::Role {
        match role {
            Role::Read => tls::Role::Read,
            Role::Write => tls::Role::Write,
            Role::Admin => tls::Role::Admin,
            Role::Peer => tls::Role::Peer,
        }
    }
}

/// Runs `tinykv cert`.
pub(super) fn run(global: &Global, args: CertArgs) -> Result<(), CliError> {
    let now = RealClock::new().wall();
    let validity = |days: u32| now.saturating_sub(BACKDATE)..now + DAY * days;

    let files = match args.command {
        CertCommand::Ca { dir, days } => {
            let certificate = authority::create(&dir, validity(days)).map_err(cert_error)?;
            vec![("ca", certificate)]
        }
        CertCommand::Issue { dir, name, role, prefix, mut hosts, days } => {
            if let Some(prefix) = &prefix {
                check_prefix(prefix, role)?;
            }

            // Clients check no role, so they trust any server certificate for its hosts. Only
            // a role that already has all data may serve, and only at the hosts that were named.
            let purpose = match role {
                Role::Peer => Purpose::Node,
                Role::Admin if !hosts.is_empty() => Purpose::Node,
                Role::Read | Role::Write | Role::Admin => Purpose::Client,
            };
            if purpose == Purpose::Client && !hosts.is_empty() {
                warn(global, "this certificate cannot serve at --host: use the role admin or peer");
            }
            if role == Role::Peer {
                hosts.extend(LOOPBACK_HOSTS.map(str::to_owned));
            }
            let keys = prefix.as_ref().map(|Key(prefix)| prefix.clone()).unwrap_or_default();
            let grant = Some(Grant { role: role.into(), prefix: keys });
            let spec = CertificateSpec { name, hosts, purpose, grant, valid: validity(days) };
            let (certificate, key) = authority::issue(&dir, &spec).map_err(cert_error)?;
            let roles = dir.join("roles.toml");
            write_role(&roles, &spec.name, role, prefix.as_ref()).map_err(|error| {
                cert_error(tls::Error::new(format!("{}: {error}", roles.display())))
            })?;

            if !global.quiet {
                let files =
                    Files { ca: dir.join("ca.pem"), cert: certificate.clone(), key: key.clone() };
                io::stderr().lock().write_all(ca_expiry_warnings(files, now).as_bytes())?;
            }
            vec![("cert", certificate), ("key", key), ("roles", roles)]
        }
    };

    io::stdout().lock().write_all(format_files(&files, global.output).as_bytes())?;
    Ok(())
}

/// Checks that `role` can be restricted to the keys under `prefix`.
fn check_prefix(Key(prefix): &Key, role: Role) -> Result<(), CliError> {
    // Reject an empty prefix. It usually comes from an unset shell variable, and would silently
    // grant access to all keys.
    if prefix.is_empty() {
        return Err(CliError::usage(
            "--prefix must not be empty; omit it to grant access to all keys",
        ));
    }
    if !matches!(role, Role::Read | Role::Write) {
        return Err(CliError::usage(
            "--prefix requires the read or write role; the admin and peer roles always cover all \
             keys",
        ));
    }
    Ok(())
}

/// Returns a warning for each CA that is near or past its expiry.
fn ca_expiry_warnings(files: Files, now: Duration) -> String {
    let mut text = String::new();
    let report = Security::open(files).ok().and_then(|security| security.report());
    for ca in report.unwrap_or_default().certificates {
        if ca.kind == Kind::Ca && ca.urgency(now) != Urgency::None {
            text += &format!("warning: {}: {}\n", ca.describe(now), ca.remedy());
        }
    }
    text
}

/// Formats the paths of the created files. Plain and JSON output label each path as `ca`, `cert`,
/// `key` or `roles`.
fn format_files(files: &[(&str, PathBuf)], format: Format) -> String {
    let line = |(label, path): &(&str, PathBuf)| format!("{label}\t{}\n", path.display());
    match format {
        Format::Table => files.iter().map(|(_, path)| format!("{}\n", path.display())).collect(),
        Format::Plain => files.iter().map(line).collect(),
        Format::Json => {
            let pairs = files.iter().map(|(label, path)| (*label, path.display().to_string()));
            format!("{}\n", pairs.collect::<serde_json::Value>())
        }
    }
}

/// Sets the role of `name` in the roles file, replacing any previous role. Other lines are
/// preserved.
fn write_role(file: &Path, name: &str, role: Role, prefix: Option<&Key>) -> io::Result<()> {
    let old = match super::key::read_text(file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            "# Maps each certificate name to its role: read, write, admin, or peer (for nodes).\n"
                .to_owned()
        }
        Err(error) => return Err(error),
    };
    replace_file(file, with_role(&old, name, role, prefix).as_bytes(), Access::Mode(0o666))
}

fn with_role(text: &str, name: &str, role: Role, prefix: Option<&Key>) -> String {
    let is_other = |line: &&str| {
        line.split_once('=').is_none_or(|(key, _)| key.trim().trim_matches('"') != name)
    };
    let others: String = text.lines().filter(is_other).map(|line| format!("{line}\n")).collect();
    let role = role.to_possible_value().expect("every role should have a name");
    let prefix = prefix.map(|Key(key)| format!(" {}", escape(key))).unwrap_or_default();
    // Quote the value as a JSON string, which is also a valid TOML string.
    format!("{others}\"{name}\" = {}\n", json!(format!("{}{prefix}", role.get_name())))
}

fn cert_error(error: tls::Error) -> CliError {
    CliError::new(error.code(), error.to_string())
        .with_cause("The CA or the certificate could not be created.")
        .with_remedy("see `tinykv cert --help` for examples")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn created_files_are_labelled_by_option() {
        let files = [("cert", PathBuf::from("tls/a.pem")), ("key", PathBuf::from("tls/a-key.pem"))];
        assert_eq!(format_files(&files, Format::Table), "tls/a.pem\ntls/a-key.pem\n");
        assert_eq!(format_files(&files, Format::Plain), "cert\ttls/a.pem\nkey\ttls/a-key.pem\n");
        let json = "{\"cert\":\"tls/a.pem\",\"key\":\"tls/a-key.pem\"}\n";
        assert_eq!(format_files(&files, Format::Json), json);
    }

    #[test]
    fn with_role_replaces_role_and_keeps_other_lines() {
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
