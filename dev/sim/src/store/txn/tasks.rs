//! A deterministic executor. It only polls futures that were woken, in the order of their wake-ups.

use std::{
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
};

use types::sync::Mutex;

/// The number of the client that owns a task. A client's tasks are dropped when the client crashes.
/// Tasks on a store use owner 0.
pub(in crate::store) type Owner = usize;

/// The future that a task runs.
pub(in crate::store) type Body = Pin<Box<dyn Future<Output = ()>>>;

struct Task {
    owner: Owner,
    body: Body,
    waker: Waker,
}

/// The queue of woken tasks.
#[derive(Debug, Default)]
struct Woken {
    any: AtomicBool,
    tasks: Mutex<Vec<u64>>,
}

struct TaskWaker {
    task: u64,
    woken: Arc<Woken>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<TaskWaker>) {
        self.woken.push(self.task);
    }
}

impl Woken {
    fn push(&self, task: u64) {
        let mut tasks = self.tasks.lock();
        if !tasks.contains(&task) {
            tasks.push(task);
        }
        self.any.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> Vec<u64> {
        if self.any.swap(false, Ordering::Relaxed) {
            std::mem::take(&mut *self.tasks.lock())
        } else {
            Vec::new()
        }
    }
}

/// The tasks of one store process, or of all clients.
#[derive(Default)]
pub(in crate::store) struct Tasks {
    tasks: BTreeMap<u64, Task>,
    woken: Arc<Woken>,
    last: u64,
}

impl Tasks {
    /// Adds a task. The task is first polled by the next call to [`run`](Tasks::run).
    pub(in crate::store) fn spawn(&mut self, owner: Owner, body: Body) {
        self.last += 1;
        let waker = TaskWaker { task: self.last, woken: Arc::clone(&self.woken) };
        self.woken.push(self.last);
        self.tasks.insert(self.last, Task { owner, body, waker: Waker::from(Arc::new(waker)) });
    }

    /// Drops all tasks of `owner`.
    pub(in crate::store) fn cancel(&mut self, owner: Owner) {
        // Drop the tasks one at a time, because dropping a task may wake other tasks.
        let cancelled: Vec<u64> =
            self.tasks.iter().filter(|(_, task)| task.owner == owner).map(|(id, _)| *id).collect();
        for id in cancelled {
            drop(self.tasks.remove(&id));
        }
    }

    /// Returns true if [`run`](Tasks::run) has tasks to poll.
    pub(in crate::store) fn is_woken(&self) -> bool {
        self.woken.any.load(Ordering::Relaxed)
    }

    /// Polls each woken task once.
    pub(in crate::store) fn run(&mut self) {
        for id in self.woken.take() {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            if task.body.as_mut().poll(&mut Context::from_waker(&task.waker)).is_ready() {
                drop(self.tasks.remove(&id));
            }
        }
    }
}
