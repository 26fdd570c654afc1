//! What runs on the machines of this world, stores and schedulers, and what their disks keep.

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

/// What a store answers a write: what was there before, 0 for nothing.
pub(super) type Answer = u64;

/// What a process may do.
pub(super) type Hands<'a> = Context<'a, Process>;

/// What runs on a machine.
pub(super) enum Process {
    /// A store.
    Store(Box<StoreProcess>),
    /// A scheduler.
    Scheduler(Box<SchedulerProcess<Process>>),
}

/// What happens to a process.
pub(super) enum Input {
    /// To a store.
    Store(Event),
    /// To a scheduler.
    Scheduler(scheduler::Input<Process>),
}

/// What one machine sends to another.
#[derive(Clone)]
pub(super) enum Mail {
    /// A store to another.
    OfStore(Letter),
    /// A scheduler to another.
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
                unreachable!("machines keep their roles")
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
    /// The applier of a store does nothing before `until`.
    pub(super) fn stall_applier(&mut self, until: Time) {
        if let Process::Store(store) = self {
            store.applier_stalled_until = until;
        }
    }
}

/// A scheduler has done something. It ends if it can't go on, or is no member any more.
pub(super) fn goes_on(done: ::scheduler::Result<()>, context: &mut Hands<'_>) {
    let Err(error) = done else { return };
    let machine = context.machine();
    if matches!(error, ::scheduler::Error::MemberGone { .. })
        && context.outside.members.hears_that_it_left(machine)
    {
        context.stop();
    } else {
        fails(context, "the scheduler goes on", &error.to_string());
    }
}

/// An operation of the disk has failed, or a process says that it can't go on. It ends.
pub(super) fn fails(context: &mut Hands<'_>, property: &'static str, error: &str) {
    let machine = context.machine();
    context.line(|| format!("{property}: {error}"));
    if !context.disk.files.is_doomed() {
        context.outside.judge.fails(property, format!("m{machine}: {error}"));
    }
    context.stop();
}

/// The files and the engine of a machine.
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
        made.expect("an empty disk takes a folder");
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
