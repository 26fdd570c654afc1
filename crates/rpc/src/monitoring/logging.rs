//! Sets up logging in one of three formats: human-readable text, JSON for log collectors, or TiKV's
//! unified log format for tools that parse it.
//!
//! Records are sent through a bounded queue to a dedicated thread. If the disk or terminal cannot
//! keep up, records are deliberately dropped. Logging must never block the process, even when the
//! disk is full.
//!
//! Library code only emits records. Only binaries call [`install`], so an application that embeds a
//! cluster keeps its own subscriber.

use std::{
    fmt::{self, Write as _},
    io::{self, IsTerminal, Write},
    path::PathBuf,
    sync::OnceLock,
    time::{Duration, UNIX_EPOCH},
};

use config::{LogFormat, LogLevel, LogSettings};
use runtime::{Clock, real::RealClock};
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
};
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::{
    Layer, Registry,
    filter::Targets,
    fmt::{FmtContext, FormatEvent, FormatFields, format::Writer},
    layer::SubscriberExt,
    registry::LookupSpan,
    reload,
};
use types::limits::LOG_RECORDS_WAITING_MAX;

use super::log_file::LogFile;

pub use super::log_file::Reopen;

/// The crates that log at the configured level. All other crates log only at `warn` and above,
/// because their verbose logs are not useful to operators.
const WORKSPACE_CRATES: [&str; 22] = [
    "bench",
    "chaos",
    "client",
    "config",
    "dashboard",
    "data_api",
    "disk",
    "engine",
    "migrate",
    "raft",
    "rpc",
    "runtime",
    "scheduler",
    "scheduler_group",
    "scheduler_server",
    "server",
    "storage",
    "store_server",
    "tinykv",
    "tls",
    "transport",
    "types",
];

/// The filter of the global subscriber, if [`install`] has installed that subscriber.
static FILTER: OnceLock<FilterHandle> = OnceLock::new();

type FilterHandle = reload::Handle<Targets, Registry>;

/// An error that occurred while setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The log file could not be opened.
    #[error("cannot open log file {}: {source}", path.display())]
    Open {
        /// The path of the log file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A global subscriber is already set. A process can only install one.
    #[error("cannot set up logging: a global tracing subscriber is already installed")]
    Installed,
}

/// A guard that flushes the queued log records when it is dropped. Keep the guard alive until the
/// process exits.
#[must_use = "queued log records are lost unless the guard is dropped last"]
#[derive(Debug)]
pub struct LogGuard {
    _worker: WorkerGuard,
    reopen: Option<Reopen>,
}

impl LogGuard {
    /// Returns a handle for reopening the log file, or `None` when logging to stderr.
    pub fn reopen(&self) -> Option<Reopen> {
        self.reopen.clone()
    }
}

/// Installs the global subscriber. If `color` is true, output is coloured when logging to stderr
/// and stderr is a terminal.
///
/// # Errors
///
/// Returns `Open` if the log file cannot be opened, and `Installed` if a global subscriber is
/// already set.
pub fn install(settings: &LogSettings, color: bool) -> Result<LogGuard, LogError> {
    let (output, worker, reopen) = if settings.file.as_os_str().is_empty() {
        let (output, worker) = queue(io::stderr());
        (output, worker, None)
    } else {
        let file = open(settings)?;
        let reopen = file.reopen();
        let (output, worker) = queue(file);
        (output, worker, Some(reopen))
    };
    let color = color && reopen.is_none() && io::stderr().is_terminal();
    let (subscriber, filter) = subscriber(settings, color, output);
    tracing::subscriber::set_global_default(subscriber).map_err(|_| LogError::Installed)?;
    FILTER.get_or_init(|| filter);
    Ok(LogGuard { _worker: worker, reopen })
}

/// Changes the log level of the process. Does nothing if the application has its own subscriber.
pub(crate) fn set_level(level: LogLevel) {
    if let Some(filter) = FILTER.get()
        && let Err(error) = filter.reload(targets(level))
    {
        tracing::error!(%error, "cannot change the log level");
    }
}

fn queue(output: impl Write + Send + 'static) -> (NonBlocking, WorkerGuard) {
    NonBlockingBuilder::default()
        .lossy(true)
        .buffered_lines_limit(LOG_RECORDS_WAITING_MAX)
        .thread_name("log")
        .finish(output)
}

fn open(settings: &LogSettings) -> Result<LogFile, LogError> {
    let LogSettings { file: path, max_size, max_backups, .. } = settings;
    LogFile::open(path, max_size.bytes(), *max_backups)
        .map_err(|source| LogError::Open { path: path.clone(), source })
}

/// Builds a subscriber that writes to `output` according to `settings`.
fn subscriber<W>(
    settings: &LogSettings,
    color: bool,
    output: W,
) -> (impl Subscriber + Send + Sync, FilterHandle)
where
    W: for<'a> tracing_subscriber::fmt::MakeWriter<'a> + Send + Sync + 'static,
{
    let (targets, handle) = reload::Layer::new(targets(settings.level));
    let layer = tracing_subscriber::fmt::layer().with_writer(output).with_ansi(color);
    let layer = match settings.format {
        LogFormat::Text => layer.boxed(),
        LogFormat::Json => layer.json().flatten_event(true).with_span_list(false).boxed(),
        LogFormat::Tikv => layer.event_format(TikvFormat).boxed(),
    };
    (tracing_subscriber::registry().with(layer.with_filter(targets)), handle)
}

fn targets(level: LogLevel) -> Targets {
    let level = filter(level);
    Targets::new()
        .with_default(level.min(LevelFilter::WARN))
        .with_targets(WORKSPACE_CRATES.iter().map(|target| (*target, level)))
}

fn filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Trace => LevelFilter::TRACE,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Off => LevelFilter::OFF,
    }
}

/// TiKV's unified log format: `[time] [LEVEL] [file.rs:line] ["message"] [key=value]...`.
struct TikvFormat;

impl<S, N> FormatEvent<S, N> for TikvFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let file =
            metadata.file().map_or("unknown", |file| file.rsplit('/').next().unwrap_or(file));
        let line = metadata.line().unwrap_or(0);
        write!(
            writer,
            "[{}] [{}] [{file}:{line}]",
            tikv_time(RealClock::new().wall()),
            metadata.level()
        )?;
        let mut fields = TikvFields::default();
        event.record(&mut fields);
        writeln!(writer, " [{}]{}", tikv_quoted(&fields.message), fields.rest)
    }
}

/// Formats a Unix time like `2026/11/22 10:02:03.123 +00:00`.
fn tikv_time(wall: Duration) -> String {
    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + wall).to_string();
    time.replace('-', "/").replace('T', " ").replace('Z', " +00:00")
}

/// Formats a value for the unified log format. The value is quoted as a JSON string if it is empty
/// or contains whitespace or delimiters.
fn tikv_quoted(text: &str) -> String {
    let is_special = |c: char| c <= ' ' || matches!(c, '"' | '=' | '[' | ']');
    if text.is_empty() || text.contains(is_special) {
        serde_json::Value::from(text).to_string()
    } else {
        text.to_owned()
    }
}

#[derive(Default)]
struct TikvFields {
    message: String,
    rest: String,
}

impl Visit for TikvFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            value.clone_into(&mut self.message);
        } else {
            let _ = write!(self.rest, " [{}={}]", tikv_quoted(field.name()), tikv_quoted(value));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use config::Config;
    use types::sync::Mutex;

    #[derive(Clone, Default)]
    struct Sink(Arc<Mutex<Vec<u8>>>);

    impl Write for Sink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn capture_logs(format: LogFormat, level: LogLevel, emit: impl FnOnce()) -> String {
        let sink = Sink::default();
        let settings = LogSettings { format, level, ..Config::default().log };
        let maker = {
            let sink = sink.clone();
            move || sink.clone()
        };
        tracing::subscriber::with_default(subscriber(&settings, false, maker).0, emit);
        let bytes = sink.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn text_format_has_level_message_and_fields() {
        let text = capture_logs(LogFormat::Text, LogLevel::Info, || {
            tracing::info!(target: "server", store_id = 1, "store is up");
        });
        assert!(text.contains("INFO server: store is up store_id=1"), "{text}");
    }

    #[test]
    fn json_format_writes_one_object_per_line() {
        let text = capture_logs(LogFormat::Json, LogLevel::Info, || {
            tracing::warn!(target: "server", code = "TK1010", "low \"limit\"");
            tracing::info!(target: "server", "second");
        });
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0]["level"], "WARN");
        assert_eq!(lines[0]["message"], "low \"limit\"");
        assert_eq!(lines[0]["code"], "TK1010");
        assert!(lines[0]["timestamp"].is_string() && lines[0]["target"] == "server");
    }

    #[test]
    fn tikv_format_quotes_special_characters() {
        let text = capture_logs(LogFormat::Tikv, LogLevel::Info, || {
            tracing::error!(target: "server", region_id = 7, key = "a b", plain = "x", "disk [sda] failed");
        });
        let (time, rest) = text.split_once("] ").unwrap();
        assert_eq!(time.len(), "[2026/11/22 10:02:03.123 +00:00".len());
        assert!(rest.starts_with("[ERROR] [logging.rs:"), "{rest}");
        assert!(
            rest.ends_with("] [\"disk [sda] failed\"] [region_id=7] [key=\"a b\"] [plain=x]\n"),
            "{rest}"
        );
        assert_eq!(
            tikv_time(Duration::from_millis(1_545_862_811_015)),
            "2018/12/26 22:20:11.015 +00:00"
        );
    }

    #[test]
    fn dependencies_log_only_warnings_and_above() {
        let emit = || {
            tracing::debug!(target: "storage::raw", "ours debug");
            tracing::info!(target: "h2", "theirs info");
            tracing::warn!(target: "h2", "theirs warn");
            tracing::error!(target: "server", "ours error");
        };

        let debug = capture_logs(LogFormat::Text, LogLevel::Debug, emit);
        assert!(
            debug.contains("ours debug")
                && debug.contains("theirs warn")
                && !debug.contains("theirs info")
        );

        let error = capture_logs(LogFormat::Text, LogLevel::Error, emit);
        assert!(
            error.contains("ours error")
                && !error.contains("theirs warn")
                && !error.contains("ours debug")
        );

        assert_eq!(capture_logs(LogFormat::Text, LogLevel::Off, emit), "");
    }

    #[test]
    fn log_file_is_created_and_appended_to() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/tinykv.log");
        let settings_for =
            |path: &std::path::Path| LogSettings { file: path.to_owned(), ..Config::default().log };
        for _ in 0..2 {
            let (mut output, guard) = queue(open(&settings_for(&path)).unwrap());
            output.write_all(b"line\n").unwrap();
            drop(guard);
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "line\nline\n");
        assert!(matches!(open(&settings_for(dir.path())), Err(LogError::Open { .. })));
    }
}
