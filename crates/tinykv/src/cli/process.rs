//! The lifecycle of a server process: logging, resource limits, startup, the ready file, signals
//! and shutdown.
//!
//! `tinykv dev`, `tinykv start` and the two course binaries all run through this module. They
//! differ only in their flags and output.
//!
//! The first signal (INT, TERM or QUIT) starts a graceful shutdown. The node transfers its
//! region leaders to other stores and stops accepting requests. It then gives in-flight requests up
//! to [`DRAIN_TIMEOUT`] to finish, and flushes all data. A second signal makes the process exit
//! immediately. Acknowledged writes are durable in either case.
//!
//! A service survives HUP, and reopens its log file to support log rotation. HUP stops only an
//! interactive process, or one that logs to a terminal that has been closed.
//!
//! `tinykv dev` is interactive. It prints human-readable messages to stderr, unless stderr carries
//! structured logs. The other commands run as services and write only log records.

mod banner;
mod boot;
mod fault_commands;
mod memory;

use std::{
    io::IsTerminal,
    net::{SocketAddr, ToSocketAddrs},
    path::{Path, PathBuf},
    time::Duration,
};

use runtime::{
    Clock,
    real::RealClock,
    real::{Access, replace_file},
};
use server::{
    Config, Ready, Roles, Server, StartError, StopCause,
    config::{Loaded, LogFormat, Origin, Problem, advertised, as_configured},
    logging,
};
use tokio::signal::unix::{Signal, SignalKind, signal};
use types::{Code, limits::DRAIN_TIMEOUT};

use self::banner::Banner;
use super::{CliError, Exit, config::warning_text, output, port_owner};
use crate::Cluster;

pub use memory::set_memory_pressure_hook;

/// The warning threshold for the open-file limit. A large data set may exhaust a lower limit.
pub(super) const OPEN_FILES_WARN: u64 = 4096;

/// The minimum open-file limit that a store needs to start.
const OPEN_FILES_MIN: u64 = 256;

/// The parameters for running a server process.
#[derive(Clone, Debug)]
pub(super) struct Launch {
    /// The loaded configuration, including the origin of each value and any warnings.
    pub(super) loaded: Loaded,
    /// The roles to run: scheduler, store or both.
    pub(super) roles: Roles,
    /// Whether this is a bare or standalone `tinykv-server`, which may add a scheduler to `roles`.
    pub(super) is_bare: bool,
    /// The file to write the listen addresses to once the server is ready.
    pub(super) ready_file: Option<PathBuf>,
    /// Whether to also print the listen addresses to stdout.
    pub(super) print_ready: bool,
    /// Whether the process runs interactively, and so should print human-readable messages.
    pub(super) interactive: bool,
    /// Whether output may use colours.
    pub(super) color: bool,
    /// The flag names to suggest in remedies.
    pub(super) flags: FlagNames,
}

/// The names of the flags that set listen addresses. The names differ between binaries, and the
/// remedy for a port conflict mentions them.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlagNames {
    /// The flag that sets the scheduler's listen address.
    pub(super) scheduler_addr: &'static str,
    /// The flag that sets the store's listen address.
    pub(super) store_addr: &'static str,
    /// The flag that sets the listen address of the HTTP status server.
    pub(super) status_addr: &'static str,
}

/// The signal that caused a graceful shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopSignal {
    /// The process received SIGTERM.
    Terminated,
    /// The process received SIGINT (Ctrl-C), SIGHUP or SIGQUIT.
    Interrupted,
}

/// Runs the server until it receives a signal or fails.
///
/// # Errors
/// Returns an error if startup fails or the server hits a fatal error. Returns
/// [`Exit::Interrupted`] if a second signal interrupts the graceful shutdown.
pub(super) fn run(launch: &Launch) -> Result<StopSignal, CliError> {
    run_with(launch, serve)
}

/// Like [`run`], but runs a [`Cluster`] and injects the faults that stdin requests. Also shuts down
/// when stdin is closed or the parent process exits.
pub(super) fn run_with_faults(launch: &Launch) -> Result<StopSignal, CliError> {
    run_with(launch, serve_with_faults)
}

fn run_with<S>(launch: &Launch, serve: S) -> Result<StopSignal, CliError>
where
    S: AsyncFnOnce(&Launch, Signals, &dyn Fn() -> Duration) -> Result<StopSignal, CliError>,
{
    let clock = RealClock::new();
    let start_time = clock.monotonic();
    if launch.loaded.config.security.redacts_keys() {
        types::key::redact_keys();
    }
    let log = logging::install(&launch.loaded.config.log, launch.color).map_err(|error| {
        CliError::new(Code::InvalidSetting, error.to_string())
            .with_remedy("set log.file to a writable path")
    })?;

    for warning in &launch.loaded.warnings {
        launch.warn(warning);
    }
    if let Some(warning) = raise_file_limit()? {
        launch.warn(&warning);
    }
    let config = &launch.loaded.config;
    log_settings(&launch.loaded);
    if let Some(path) = &launch.ready_file {
        // Remove the previous run's ready file, so that a script that waits for the file does not
        // proceed too early.
        remove_stale(path)?;
    }

    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let runtime = crate::runtime(config.server.threads(cpus))
        .map_err(|error| CliError::new(error.code(), error.to_string()))?;
    if launch.roles.store {
        runtime.spawn(memory::delay_huge_pages(config.memory.limit));
    }

    let on_hang_up = match log.reopen() {
        _ if launch.interactive => OnHangUp::Stop,
        Some(reopen) => OnHangUp::ReopenLog(reopen),
        None if std::io::stderr().is_terminal() => OnHangUp::StopWithoutTerminal,
        None => OnHangUp::Continue,
    };
    let elapsed = || clock.monotonic().saturating_sub(start_time);
    let result =
        runtime.block_on(async { serve(launch, Signals::new(on_hang_up)?, &elapsed).await });
    // Do not wait for the remaining tasks. After a graceful shutdown they are idle, and after a
    // forced exit they may be blocked.
    runtime.shutdown_background();

    if let Err(error) = &result
        && let Some(code) = error.code()
        && !launch.logs_to_console()
    {
        tracing::error!(%code, "{error}");
    }
    drop(log);
    result
}

async fn serve(
    launch: &Launch,
    mut signals: Signals,
    elapsed: &dyn Fn() -> Duration,
) -> Result<StopSignal, CliError> {
    let launch = &tokio::select! {
        biased;
        stopped = signals.next() => return Ok(stopped),
        launch = boot::wait(launch) => launch,
    };
    let server = tokio::select! {
        biased;
        stopped = signals.next() => return Ok(stopped),
        started = start(launch) => started.map_err(|error| explain_start(launch, &error))?,
    };
    boot::remember(launch, &server.ready());

    announce(launch, server.ready(), elapsed())?;

    match wait_for_stop(launch, &mut signals, server.stopped()).await {
        Ok(stopped) => {
            shut_down(launch, &mut signals, server.shutdown(DRAIN_TIMEOUT)).await.map(|()| stopped)
        }
        Err(error) => Err(abandon(server, error)),
    }
}

async fn serve_with_faults(
    launch: &Launch,
    mut signals: Signals,
    elapsed: &dyn Fn() -> Duration,
) -> Result<StopSignal, CliError> {
    let mut orphaned = std::pin::pin!(fault_commands::parent_exit());
    let starting = Cluster::start(launch.loaded.config.clone(), launch.loaded.api_source());
    let cluster = tokio::select! {
        biased;
        stopped = signals.next() => return Ok(stopped),
        () = &mut orphaned => return Ok(StopSignal::Terminated),
        started = starting => started.map_err(|error| explain_start(launch, &error))?,
    };
    announce(launch, cluster.ready().clone(), elapsed())?;

    let stopped = tokio::select! {
        stopped = wait_for_stop(launch, &mut signals, cluster.failure()) => stopped,
        () = orphaned => Ok(StopSignal::Terminated),
        served = fault_commands::serve(&cluster) => served.map(|()| StopSignal::Terminated),
    };

    match stopped {
        Ok(stopped) => {
            shut_down(launch, &mut signals, cluster.shutdown()).await??;
            Ok(stopped)
        }
        Err(error) => Err(abandon(cluster, error)),
    }
}

/// Monitors memory usage until a signal arrives, or until `failed` reports a fatal error.
async fn wait_for_stop(
    launch: &Launch,
    signals: &mut Signals,
    failed: impl Future<Output = StopCause>,
) -> Result<StopSignal, CliError> {
    if launch.roles.store {
        // Polling the monitor here would wake the main thread for every check.
        tokio::spawn(memory::watch(launch.loaded.config.memory.limit));
    }
    tokio::select! {
        stopped = signals.next() => Ok(stopped),
        cause = failed => Err(CliError::new(cause.code, cause.message)),
    }
}

/// Awaits the graceful `shutdown`, unless a signal interrupts it.
async fn shut_down<T>(
    launch: &Launch,
    signals: &mut Signals,
    shutdown: impl Future<Output = T>,
) -> Result<T, CliError> {
    launch.print_message(
        "shutting down: draining in-flight requests (press Ctrl-C to exit immediately)\n",
    );
    tracing::info!("shutting down, draining in-flight requests");
    let mut shutdown = Box::pin(shutdown);
    tokio::select! {
        output = &mut shutdown => Ok(output),
        _ = signals.next() => {
            tracing::warn!("received a second signal, exiting immediately");
            Err(abandon(shutdown, CliError::silent(Exit::Interrupted)))
        }
    }
}

/// Leaks `servers` because the process is about to exit with `error`. Dropping them would join
/// their threads, and a thread may be blocked in an fsync or stuck on a failed disk.
fn abandon<T>(servers: T, error: CliError) -> CliError {
    std::mem::forget(servers);
    error
}

/// Starts the servers. Unless the API mode is configured explicitly, the servers adopt the
/// cluster's API mode.
async fn start(launch: &Launch) -> Result<Server, StartError> {
    let Launch { loaded, roles, .. } = launch;
    if launch.is_bare {
        return Server::start_bare(loaded.config.clone(), loaded.api_source()).await;
    }
    Server::start_with(loaded.config.clone(), *roles, loaded.api_source()).await
}

/// Converts a startup error for display. If a port is in use, the error names the process that
/// holds the port, and the flag that selects another address.
fn explain_start(launch: &Launch, error: &StartError) -> CliError {
    let generic_error = CliError::new(error.code(), error.to_string()).with_remedy(error.remedy());
    if error.code() != Code::AddressInUse {
        return generic_error;
    }

    // Find the listener that failed, by the address in the error message.
    let config = &launch.loaded.config;
    let listeners = [
        (launch.roles.scheduler, &config.scheduler.addr, launch.flags.scheduler_addr),
        (launch.roles.store, &config.server.addr, launch.flags.store_addr),
        (launch.roles.store, &config.server.status_addr, launch.flags.status_addr),
    ];
    let message = error.to_string();
    let Some((_, addr, flag)) = listeners
        .into_iter()
        .find(|(is_enabled, addr, _)| *is_enabled && mentions_address(&message, addr))
    else {
        return generic_error;
    };

    let owner = addr.to_socket_addrs().ok().and_then(|mut addrs| addrs.find_map(port_owner::owner));
    let reason = owner.map_or_else(
        || "in use by another process".to_owned(),
        |owner| format!("in use by pid {} ({})", owner.pid, owner.name),
    );
    let ephemeral_addr =
        format!("{}:0", addr.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host));
    CliError::new(Code::AddressInUse, format!("cannot listen on {addr}: {reason}")).with_remedy(
        format!(
            "choose another address with {flag} {ephemeral_addr}, or run tinykv status to check \
             whether your cluster is already running"
        ),
    )
}

/// Returns whether `message` contains `addr` with exactly the same port. For example,
/// `127.0.0.1:2379` does not match `127.0.0.1:23790`.
fn mentions_address(message: &str, addr: &str) -> bool {
    !addr.is_empty()
        && message.match_indices(addr).any(|(at, _)| {
            let after = message[at + addr.len()..].chars().next();
            !after.is_some_and(|c| c.is_ascii_digit())
        })
}

/// Announces that the server is ready: writes the ready file, prints the addresses and the banner
/// if enabled, and logs the event.
fn announce(launch: &Launch, ready: Ready, elapsed: Duration) -> Result<(), CliError> {
    let config = &launch.loaded.config;
    let addresses = Addresses::new(config, &ready);
    let json = addresses.to_json();
    if let Some(path) = &launch.ready_file {
        write_ready_file(path, &json)?;
    }
    if launch.print_ready {
        std::io::Write::write_all(&mut std::io::stdout().lock(), json.as_bytes())?;
    }

    if launch.prints_messages() {
        let banner = Banner {
            version: env!("CARGO_PKG_VERSION"),
            cluster_id: ready.cluster_id.0,
            data: (!config.is_in_memory()).then_some(config.node.data_dir.as_path()),
            addresses: &addresses,
            scheme: if config.security.ca_path.as_os_str().is_empty() { "http" } else { "https" },
            memory_limit: config.memory.limit.bytes(),
            memory_used: server::resident_bytes(),
            elapsed,
        };
        launch.print_message(&banner.to_string());
    }

    let Addresses { stores, status, .. } = &addresses;
    let scheduler = addresses.scheduler.as_deref().unwrap_or_default();
    let elapsed = output::duration(elapsed);
    let cluster_id = ready.cluster_id.0;
    let dashboard = addresses.dashboard.as_deref();
    tracing::info!(cluster_id, scheduler, ?stores, ?status, dashboard, elapsed, "ready");
    Ok(())
}

impl Launch {
    /// Returns whether human-readable messages are printed to stderr.
    fn prints_messages(&self) -> bool {
        let log = &self.loaded.config.log;
        self.interactive && (log.format == LogFormat::Text || !log.file.as_os_str().is_empty())
    }

    /// Returns whether log records and human-readable messages both go to stderr. In that case,
    /// callers skip the log record for an event that they print, to avoid duplicates.
    fn logs_to_console(&self) -> bool {
        self.prints_messages() && self.loaded.config.log.file.as_os_str().is_empty()
    }

    /// Prints a human-readable message to stderr, if such messages are enabled.
    fn print_message(&self, text: &str) {
        if self.prints_messages() {
            // Ignore write errors, because they cannot be reported if stderr is closed.
            let _ = std::io::Write::write_all(&mut std::io::stderr().lock(), text.as_bytes());
        }
    }

    fn warn(&self, warning: &Problem) {
        self.print_message(&warning_text(warning));
        if !self.logs_to_console() {
            tracing::warn!(code = %warning.code, remedy = warning.remedy(), "{warning}");
        }
    }
}

/// Logs all non-default settings in a single record.
fn log_settings(loaded: &Loaded) {
    let overrides: Vec<String> = loaded
        .rows()
        .filter(|(.., origin)| *origin != Origin::Default)
        .map(|(name, value, _)| format!("{name}={value}"))
        .collect();
    let data = if loaded.config.is_in_memory() {
        "memory".into()
    } else {
        loaded.config.node.data_dir.display().to_string()
    };
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        data,
        settings = overrides.join(" "),
        "starting"
    );
}

/// The advertised addresses of this process's servers.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    scheduler: Option<String>,
    schedulers: Vec<String>,
    stores: Vec<String>,
    status: Vec<String>,
    /// The dashboard's URL, if this process serves the dashboard.
    dashboard: Option<String>,
}

impl Addresses {
    fn new(config: &Config, ready: &Ready) -> Addresses {
        let scheduler = |(nth, bound): (usize, &SocketAddr)| config.scheduler_address(nth, *bound);
        let status = |bound| advertised(&as_configured(&config.server.status_addr, bound), bound);
        let schedulers: Vec<String> = match &ready.schedulers[..] {
            [] => config.scheduler.endpoints.clone(),
            bound_addrs => bound_addrs.iter().enumerate().map(scheduler).collect(),
        };
        Addresses {
            scheduler: schedulers.first().cloned(),
            schedulers,
            stores: ready.store_addresses.clone(),
            status: ready.statuses.iter().copied().map(status).collect(),
            dashboard: ready.dashboard_url(config),
        }
    }

    /// Formats the addresses as a single line of JSON, for the ready file.
    fn to_json(&self) -> String {
        let mut object = serde_json::json!({
            "format": 1,
            "pid": std::process::id(),
            "scheduler": self.scheduler,
            "schedulers": self.schedulers,
            "stores": self.stores,
            "status": self.status,
        });
        if let Some(url) = &self.dashboard {
            object["dashboard"] = url.as_str().into();
        }
        format!("{object}\n")
    }
}

/// Writes the ready file atomically, so that a reader never sees partial content.
fn write_ready_file(path: &Path, json: &str) -> Result<(), CliError> {
    replace_file(path, json.as_bytes(), Access::Mode(0o666))
        .map_err(|error| ready_file_error(path, &error))
}

fn remove_stale(path: &Path) -> Result<(), CliError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(ready_file_error(path, &error))
        }
        _ => Ok(()),
    }
}

fn ready_file_error(path: &Path, error: &std::io::Error) -> CliError {
    CliError::new(
        Code::InvalidSetting,
        format!("cannot write ready file {}: {error}", path.display()),
    )
    .with_cause("The file was specified with --ready-file.")
    .with_remedy("choose a path in an existing directory that this user can write to")
}

/// Raises the soft open-file limit to the hard limit. Returns a warning if the limit is still below
/// `OPEN_FILES_WARN`.
///
/// # Errors
/// Returns an error if the limit is too low to run a store.
fn raise_file_limit() -> Result<Option<Problem>, CliError> {
    let before = runtime::platform::open_file_limit();
    let after = runtime::platform::raise_open_file_limit();
    check_file_limit(before, after)
}

/// Checks the open-file limit. `before` and `after` are the soft limits before and after the
/// attempt to raise the limit. `None` means unlimited.
fn check_file_limit(before: Option<u64>, after: Option<u64>) -> Result<Option<Problem>, CliError> {
    let Some(limit) = after.filter(|limit| *limit < OPEN_FILES_WARN) else { return Ok(None) };
    let raised = match before {
        Some(before) if before < limit => format!("was raised from {before} to {limit}"),
        _ => format!("is {limit}"),
    };
    let message = format!("the open-file limit {raised} (the hard limit)");
    if limit < OPEN_FILES_MIN {
        let message = format!("{message}, but a store needs at least {OPEN_FILES_MIN}");
        return Err(CliError::new(Code::LowFileLimit, message));
    }
    Ok(Some(Problem { code: Code::LowFileLimit, origin: None, message, remedy: None }))
}

/// Listeners for the signals that stop the process.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
    quit: Signal,
    on_hang_up: OnHangUp,
}

/// The reaction to SIGHUP, which comes from a closed terminal, from logrotate, or from an operator
/// who expects a reload.
enum OnHangUp {
    Stop,
    /// Stop if stderr is no longer a terminal.
    StopWithoutTerminal,
    ReopenLog(logging::Reopen),
    Continue,
}

impl OnHangUp {
    /// Handles the signal, and returns whether the process should stop.
    fn handle(&self) -> bool {
        const HINT: &str = "SIGHUP does not reload settings; use `tinykv config set` or restart";
        match self {
            OnHangUp::Stop => return true,
            OnHangUp::StopWithoutTerminal if !std::io::stderr().is_terminal() => return true,
            OnHangUp::StopWithoutTerminal | OnHangUp::Continue => tracing::warn!("{HINT}"),
            OnHangUp::ReopenLog(reopen) => {
                reopen.request();
                tracing::info!(hint = HINT, "reopening the log file");
            }
        }
        false
    }
}

impl Signals {
    fn new(on_hang_up: OnHangUp) -> Result<Signals, CliError> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
            quit: signal(SignalKind::quit())?,
            on_hang_up,
        })
    }

    /// Waits for the next shutdown signal. This method is cancel-safe.
    async fn next(&mut self) -> StopSignal {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return StopSignal::Terminated,
                _ = self.interrupt.recv() => return StopSignal::Interrupted,
                _ = self.quit.recv() => return StopSignal::Interrupted,
                _ = self.hang_up.recv() => {
                    if self.on_hang_up.handle() {
                        return StopSignal::Interrupted;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
