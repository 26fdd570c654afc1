//! The process types of the cluster simulation (stores and schedulers) and their disks.

use std::{path::Path, sync::Arc};

use engine::MemoryEngine;
use runtime::Fs;

use super::{
    Action,
    outside::Outside,
    process::{Event, Letter, StoreProcess},
};
use crate::{
    scheduler::{self, SchedulerProcess},
    world::{Context, Disk, Files, MachineId, Node, Rest, Time, Traced},
};

/// A store's response to a write: the previous value, or 0 if the key did not exist.
pub(super) type Answer = u64;

/// The context in which a process handles an input.
pub(super) type Hands<'a> = Context<'a, Process>;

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
pub(super) enum Mail {
    /// A message between stores.
    OfStore(Letter),
    /// A message between scheduler members.
    OfScheduler(scheduler::Letter),
}

impl Traced for Mail {
    fn number(&self) -> u64 {
        match self {
            Mail::OfStore(letter) => letter.number(),
            Mail::OfScheduler(letter) => letter.number(),
        }
    }
}

impl From<scheduler::Letter> for Mail {
    fn from(letter: scheduler::Letter) -> Mail {
        Mail::OfScheduler(letter)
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

impl From<(MachineId, Mail)> for Input {
    fn from((sender, mail): (MachineId, Mail)) -> Input {
        match mail {
            Mail::OfStore(letter) => Event::Letter(letter).into(),
            Mail::OfScheduler(letter) => Input::Scheduler((sender, letter).into()),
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
    type Message = Mail;
    type Disk = Disks;
    type Outside = Outside;
    type Action = Action;

    fn handle(&mut self, input: Input, context: &mut Hands<'_>) {
        match (self, input) {
            (Process::Store(store), Input::Store(event)) => store.handle(event, context),
            (Process::Scheduler(scheduler), Input::Scheduler(input)) => {
                let done = scheduler.handle(input, context);
                goes_on(done, context);
            }
            (Process::Store(_), Input::Scheduler(_)) | (Process::Scheduler(_), Input::Store(_)) => {
                unreachable!("input does not match the machine's process type")
            }
        }
    }

    fn asleep(&mut self, rest: Rest, input: Input, context: &mut Hands<'_>) -> Option<Input> {
        match (self, input) {
            (Process::Store(store), Input::Store(event)) => {
                store.asleep(rest, event, context).map(Input::Store)
            }
            (_, input) => Some(input),
        }
    }

    fn wake(&mut self, context: &mut Hands<'_>) {
        if let Process::Store(store) = self {
            store.wake(context);
        }
    }

    fn unheard(input: Input, outside: &mut Outside) -> Option<Input> {
        match input {
            Input::Store(event) => event.unheard(outside).map(Input::Store),
            Input::Scheduler(input) => input.unheard().map(Input::Scheduler),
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

/// Handles the result of a scheduler call. The process exits if the call failed or if the member
/// was removed.
pub(super) fn goes_on(done: ::scheduler::Result<()>, context: &mut Hands<'_>) {
    let Err(error) = done else { return };
    let machine = context.machine();
    if matches!(error, ::scheduler::Error::MemberGone { .. })
        && context.outside.members.hears_that_it_left(machine)
    {
        context.stop();
    } else {
        fails(context, "scheduler keeps running", &error.to_string());
    }
}

/// Stops a process after a fatal error. The error is a violation unless a disk fault was injected.
pub(super) fn fails(context: &mut Hands<'_>, property: &'static str, error: &str) {
    let machine = context.machine();
    context.line(|| format!("{property}: {error}"));
    if !context.disk.files.is_doomed() {
        context.outside.judge.fails(property, format!("m{machine}: {error}"));
    }
    context.stop();
}

/// A machine's persistent state: its files and its storage engine.
#[derive(Debug)]
pub(super) struct Disks {
    pub(super) files: Files,
    pub(super) engine: Arc<MemoryEngine>,
}

impl Disk for Disks {
    fn new(files: Files) -> Disks {
        let fs = files.fs();
        let made =
            fs.create_dir_all(Path::new("/store")).and_then(|()| fs.sync_dir(Path::new("/")));
        made.expect("creating a directory on an empty disk should succeed");
        Disks { files, engine: Arc::new(MemoryEngine::with_journal()) }
    }

    fn files(&self) -> &Files {
        &self.files
    }

    fn files_mut(&mut self) -> &mut Files {
        &mut self.files
    }

    fn crash(&mut self) {
        self.files.crash();
        self.engine = Arc::new(self.engine.crash(self.files.rng()));
    }

    fn outlive(&mut self) {
        if self.files.is_doomed() {
            self.crash();
        }
    }

    fn copy(&mut self) -> Disks {
        let files = self.files.copy();
        Disks { files, engine: Arc::new(self.engine.crash(self.files.rng())) }
    }
}
