//! `tinykv key`: creates and rotates the key files that encrypt data directories and backups.

mod check;

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use encryption::MasterKeys;
use runtime::{
    Fs as _,
    real::{Access, RealFs, replace_file},
};
use serde_json::json;
use types::Code;

use super::{CliError, Format, Global};

/// Arguments for `tinykv key`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  \
    tinykv key new /etc/tinykv/data.key\n  \
    tinykv start --config security.encryption.key-file=/etc/tinykv/data.key\n  \
    tinykv backup /mnt/backups --key-file /etc/tinykv/backup.key\n\n\
    A key file has one 256-bit key per line, in hexadecimal, newest first. Keep a copy in a safe \
    place: without it, the data is lost.")]
pub(super) struct KeyArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a key file with one new key. An existing file is never replaced.
    New {
        /// Path of the new file. Only its owner can read it.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Add a new key at the start of a key file, and keep the older keys.
    ///
    /// A node switches to the new key when it restarts, and a repository with its next backup.
    Rotate {
        /// Path of the key file.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Print the fingerprint of each key in a key file, newest first.
    List {
        /// Path of the key file.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Check whether the older keys in a key file can be discarded.
    ///
    /// Lists the nodes and repositories that need each key. Exits with code 0 if none needs an older
    /// key, and with 8 if one does or if a node's key is unknown. Other clusters, other repositories
    /// and copies of data directories are not checked.
    Check {
        /// Path of the key file.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Also check the repository in this directory or s3://BUCKET/PREFIX. May be repeated.
        #[arg(long, value_name = "DIR")]
        backup: Vec<PathBuf>,
    },
}

/// Runs `tinykv key`.
pub(super) fn run(global: &Global, args: KeyArgs) -> Result<(), CliError> {
    let (Action::New { file }
    | Action::Rotate { file }
    | Action::List { file }
    | Action::Check { file, .. }) = &args.action;
    let new_key = MasterKeys::default().with_new_key();
    let keys = match &args.action {
        Action::New { .. } => {
            create(file, new_key.to_file().as_bytes()).map_err(|error| write_error(file, error))?;
            new_key
        }
        Action::Rotate { .. } if file.exists() && !file.is_file() => {
            return Err(CliError::usage(format!("{} is not a regular file", file.display()))
                .with_remedy("save the keys to a file, and rotate that file"));
        }
        Action::Rotate { .. } => {
            let older = read(file)?;
            prepend(file, &new_key).map_err(|error| write_error(file, error))?;
            new_key.followed_by(older)
        }
        Action::List { .. } => read(file)?,
        Action::Check { backup, .. } => return check::run(global, file, backup),
    };

    let fingerprints = keys.fingerprints();
    let mut stdout = io::stdout().lock();
    match global.output {
        Format::Json => writeln!(stdout, "{}", json!({ "fingerprints": fingerprints }))?,
        Format::Table | Format::Plain => writeln!(stdout, "{}", fingerprints.join("\n"))?,
    }
    if !matches!(args.action, Action::List { .. }) {
        let file = file.display();
        writeln!(io::stderr(), "note: keep a copy of {file}; without it, encrypted data is lost")?;
    }
    Ok(())
}

/// Reads the key file at `path`.
pub(super) fn read(path: &Path) -> Result<MasterKeys, CliError> {
    MasterKeys::read(path).map_err(|error| {
        CliError::new(Code::InvalidSetting, format!("{} {error}", path.display()))
            .with_cause("A key file has one key per line, as 64 hexadecimal digits.")
            .with_remedy("check the path and its permissions; `tinykv key new FILE` creates a key")
    })
}

/// Durably creates a file that only its owner can read. Fails if the file exists.
fn create(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    if let Err(error) = file.write_all(contents).and_then(|()| file.sync_all()) {
        fs::remove_file(path)?;
        return Err(error);
    }
    sync_parent(path)
}

/// Atomically adds `key` to a key file. The file keeps its comments, owner and permissions.
fn prepend(path: &Path, key: &MasterKeys) -> io::Result<()> {
    let path = path.canonicalize()?;
    let metadata = path.metadata()?;
    let contents = [key.to_file().as_str(), &read_text(&path)?].concat();
    replace_file(&path, contents.as_bytes(), Access::Like(&metadata))
}

/// Reads a text file that a user may have edited.
pub(super) fn read_text(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    if is_malformed {
        let reason = "the file is not valid UTF-8 or UTF-16 text; save it as UTF-8";
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(text.into_owned())
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    RealFs::new().sync_dir(path.parent().unwrap_or(&path))
}

fn write_error(path: &Path, error: io::Error) -> CliError {
    let message = format!("cannot write {}: {error}", path.display());
    if error.kind() == io::ErrorKind::AlreadyExists {
        return CliError::usage(message)
            .with_cause("Replacing a key file would make the data that it encrypts unreadable.")
            .with_remedy("choose another path, or add a key with `tinykv key rotate FILE`");
    }
    CliError::new(Code::DiskIo, message).with_remedy("check the directory and its permissions")
}
