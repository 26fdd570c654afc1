//! `tinykv copy`: copies a live TiKV or tinykv cluster into this cluster.

use std::{
    io::{self, Write as _},
    path::PathBuf,
    pin::pin,
    time::Duration,
};

use backup::{
    Progress,
    copy::{self, Action, Summary},
};
use clap::Args;
use client::{CertificateFiles, Client, Security};
use serde_json::json;
use types::{ApiMode, Code, KeyMode, key::display, parse::ByteSize};

use super::{
    CliError, Exit, Format, Global,
    confirm::confirm,
    connection::{block_on, connect},
    data::{Key, parse_key},
    key_mode::{PinNotice, note},
    output,
};

/// The interval between progress lines. Unlike a bar, lines also reach the log of an unattended run.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments for `tinykv copy`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  \
    tinykv copy --from pd:2379 --api v1 --txn                copy into an empty cluster\n  \
    tinykv copy --from pd:2379 --api v1 --txn --overwrite    catch up with the source\n  \
    tinykv copy --from pd:2379 --api v1 --txn --verify       compare the clusters\n\n\
    The global options select the target. The copy writes only differences and reads them back, \
    so a rerun resumes it. To migrate, copy while the source is live, stop its writers, and copy \
    again with --overwrite.")]
pub(super) struct CopyArgs {
    /// Copy only raw keys. TiKV in API mode v1 requires --raw or --txn.
    #[arg(long, conflicts_with = "txn")]
    raw: bool,
    /// Copy only transactional keys.
    #[arg(long)]
    txn: bool,
    /// Copy only this keyspace. If the source has no keyspaces, copy into this keyspace [default:
    /// all keyspaces, or DEFAULT with --prefix].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Copy only keys with this prefix.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    prefix: Option<Key>,
    /// Make the selected keys match the source exactly: replace changed values, and delete keys
    /// that the source lacks.
    #[arg(long)]
    overwrite: bool,
    /// Skip the confirmation prompt for --overwrite.
    #[arg(long, requires = "overwrite")]
    yes: bool,
    /// Compare the clusters without writing. Exit with code 8 if they differ.
    #[arg(long, conflicts_with = "overwrite")]
    verify: bool,
    /// Limit reads from the source to this many bytes per second, e.g. 50MiB. 0 means unlimited.
    #[arg(long, value_name = "SIZE")]
    rate: Option<ByteSize>,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Source")]
struct SourceArgs {
    /// PD or scheduler addresses of the source, separated by commas.
    #[arg(long, value_name = "HOST:PORT", required = true)]
    from: Vec<String>,
    /// API mode of the source: v1, v1ttl or v2. Required for TiKV.
    #[arg(long, value_name = "MODE")]
    api: Option<ApiMode>,
    /// Path to the CA certificates of the source. Enables TLS for the source.
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Path to the TLS certificate that identifies this client to the source.
    #[arg(long, value_name = "FILE", requires_all = ["from_ca", "from_key"])]
    from_cert: Option<PathBuf>,
    /// Path to the private key of --from-cert.
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
}

/// Runs `tinykv copy`.
pub(super) fn run(global: &Global, args: &CopyArgs) -> Result<(), CliError> {
    if args.overwrite {
        let question = format!(
            "Replace or delete every selected key in {} that differs from {}?",
            global.endpoints().join(","),
            args.source.from.join(",")
        );
        confirm(args.yes, &question)?;
    }

    let options = args.options();
    let summary = block_on(async {
        let source = args.source.connect(global).await.map_err(|error| error.at("source"))?;
        let target = connect(global).await.map_err(|error| error.at("target"))?;
        let mut notice = PinNotice::new(&target).await?;
        let progress = Progress::default();
        let work = Box::pin(copy::copy(&source, &target, &options, &progress));
        let summary = with_progress_lines(global, &progress, work).await;
        notice.check(global, &target).await;
        Ok(summary?)
    })?;

    if summary.keys == 0 {
        output::warn(global, "the source has no such keys; check --raw, --txn and --prefix");
    }
    for warning in &summary.warnings {
        output::warn(global, warning);
    }
    if let Some(error) = &summary.cleanup_error {
        output::warn(
            global,
            &format!("a GC barrier stays in the source until it expires: {error}"),
        );
    }
    writeln!(io::stdout().lock(), "{}", show(&summary, options.action, global.output))?;

    if args.verify && (summary.differences > 0 || !summary.new_keyspaces.is_empty()) {
        return Err(CliError::silent(Exit::Unhealthy));
    }
    Ok(())
}

impl CopyArgs {
    fn options(&self) -> copy::Options {
        let mut options = copy::Options::default();
        options.api_mode = self.source.api;
        options.key_mode = self.raw.then_some(KeyMode::Raw).or(self.txn.then_some(KeyMode::Txn));
        options.keyspace = self.keyspace.clone();
        options.prefix = self.prefix.clone().map(|key| key.0).unwrap_or_default();
        options.bytes_per_second = self.rate.map(ByteSize::bytes).filter(|&rate| rate > 0);
        options.action = match (self.overwrite, self.verify) {
            (true, _) => Action::Overwrite,
            (false, true) => Action::Verify,
            (false, false) => Action::Add,
        };
        options
    }
}

impl SourceArgs {
    /// Connects to the source. The global endpoints and TLS settings never apply to it.
    async fn connect(&self, global: &Global) -> Result<Client, CliError> {
        let mut options = client::Options::default();
        options.call.timeout = global.timeout;
        options.call.attempt = options.call.attempt.max(global.timeout / 2);

        Client::with_security(&self.from, options, self.security()?).await.map_err(|error| {
            CliError::from(error)
                .with_remedy("check --from, and for TLS --from-ca, --from-cert and --from-key")
        })
    }

    fn security(&self) -> Result<Security, CliError> {
        let Some(ca) = self.from_ca.clone() else { return Ok(Security::default()) };
        let cert = self.from_cert.clone().unwrap_or_default();
        let key = self.from_key.clone().unwrap_or_default();
        Security::open(CertificateFiles { ca, cert, key })
            .map_err(|error| CliError::new(Code::InvalidCertificate, error.to_string()))
    }
}

impl From<copy::Error> for CliError {
    fn from(error: copy::Error) -> CliError {
        let report = CliError::new(error.code, error.message);
        match error.help {
            Some((cause, remedy)) => report.with_cause(cause).with_remedy(remedy),
            None => report,
        }
    }
}

async fn with_progress_lines<T>(
    global: &Global,
    progress: &Progress,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    loop {
        if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            return result;
        }
        let (done, total, bytes) = progress.get();
        let line = match progress.tso_wait_ms().div_ceil(1000) {
            0 => format!("{done} of {total} ranges done, {} read", output::bytes(bytes)),
            seconds => format!(
                "waiting {seconds}s for the target's timestamps to pass the source's, which are \
                 ahead and can occur in copied values"
            ),
        };
        note(global, &line);
    }
}

fn show(summary: &Summary, action: Action, format: Format) -> String {
    let Summary { keys, written, removed, differences, new_keyspaces, .. } = summary;
    let different_key = summary.different_key.as_deref().map(display);
    if format == Format::Json {
        let json = json!({
            "keys": keys,
            "written": written,
            "removed": removed,
            "differences": differences,
            "different_key": different_key,
            "new_keyspaces": new_keyspaces,
        });
        return json.to_string();
    }

    let keys = output::count(usize::try_from(*keys).unwrap_or(usize::MAX), "key");
    let text = match (action, different_key) {
        (Action::Verify, None) => format!("compared {keys}: no differences"),
        (Action::Verify, Some(key)) => {
            format!("compared {keys}: {differences} different, such as {key}")
        }
        _ => format!("copied and verified {keys}: {written} written, {removed} removed"),
    };
    if new_keyspaces.is_empty() {
        return text;
    }
    let state = if action == Action::Verify { "missing" } else { "created" };
    format!("{text}\n{state} keyspaces: {}", new_keyspaces.join(", "))
}
