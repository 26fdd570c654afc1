//! The log's file: a new one begins when it is large, and when somebody has moved it away and says so.
//!
//! Everything here runs on the log's own thread. What fails leaves the file as it is: a log never stops the process that it
//! describes.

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

/// Has the file opened again, by its name: whoever has moved it away wants a new one.
#[derive(Clone, Debug, Default)]
pub struct Reopen(Arc<AtomicBool>);

impl Reopen {
    /// The next record goes to the file that has the name then.
    pub fn request(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A file that records are appended to.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    file: fs::File,
    bytes: u64,
    /// A file of that size is full; 0: none ever is.
    max_bytes: u64,
    /// How many full ones are kept; 0: all.
    max_backups: usize,
    reopen: Reopen,
}

impl LogFile {
    /// Opens the file, and creates it and its folder if they are missing.
    pub(crate) fn open(path: &Path, max_bytes: u64, max_backups: usize) -> io::Result<LogFile> {
        let file = append_to(path)?;
        let bytes = file.metadata()?.len();
        let reopen = Reopen::default();
        Ok(LogFile { path: path.to_owned(), file, bytes, max_bytes, max_backups, reopen })
    }

    pub(crate) fn reopen(&self) -> Reopen {
        self.reopen.clone()
    }

    /// Keeps the file under another name, and begins a new one.
    fn rotate(&mut self) -> io::Result<()> {
        // Others may have moved it meanwhile: then there is nothing to keep.
        match fs::rename(&self.path, self.backup_now()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.begin_again()?,
        }
        let mut backups = self.backups()?;
        backups.sort_unstable();
        let extra =
            if self.max_backups == 0 { 0 } else { backups.len().saturating_sub(self.max_backups) };
        backups.iter().take(extra).try_for_each(fs::remove_file)
    }

    fn begin_again(&mut self) -> io::Result<()> {
        let file = append_to(&self.path)?;
        self.bytes = file.metadata()?.len();
        self.file = file;
        Ok(())
    }

    /// `tinykv.log` becomes `tinykv-2026-12-21T10-02-03.123.log`, as PD and TiKV have it.
    fn backup_now(&self) -> PathBuf {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + RealClock::new().wall());
        let time = time.to_string().replace(':', "-").replace('Z', "");
        let (stem, extension) = self.name();
        self.path.with_file_name(format!("{stem}-{time}{extension}"))
    }

    /// The file's name before and from the last point on.
    fn name(&self) -> (String, String) {
        let text = |part: Option<&std::ffi::OsStr>| {
            part.unwrap_or_default().to_string_lossy().into_owned()
        };
        let extension = match self.path.extension() {
            None => String::new(),
            extension => format!(".{}", text(extension)),
        };
        (text(self.path.file_stem()), extension)
    }

    /// The files that were kept. Names sort as their times do.
    fn backups(&self) -> io::Result<Vec<PathBuf>> {
        let (stem, extension) = self.name();
        let is_time = |text: &str| {
            let shape = text.chars().map(|c| if c.is_ascii_digit() { '0' } else { c });
            shape.eq("0000-00-00T00-00-00.000".chars())
        };
        let is_backup = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let time = name.strip_prefix(&stem).and_then(|rest| rest.strip_prefix('-'));
            time.and_then(|rest| rest.strip_suffix(&extension)).is_some_and(is_time)
        };
        let folder = self.path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let entries = fs::read_dir(folder.unwrap_or(Path::new(".")))?;
        let paths = entries.filter_map(Result::ok).map(|entry| entry.path());
        Ok(paths.filter(is_backup).collect())
    }
}

fn append_to(path: &Path) -> io::Result<fs::File> {
    if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        fs::create_dir_all(folder)?;
    }
    fs::OpenOptions::new().create(true).append(true).open(path)
}

/// Takes whole records: one never lies in two files.
impl Write for LogFile {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        if self.reopen.0.swap(false, Ordering::Relaxed) {
            let _ = self.begin_again();
        }
        let is_full = self.max_bytes > 0
            && self.bytes > 0
            && self.max_bytes < self.bytes + record.len() as u64;
        if is_full && self.rotate().is_err() {
            // It is tried again when as much has come once more.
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
    fn a_full_file_is_kept_under_another_name_and_old_ones_go() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("logs/tinykv.log");
        let mut log = LogFile::open(&path, 10, 2).unwrap();
        let others = folder.path().join("logs/tinykv-scheduler.log");
        fs::write(&others, "x").unwrap();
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
        backups.sort();
        let kept: Vec<String> = backups.iter().map(|path| read(path)).collect();
        assert_eq!(kept, ["1", "12345\n123\n"]);
        assert_eq!(read(&others), "x", "another program's log is not touched");
    }

    #[test]
    fn a_file_that_was_moved_away_is_begun_anew_when_somebody_says_so() {
        let folder = tempfile::tempdir().unwrap();
        let (path, moved) = (folder.path().join("log"), folder.path().join("log.1"));
        let mut log = LogFile::open(&path, 0, 0).unwrap();
        log.write_all(b"a").unwrap();
        fs::rename(&path, &moved).unwrap();
        log.write_all(b"b").unwrap();
        log.reopen().request();
        log.write_all(b"c").unwrap();
        assert_eq!((read(&moved), read(&path)), ("ab".to_owned(), "c".to_owned()));
        // A start appends to what is there.
        LogFile::open(&path, 0, 0).unwrap().write_all(b"d").unwrap();
        assert_eq!(read(&path), "cd");
    }
}
