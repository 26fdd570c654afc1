//! Futures that the simulator polls: in the order in which they were woken, and only when an event has woken them.

use std::{
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
};

/// The client that a future belongs to, and with whom it ends; 0 in a store, which has only its own.
pub(in crate::store) type Owner = usize;

/// The body of a task.
pub(in crate::store) type Body = Pin<Box<dyn Future<Output = ()>>>;

struct Task {
    owner: Owner,
    body: Body,
    waker: Waker,
}

/// Those that were woken.
#[derive(Debug, Default)]
struct Woken {
    any: AtomicBool,
    tasks: Mutex<Vec<u64>>,
}

struct Bell {
    task: u64,
    woken: Arc<Woken>,
}

impl Wake for Bell {
    fn wake(self: Arc<Bell>) {
        self.woken.push(self.task);
    }
}

impl Woken {
    fn push(&self, task: u64) {
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        if !tasks.contains(&task) {
            tasks.push(task);
        }
        self.any.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> Vec<u64> {
        match self.any.swap(false, Ordering::Relaxed) {
            true => std::mem::take(&mut *self.tasks.lock().unwrap_or_else(PoisonError::into_inner)),
            false => Vec::new(),
        }
    }
}

/// Futures of one process, or of all clients.
#[derive(Default)]
pub(in crate::store) struct Tasks {
    tasks: BTreeMap<u64, Task>,
    woken: Arc<Woken>,
    last: u64,
}

impl Tasks {
    /// Begins with the next [`run`](Tasks::run).
    pub(in crate::store) fn spawn(&mut self, owner: Owner, body: Body) {
        self.last += 1;
        let bell = Bell { task: self.last, woken: Arc::clone(&self.woken) };
        self.woken.push(self.last);
        self.tasks.insert(self.last, Task { owner, body, waker: Waker::from(Arc::new(bell)) });
    }

    /// Nothing of an owner goes on.
    pub(in crate::store) fn end(&mut self, owner: Owner) {
        // Dropped one by one: what is dropped may wake others.
        let gone: Vec<u64> =
            self.tasks.iter().filter(|(_, task)| task.owner == owner).map(|(id, _)| *id).collect();
        for id in gone {
            drop(self.tasks.remove(&id));
        }
    }

    /// Whether [`run`](Tasks::run) has something to do.
    pub(in crate::store) fn is_woken(&self) -> bool {
        self.woken.any.load(Ordering::Relaxed)
    }

    /// Polls what was woken.
    pub(in crate::store) fn run(&mut self) {
        for id in self.woken.take() {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            if task.body.as_mut().poll(&mut Context::from_waker(&task.waker)).is_ready() {
                drop(self.tasks.remove(&id));
            }
        }
    }
}
