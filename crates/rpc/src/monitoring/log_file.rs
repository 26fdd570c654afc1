//! A log file with size-based rotation. The file can also be reopened on request, after an external
//! tool such as logrotate has renamed it.
//!
//! All I/O runs on the logging thread. If rotating or reopening fails, logging continues in the
//! current file, because a logging failure must never stop the process.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::UNIX_EPOCH,
};

use runtime::{Clock, real::RealClock};

/// A handle for requesting that the log file be reopened by path, after external rotation.
#[derive(Clone, Debug, Default)]
pub struct Reopen(Arc<AtomicBool>);

impl Reopen {
    /// Requests that the file be reopened before the next record is written.
    pub fn request(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// An append-only log file.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    file: fs::File,
    bytes: u64,
    /// The size at which the file is rotated. 0 disables rotation.
    max_bytes: u64,
    /// The number of rotated files to keep. 0 keeps all of them.
    max_backups: usize,
    reopen: Reopen,
}

impl LogFile {
    /// Opens the file for appending. Creates the file and its directory if they do not exist.
    pub(crate) fn open(path: &Path, max_bytes: u64, max_backups: usize) -> io::Result<LogFile> {
        let file = append_to(path)?;
        let bytes = file.metadata()?.len();
        let reopen = Reopen::default();
        Ok(LogFile { path: path.to_owned(), file, bytes, max_bytes, max_backups, reopen })
    }

    pub(crate) fn reopen(&self) -> Reopen {
        self.reopen.clone()
    }

    /// Renames the file to a timestamped backup, starts a new file and deletes excess backups.
    fn rotate(&mut self) -> io::Result<()> {
        // Ignore `NotFound`, because an external tool may already have moved the file.
        match fs::rename(&self.path, self.backup_path()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.reopen_file()?,
        }
        let mut backups = self.backups()?;
        backups.sort_unstable();
        let extra =
            if self.max_backups == 0 { 0 } else { backups.len().saturating_sub(self.max_backups) };
        for backup in backups.iter().take(extra) {
            fs::remove_file(backup)?;
        }
        Ok(())
    }

    /// Reports a failure on standard error, because the log writer cannot log its own errors.
    fn report(&self, action: &str, error: &io::Error) {
        let _ = writeln!(io::stderr(), "cannot {action} {}: {error}", self.path.display());
    }

    fn reopen_file(&mut self) -> io::Result<()> {
        let file = append_to(&self.path)?;
        self.bytes = file.metadata()?.len();
        self.file = file;
        Ok(())
    }

    /// Returns the backup path for the current time. As in PD and TiKV, `tinykv.log` becomes
    /// `tinykv-2026-12-21T10-02-03.123.log`.
    fn backup_path(&self) -> PathBuf {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + RealClock::new().wall());
        let time = time.to_string().replace(':', "-").replace('Z', "");
        let (stem, extension) = self.stem_and_extension();
        self.path.with_file_name(format!("{stem}-{time}{extension}"))
    }

    /// Splits the file name into its stem and its extension. The extension includes the leading
    /// dot.
    fn stem_and_extension(&self) -> (String, String) {
        let text = |part: Option<&std::ffi::OsStr>| {
            part.unwrap_or_default().to_string_lossy().into_owned()
        };
        let extension = match self.path.extension() {
            None => String::new(),
            extension => format!(".{}", text(extension)),
        };
        (text(self.path.file_stem()), extension)
    }

    /// Lists the rotated files. Their names sort in chronological order.
    fn backups(&self) -> io::Result<Vec<PathBuf>> {
        let (stem, extension) = self.stem_and_extension();
        let is_time = |text: &str| {
            let shape = text.chars().map(|c| if c.is_ascii_digit() { '0' } else { c });
            shape.eq("0000-00-00T00-00-00.000".chars())
        };
        let is_backup = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let time = name.strip_prefix(&stem).and_then(|rest| rest.strip_prefix('-'));
            time.and_then(|rest| rest.strip_suffix(&extension)).is_some_and(is_time)
        };

        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let entries = fs::read_dir(dir.unwrap_or(Path::new(".")))?;
        let paths = entries.filter_map(Result::ok).map(|entry| entry.path());
        Ok(paths.filter(is_backup).collect())
    }
}

fn append_to(path: &Path) -> io::Result<fs::File> {
    if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        fs::create_dir_all(dir)?;
    }
    fs::OpenOptions::new().create(true).append(true).open(path)
}

/// Each `write` call must pass a complete record. A record is never split across files.
impl Write for LogFile {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        if self.reopen.0.swap(false, Ordering::Relaxed)
            && let Err(error) = self.reopen_file()
        {
            self.report("reopen", &error);
        }

        let is_full = self.max_bytes > 0
            && self.bytes > 0
            && self.bytes + record.len() as u64 > self.max_bytes;
        if is_full && let Err(error) = self.rotate() {
            self.report("rotate", &error);
            // Retry the rotation after another `max_bytes` have been written.
            self.bytes = 0;
        }

        self.file.write_all(record)?;
        self.bytes += record.len() as u64;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: &Path) -> String {
        fs::read_to_string(path).unwrap()
    }

    #[test]
    fn rotates_full_file_and_deletes_old_backups() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/tinykv.log");
        let mut log = LogFile::open(&path, 10, 2).unwrap();
        let unrelated = dir.path().join("logs/tinykv-scheduler.log");
        fs::write(&unrelated, "x").unwrap();
        for (nth, time) in ["2020-01-01T00-00-00.000", "2020-01-02T00-00-00.000"].iter().enumerate()
        {
            let old = path.with_file_name(format!("tinykv-{time}.log"));
            fs::write(old, nth.to_string()).unwrap();
        }

        log.write_all(b"12345\n").unwrap();
        log.write_all(b"123\n").unwrap();
        assert_eq!(read(&path), "12345\n123\n");

        log.write_all(b"next\n").unwrap();
        assert_eq!(read(&path), "next\n");

        let mut backups = log.backups().unwrap();
        backups.sort_unstable();
        let contents: Vec<String> = backups.iter().map(|path| read(path)).collect();
        assert_eq!(contents, ["1", "12345\n123\n"]);
        assert_eq!(read(&unrelated), "x", "unrelated log files must not be deleted");
    }

    #[test]
    fn reopens_renamed_file_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let moved = dir.path().join("log.1");
        let mut log = LogFile::open(&path, 0, 0).unwrap();
        log.write_all(b"a").unwrap();
        fs::rename(&path, &moved).unwrap();
        log.write_all(b"b").unwrap();
        log.reopen().request();
        log.write_all(b"c").unwrap();
        assert_eq!((read(&moved), read(&path)), ("ab".to_owned(), "c".to_owned()));
        // A restart appends to the existing file.
        LogFile::open(&path, 0, 0).unwrap().write_all(b"d").unwrap();
        assert_eq!(read(&path), "cd");
    }
}
