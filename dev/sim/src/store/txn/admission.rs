//! Drives a store's admission controller, like the server's request path.
//!
//! The few simulated clients cannot fill a window. A neighbour does that for them, by holding all
//! free grants from time to time.

use std::{
    cell::RefCell,
    future::poll_fn,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    pin::pin,
    rc::Rc,
    time::Duration,
};

use client::txn::{Command, TxnResponse, command::Reply};
use raftstore::{PeerView, shell::Views, store::WriteLimits};
use runtime::{
    Rng,
    wait::{self, Wait},
};
use storage::Storage;
use store_control::admission::{
    Client, Controller, Grant, Kind, Lane, Limits, Load, Now, Rejection, Work,
};
use types::{Bytes, RegionId, RequestContext, TimeStamp, marks::mutant};

use super::{TxnPort, port};
use crate::{counts::count, rng::pick};

/// The probability per tick that the neighbour releases its grants.
const RELEASE_PROBABILITY: f64 = 0.1;

/// The size that each mutation counts against the write limit.
const MUTATION_BYTES: u64 = 512;

/// The settings of a run whose stores are overloaded, and clean up locks.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct OverloadOptions {
    /// The probability per tick that the neighbour fills the window.
    surge_probability: f64,
    queue_bytes: u64,
    pub(super) lock_grace_period: Duration,
}

impl OverloadOptions {
    pub(in crate::store) fn sample(rng: &mut Rng) -> OverloadOptions {
        OverloadOptions {
            surge_probability: *pick(rng, &[0.01, 0.04]),
            queue_bytes: *pick(rng, &[8 << 10, 1 << 20]),
            lock_grace_period: Duration::from_millis(*pick(rng, &[1, 2_000, 900_000])),
        }
    }
}

/// The admission control of one store process.
pub(in crate::store) struct Admission {
    controller: RefCell<Controller<port::Sender<Result<Ticket, Rejection>>>>,
    neighbour: RefCell<Vec<Grant>>,
    options: Option<OverloadOptions>,
    port: TxnPort,
}

/// The permission to run a write. Dropping it admits the next one.
pub(in crate::store) struct Ticket(Rc<Admission>, Option<Grant>);

impl Admission {
    pub(in crate::store) fn new(port: TxnPort, options: Option<OverloadOptions>) -> Rc<Admission> {
        let write_queue_bytes = options.map_or(64 << 20, |options| options.queue_bytes);
        let limits = Limits { write_queue_bytes, read_queue_len: 0, read_threads: 1 };
        let controller = RefCell::new(Controller::new(limits));
        Rc::new(Admission { controller, neighbour: RefCell::default(), options, port })
    }

    pub(in crate::store) fn tick(self: &Rc<Self>, write_limits: WriteLimits, rng: &mut Rng) {
        let now = self.port.monotonic();
        let mut controller = self.controller.borrow_mut();
        if write_limits != WriteLimits::default() {
            controller.activate(now);
        }
        if controller.is_active() {
            controller.tick(now, Load { busy_percent: 100, write_limits, ..Load::default() });
        }

        if let Some(options) = self.options {
            let mut grants = self.neighbour.borrow_mut();
            if rng.chance(options.surge_probability) {
                let work = Work { cost: 8, ..Work::new(client(0), Kind::New, now) };
                grants.extend(std::iter::from_fn(|| controller.try_admit(Lane::Write, &work)));
            } else if rng.chance(RELEASE_PROBABILITY) {
                grants.drain(..).for_each(|grant| controller.release(grant, None));
            }
        }

        drop(controller);
        self.dispatch();
    }

    /// Runs the `handler` of `command` once it is admitted. `work` describes only its sender.
    pub(super) async fn serve(
        self: &Rc<Self>,
        storage: &Storage,
        (context, command): (RequestContext, &Command),
        work: Work,
        handler: impl Future<Output = storage::Result<TxnResponse>>,
    ) -> storage::Result<TxnResponse> {
        let Some((kind, start_ts, key)) = describe(command) else { return handler.await };
        let mut work = Work { kind, start_ts, region: context.region_id.0, ..work };
        work.arrival = self.port.monotonic();
        work.operation = BuildHasherDefault::<DefaultHasher>::new().hash_one((start_ts, key));
        if let Command::Prewrite(prewrite) = command {
            work.is_secondary = prewrite.mutations.iter().all(|it| it.key != prewrite.primary);
            work.bytes = MUTATION_BYTES * prewrite.mutations.len() as u64;
        }

        self.observe(&mut work);
        if work.kind == Kind::Background {
            count("admission_delayed_rollbacks");
            if mutant!("admission_skips_rollback_record") {
                return Ok(TxnResponse::ok(Reply::Done));
            }
        }

        let views = storage.raft().views();
        let view = views.find(context.region_id);
        if let Some(leader) = view.filter(|view| !view.is_leader()).and_then(|view| view.leader) {
            self.controller.borrow_mut().check_redirect(self.now(), &work, leader.id)?;
            return handler.await;
        }

        let mut ticket = Some(match (self.admit_write(views, work).await, key) {
            (Err(Rejection::Fail), Some(key))
                if storage.may_have_written(&context, key, start_ts).await? =>
            {
                self.admit_write(views, Work { kind: Kind::Finishing, ..work }).await?
            }
            (result, _) => result?,
        });

        // The holder of a lock may need the waiter's place to commit.
        let mut handler = pin!(handler);
        poll_fn(|cx| {
            let (poll, notes) = wait::observe(|| handler.as_mut().poll(cx));
            ticket.take_if(|_| notes.wait == Wait::Lock);
            poll
        })
        .await
    }

    /// See [`Controller::observe`].
    pub(in crate::store) fn observe(&self, work: &mut Work) {
        self.controller.borrow_mut().observe(work);
    }

    /// Waits until a write may start. A write that reaches the paced follower waits for it first.
    pub(in crate::store) async fn admit_write(
        self: &Rc<Self>,
        views: &Views,
        work: Work,
    ) -> Result<Ticket, Rejection> {
        let paced_store = self.controller.borrow().paced_store();
        let is_paced =
            |view: &PeerView| paced_store.is_some_and(|it| view.region.peer_on(it).is_some());
        if views.inspect(RegionId(work.region), is_paced) == Some(true) {
            drop(self.wait(Lane::Follower, work).await?);
        }
        self.wait(Lane::Write, work).await
    }

    async fn wait(self: &Rc<Self>, lane: Lane, work: Work) -> Result<Ticket, Rejection> {
        if let Some(grant) = self.controller.borrow_mut().try_admit(lane, &work) {
            return Ok(Ticket(Rc::clone(self), Some(grant)));
        }

        let (sender, receiver) = port::oneshot();
        let queued = self.controller.borrow_mut().enqueue(self.now(), lane, work, sender);
        if let Err((sender, rejection)) = queued {
            sender.send(Err(rejection));
        }
        self.dispatch();

        let decision = receiver.await.expect("the controller should decide every request");
        count(match decision {
            Ok(_) => "admission_waits",
            Err(Rejection::Resend) => "admission_resends",
            Err(Rejection::BackOff) => "admission_backoffs",
            Err(Rejection::Fail) => "admission_failures",
        });
        decision
    }

    fn dispatch(self: &Rc<Self>) {
        for lane in [Lane::Follower, Lane::Write] {
            let next = || self.controller.borrow_mut().next(self.now(), lane);
            while let Some((sender, grant)) = next() {
                sender.send(grant.map(|grant| Ticket(Rc::clone(self), Some(grant))));
            }
        }
    }

    fn now(&self) -> Now {
        let monotonic = self.port.monotonic();
        Now { monotonic, wall_ms: monotonic.as_millis() as u64 }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let grant = self.1.take().expect("a ticket should be dropped once");
        self.0.controller.borrow_mut().release(grant, None);
        self.0.dispatch();
    }
}

/// Returns the connection of a client. Clients share them, like the sessions of a TiDB server.
pub(in crate::store) fn client(number: usize) -> Client {
    Client::new(([10, 0, 0, 1], (number % 2) as u16).into(), None, "")
}

/// Returns the kind and the transaction of a write, and the first key of a prewrite or a rollback.
fn describe(command: &Command) -> Option<(Kind, TimeStamp, Option<&Bytes>)> {
    let new_if = |is_new| if is_new { Kind::New } else { Kind::Finishing };
    Some(match command {
        Command::Get { .. }
        | Command::BatchGet { .. }
        | Command::Scan { .. }
        | Command::Count { .. } => return None,
        Command::Prewrite(prewrite) => {
            let key = prewrite.mutations.first().map(|mutation| &mutation.key);
            (new_if(prewrite.for_update_ts == TimeStamp::ZERO), prewrite.start_ts, key)
        }
        Command::Lock(lock) => (new_if(lock.keys.contains(&lock.primary)), lock.start_ts, None),
        Command::Rollback { keys, start_ts } => (Kind::Rollback, *start_ts, keys.first()),
        Command::CheckStatus(check) => (Kind::Finishing, check.lock_ts, None),
        Command::Commit { start_ts, .. }
        | Command::Unlock { start_ts, .. }
        | Command::CheckSecondaries { start_ts, .. }
        | Command::Resolve { start_ts, .. }
        | Command::HeartBeat { start_ts, .. } => (Kind::Finishing, *start_ts, None),
    })
}
