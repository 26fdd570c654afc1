//! `tinykv debug bundle`: one archive with the status, settings, metrics and events of a cluster.
//!
//! A bundle is needed most when the cluster is broken, so a failed request is only listed in the
//! manifest. The command fails only if no node responds.

mod collect;

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use flate2::{Compression, write::GzEncoder};
use runtime::{Clock as _, real::RealClock};
use serde_json::json;
use types::Code;

use super::{CliError, Format, Global, connection::block_on, output};
use collect::Bundle;

/// Arguments for `tinykv debug`.
#[derive(Debug, Args)]
pub(super) struct DebugArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write the cluster's status, settings, metrics and events to a .tar.gz archive.
    ///
    /// The archive contains no keys, values or secrets. It does contain addresses, file paths and
    /// names. The command skips the nodes that do not respond, and needs no quorum.
    Bundle(BundleArgs),
}

#[derive(Debug, Args)]
struct BundleArgs {
    /// The archive to create, or - for standard output [default: tinykv-debug-TIME.tar.gz].
    file: Option<PathBuf>,
    /// Also collect from this status port of a store, for example if no scheduler is running. May
    /// be repeated.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    status_addr: Vec<String>,
}

/// Runs `tinykv debug`.
pub(super) fn run(global: &Global, args: DebugArgs) -> Result<(), CliError> {
    let Command::Bundle(args) = args.command;
    let now_s = RealClock::new().wall().as_secs();
    let path = args.file.unwrap_or_else(|| format!("tinykv-debug-{now_s}.tar.gz").into());
    let is_stdout = path == Path::new("-");
    if !is_stdout && path.exists() {
        let message = format!("cannot create {}: the file exists", path.display());
        return Err(CliError::usage(message).with_remedy("choose another name, or delete the file"));
    }

    let mut bundle = block_on(collect::collect(global, &args.status_addr))?;
    let manifest = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "created_s": now_s,
        "missing": bundle.missing,
    });
    bundle.add_json("manifest.json", manifest);
    for (name, reason) in bundle.missing.iter().filter(|_| !global.quiet) {
        output::warn(global, &format!("cannot collect {name}: {reason}"));
    }

    let archive = pack(&bundle, now_s)?;
    if is_stdout {
        io::stdout().write_all(&archive)?;
        return Ok(io::stdout().flush()?);
    }
    File::create_new(&path).and_then(|mut file| file.write_all(&archive)).map_err(|error| {
        CliError::new(Code::DiskIo, format!("cannot write {}: {error}", path.display()))
            .with_cause("The directory is missing, read-only or full.")
            .with_remedy("name a file in a writable directory, or - for standard output")
    })?;

    Ok(writeln!(io::stdout(), "{}", summary(&bundle, &path, global.output))?)
}

/// Returns a .tar.gz archive that has all files in one directory.
fn pack(bundle: &Bundle, now_s: u64) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in &bundle.files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(now_s);
        header.set_uid(0);
        header.set_gid(0);
        archive.append_data(
            &mut header,
            format!("tinykv-debug-{now_s}/{name}"),
            text.as_bytes(),
        )?;
    }
    archive.into_inner()?.finish()
}

fn summary(bundle: &Bundle, path: &Path, format: Format) -> String {
    let path = path.display().to_string();
    let files = bundle.files.len();
    match format {
        Format::Table => format!("{} written to {path}", output::count(files, "file")),
        Format::Plain => path,
        Format::Json => {
            json!({ "path": path, "files": files, "missing": bundle.missing }).to_string()
        }
    }
}
