//! The process types of the cluster simulation (stores and schedulers) and their disks.

use std::{path::Path, sync::Arc};

use engine::{Engine, MemoryEngine};
use runtime::Fs;
use types::KeyRange;

use super::{
    Action,
    harness::Harness,
    lsm::{Exit, Lsm, LsmOptions, Violations},
    process::{Envelope, Event, StoreProcess},
    sickness::Condition,
};
use crate::{
    scheduler::{self, SchedulerProcess},
    world::{Context, Disk, Files, FreezeScope, MachineId, Node, Time, Traced},
};

/// A store's response to a write: the previous stored value, if the key existed.
///
/// `raftstore::testing` uses the same type, so a test build compiles the store core once for both.
pub(super) type WriteResult = Option<types::Bytes>;

/// The context in which a process handles an input.
pub(super) type ProcessContext<'a> = Context<'a, Process>;

/// The process that runs on a machine.
pub(super) enum Process {
    /// A store process.
    Store(Box<StoreProcess>),
    /// A scheduler process.
    Scheduler(Box<SchedulerProcess<Process>>),
}

/// An input to a process.
pub(super) enum Input {
    /// An input to a store.
    Store(Event),
    /// An input to a scheduler.
    Scheduler(scheduler::Input<Process>),
}

/// A network message between two machines.
#[derive(Clone)]
pub(super) enum NetMessage {
    /// A message between stores.
    Store(Envelope),
    /// A message between scheduler members.
    Scheduler(scheduler::Envelope),
}

impl Traced for NetMessage {
    fn number(&self) -> u64 {
        match self {
            NetMessage::Store(envelope) => envelope.number(),
            NetMessage::Scheduler(envelope) => envelope.number(),
        }
    }
}

impl From<scheduler::Envelope> for NetMessage {
    fn from(envelope: scheduler::Envelope) -> NetMessage {
        NetMessage::Scheduler(envelope)
    }
}

impl From<Event> for Input {
    fn from(event: Event) -> Input {
        Input::Store(event)
    }
}

impl From<scheduler::Input<Process>> for Input {
    fn from(input: scheduler::Input<Process>) -> Input {
        Input::Scheduler(input)
    }
}

impl From<(MachineId, NetMessage)> for Input {
    fn from((sender, message): (MachineId, NetMessage)) -> Input {
        match message {
            NetMessage::Store(envelope) => Event::Envelope(envelope).into(),
            NetMessage::Scheduler(envelope) => Input::Scheduler((sender, envelope).into()),
        }
    }
}

impl Traced for Input {
    fn number(&self) -> u64 {
        match self {
            Input::Store(event) => event.number(),
            Input::Scheduler(input) => input.number(),
        }
    }
}

impl Node for Process {
    type Input = Input;
    type Message = NetMessage;
    type Disk = Disks;
    type Harness = Harness;
    type Action = Action;

    fn handle(&mut self, input: Input, context: &mut ProcessContext<'_>) {
        match (self, input) {
            (Process::Store(store), Input::Store(event)) => store.handle(event, context),
            (Process::Scheduler(scheduler), Input::Scheduler(input)) => {
                let result = scheduler.handle(input, context);
                check_scheduler_result(result, context);
            }
            (Process::Store(_), Input::Scheduler(_)) | (Process::Scheduler(_), Input::Store(_)) => {
                unreachable!("input does not match the machine's process type")
            }
        }
    }

    fn handle_frozen(
        &mut self,
        scope: FreezeScope,
        input: Input,
        context: &mut ProcessContext<'_>,
    ) -> Option<Input> {
        match (self, input) {
            (Process::Store(store), Input::Store(event)) => {
                store.handle_frozen(scope, event, context).map(Input::Store)
            }
            (_, input) => Some(input),
        }
    }

    fn wake(&mut self, context: &mut ProcessContext<'_>) {
        if let Process::Store(store) = self {
            store.wake(context);
        }
    }

    fn undelivered(input: Input, harness: &mut Harness) -> Option<Input> {
        match input {
            Input::Store(event) => event.undelivered(harness).map(Input::Store),
            Input::Scheduler(input) => input.undelivered().map(Input::Scheduler),
        }
    }
}

impl Process {
    /// Stalls the store's applier until `until`. Has no effect on a scheduler.
    pub(super) fn stall_applier(&mut self, until: Time) {
        if let Process::Store(store) = self {
            store.applier_stalled_until = until;
        }
    }
}

/// Handles the result of a scheduler call. On any error, the process exits. The error is expected
/// if the member is being removed, and is treated as fatal in all other cases.
pub(super) fn check_scheduler_result(
    result: ::scheduler::Result<()>,
    context: &mut ProcessContext<'_>,
) {
    let Err(error) = result else { return };
    let machine = context.machine();
    if matches!(error, ::scheduler::Error::MemberRemoved { .. })
        && context.harness.members.on_removed(machine)
    {
        context.stop();
    } else {
        fatal(context, "scheduler keeps running", &error.to_string());
    }
}

/// Stops a process after a fatal error. The error is a violation unless a disk fault was injected.
pub(super) fn fatal(context: &mut ProcessContext<'_>, property: &'static str, error: &str) {
    let machine = context.machine();
    context.line(|| format!("{property}: {error}"));
    if !context.disk.files.is_faulty() && !context.disk.files.fs().has_failed() {
        context.harness.checker.fail(property, format!("m{machine}: {error}"));
    }
    context.stop();
}

/// A machine's persistent state: its files and its storage engine.
#[derive(Debug)]
pub(super) struct Disks {
    pub(super) files: Files,
    engine: DiskEngine,
    pub(super) condition: Condition,
}

/// A machine's storage engine. It recovers as soon as its process exits, so it is always open.
#[derive(Debug)]
enum DiskEngine {
    Memory(Arc<MemoryEngine>),
    Lsm(Box<Lsm>),
}

impl Disks {
    /// Replaces the memory engine of an empty disk with the on-disk engine.
    pub(super) fn create_lsm(&mut self, options: LsmOptions, violations: Violations) {
        self.engine = DiskEngine::Lsm(Box::new(Lsm::create(&mut self.files, options, violations)));
    }

    /// Returns the storage engine.
    pub(super) fn engine(&self) -> Arc<dyn Engine> {
        match &self.engine {
            DiskEngine::Memory(engine) => engine.clone(),
            DiskEngine::Lsm(lsm) => lsm.engine(),
        }
    }

    /// Returns the on-disk engine and its files, if the machine uses that engine.
    pub(super) fn lsm(&mut self) -> Option<(&mut Lsm, &mut Files)> {
        match &mut self.engine {
            DiskEngine::Memory(_) => None,
            DiskEngine::Lsm(lsm) => Some((lsm, &mut self.files)),
        }
    }

    /// Returns the memory engine, if the machine uses that engine.
    pub(super) fn memory_engine(&self) -> Option<&MemoryEngine> {
        match &self.engine {
            DiskEngine::Memory(engine) => Some(engine),
            DiskEngine::Lsm(_) => None,
        }
    }

    /// Returns the key ranges that are unreadable, or may turn out to be.
    pub(super) fn suspect_ranges(&self) -> Vec<KeyRange> {
        match &self.engine {
            DiskEngine::Lsm(lsm) if lsm.awaits_scrub() => vec![KeyRange::all()],
            _ => self.engine().corrupt_ranges(),
        }
    }

    /// Returns an error if the engine can no longer be read, so that its store must exit.
    pub(super) fn check_engine(&self) -> engine::Result<()> {
        match &self.engine {
            DiskEngine::Memory(_) => Ok(()),
            DiskEngine::Lsm(lsm) => lsm.check_readable(&self.files),
        }
    }
}

impl Disk for Disks {
    fn new(files: Files) -> Disks {
        let fs = files.fs();
        let dir_created =
            fs.create_dir_all(Path::new("/store")).and_then(|()| fs.sync_dir(Path::new("/")));
        dir_created.expect("creating a directory on an empty disk should succeed");
        Disks {
            files,
            engine: DiskEngine::Memory(Arc::new(MemoryEngine::with_journal())),
            condition: Condition::default(),
        }
    }

    fn files(&self) -> &Files {
        &self.files
    }

    fn files_mut(&mut self) -> &mut Files {
        &mut self.files
    }

    fn crash(&mut self) {
        self.files.maybe_rotate_key();
        match &mut self.engine {
            DiskEngine::Memory(engine) => {
                self.files.crash();
                *engine = Arc::new(engine.crash(self.files.rng()));
            }
            DiskEngine::Lsm(lsm) => lsm.restart(&mut self.files, Exit::PowerLoss),
        }
    }

    fn on_process_exit(&mut self) {
        if self.files.is_faulty() {
            self.crash();
        } else if let Some((lsm, files)) = self.lsm() {
            // A fault in a background step stands for either kind of exit.
            let exit = if files.fs().has_failed() { Exit::random(files.rng()) } else { Exit::Kill };
            lsm.restart(files, exit);
        }
    }

    fn copy(&mut self) -> Disks {
        let mut files = self.files.copy();
        let engine = match &self.engine {
            DiskEngine::Memory(engine) => {
                DiskEngine::Memory(Arc::new(engine.crash(self.files.rng())))
            }
            DiskEngine::Lsm(lsm) => DiskEngine::Lsm(Box::new(lsm.open_copy(&mut files))),
        };
        Disks { files, engine, condition: Condition::default() }
    }
}
