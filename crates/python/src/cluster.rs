//! One process's connection to a cluster, and the objects that end when it closes.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use client::{Client, Options, RawClient, Security, TxnClient};
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, join_all},
};
use pyo3::prelude::*;
use tokio::{
    sync::{RwLock, RwLockMappedWriteGuard, RwLockReadGuard, RwLockWriteGuard, watch},
    time::{sleep, timeout},
};
use types::{KeyMode, KeyRange, sync::Mutex};

use crate::{
    call::Call,
    convert::{Failure, Hinted, rejected},
    process::Process,
};

/// How long closing waits for locks to be released. A cancelled lock wait lasts up to a second.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);

const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How often a client searches for the other kind of key. The mistake shows at once, whereas a correct
/// program should not pay for each of its misses.
const SEARCHES_MAX: u32 = 16;

pub(crate) struct Settings {
    pub(crate) endpoints: Vec<String>,
    pub(crate) options: Options,
    pub(crate) security: Security,
    pub(crate) keyspace: Option<String>,
}

/// Connects at the first call, so that creating it never blocks.
pub(crate) struct Cluster {
    pub(crate) process: &'static Process,
    settings: Arc<Settings>,
    clients: Mutex<Option<(Client, TxnClient)>>,
    connecting: tokio::sync::Mutex<()>,
    is_closed: watch::Sender<bool>,
    transactions: Slots,
    /// The snapshots, scans and watches.
    readers: Slots,
    searches_left: AtomicU32,
}

type Slots = Mutex<Vec<Weak<dyn Slot>>>;

trait Slot: Send + Sync {
    /// Drops the value as soon as no call uses it.
    fn clear(self: Arc<Self>) -> BoxFuture<'static, ()>;
}

impl<T: Send + Sync + 'static> Slot for RwLock<Option<T>> {
    fn clear(self: Arc<Self>) -> BoxFuture<'static, ()> {
        async move { *self.write().await = None }.boxed()
    }
}

impl Cluster {
    pub(crate) fn new(process: &'static Process, settings: &Arc<Settings>) -> Arc<Cluster> {
        let cluster = Arc::new(Cluster {
            process,
            settings: Arc::clone(settings),
            clients: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
            is_closed: watch::Sender::new(false),
            transactions: Slots::default(),
            readers: Slots::default(),
            searches_left: AtomicU32::new(SEARCHES_MAX),
        });
        register(&process.clusters, Arc::downgrade(&cluster));
        cluster
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.settings.options.call.timeout
    }

    pub(crate) async fn client(&self) -> Result<Client, Failure> {
        Ok(self.clients(true).await?.0)
    }

    pub(crate) async fn raw(&self) -> Result<RawClient, Failure> {
        Ok(self.client().await?.raw())
    }

    pub(crate) async fn txns(&self) -> Result<TxnClient, Failure> {
        Ok(self.clients(true).await?.1)
    }

    /// Connects if necessary. With `may_retry`, waits out an outage like any other call.
    pub(crate) async fn clients(&self, may_retry: bool) -> Result<(Client, TxnClient), Failure> {
        self.check_open()?;
        if let Some(clients) = &*self.clients.lock() {
            return Ok(clients.clone());
        }

        let after = self.timeout();
        let mut error = client::Error::Timeout { operation: "connect".into(), after, cause: None };
        let attempts = async {
            loop {
                match self.connect().await {
                    Err(failure) if may_retry && failure.is_retryable() => error = failure,
                    result => return Ok(result?),
                }
                sleep(CONNECT_RETRY_DELAY).await;
            }
        };
        let result = timeout(after, self.until_closed(attempts.boxed())).await;
        result.unwrap_or_else(|_| Err(error.into()))
    }

    async fn connect(&self) -> client::Result<(Client, TxnClient)> {
        let _turn = self.connecting.lock().await;
        if let Some(clients) = &*self.clients.lock() {
            return Ok(clients.clone());
        }

        let Settings { endpoints, options, security, keyspace } = &*self.settings;
        let mut client =
            Client::with_security(endpoints, options.clone(), security.clone()).await?;
        if let Some(name) = keyspace {
            client = client.with_keyspace(name).await?;
        }

        let txns = client.txn();
        Ok(self.clients.lock().insert((client, txns)).clone())
    }

    /// Returns a call that fails when the client closes. It must not write, because that failure
    /// would hide the outcome.
    pub(crate) fn call<T>(
        self: Arc<Self>,
        work: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Call::new(async move { self.until_closed(work).await })
    }

    async fn until_closed<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            () = self.closed() => Err(closed().into()),
            result = work => result,
        }
    }

    pub(crate) async fn closed(&self) {
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }

    pub(crate) fn check_open(&self) -> PyResult<()> {
        if *self.is_closed.borrow() { Err(closed()) } else { Ok(()) }
    }

    /// Adds a warning to `value` if `range` has only keys of the other kind.
    pub(crate) async fn hint<T>(
        &self,
        value: T,
        used: KeyMode,
        range: Option<KeyRange>,
    ) -> Hinted<T> {
        let left = &self.searches_left;
        let mut missed = None;
        if let Some(range) = range
            && left.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1)).is_ok()
            && let Ok(client) = self.client().await
        {
            missed = client.missed_key_mode(used, range).await;
        }
        Hinted { value, missed }
    }

    pub(crate) fn own_transaction(
        self: Arc<Self>,
        txn: client::Transaction,
    ) -> PyResult<Owned<client::Transaction>> {
        self.own(&self.transactions, txn)
    }

    pub(crate) fn own_reader<T: Send + Sync + 'static>(
        self: &Arc<Self>,
        reader: T,
    ) -> PyResult<Owned<T>> {
        self.own(&self.readers, reader)
    }

    fn own<T: Send + Sync + 'static>(
        self: &Arc<Self>,
        slots: &Slots,
        value: T,
    ) -> PyResult<Owned<T>> {
        let slot = Arc::new(RwLock::new(Some(value)));
        register(slots, Arc::downgrade(&slot) as Weak<dyn Slot>);

        // A concurrent close either has found the slot, or is visible here.
        self.check_open()?;
        Ok(Owned { slot, cluster: Arc::clone(self) })
    }

    /// Ends all calls and objects, and disconnects. Commits and raw writes finish.
    pub(crate) async fn close(self: Arc<Self>) {
        self.is_closed.send_replace(true);

        // Do not wait for a reader, because a signal handler may have interrupted its call.
        tokio::spawn(clear(&self.readers));
        self.drain(true).await;
        self.clients.lock().take();
    }

    /// Waits until all ended transactions have released their locks.
    pub(crate) async fn drain(&self, rolls_back: bool) {
        if rolls_back {
            clear(&self.transactions).await;
        }
        let clients = self.clients.lock().clone();
        if let Some((_, txns)) = clients {
            txns.idle().await;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let Some((_, txns)) = self.clients.lock().take() else { return };
        let draining = self.process.draining.try_read();
        self.process.runtime.spawn(async move {
            txns.idle().await;
            drop(draining);
        });
    }
}

/// Adds `item`, and forgets the dropped items in amortized constant time.
fn register<T: ?Sized>(list: &Mutex<Vec<Weak<T>>>, item: Weak<T>) {
    let mut list = list.lock();
    if list.len() == list.capacity() {
        list.retain(|item| item.strong_count() > 0);
        let live = list.len();
        list.reserve(live);
    }
    list.push(item);
}

fn clear(slots: &Slots) -> BoxFuture<'static, ()> {
    join_all(slots.lock().iter().filter_map(Weak::upgrade).map(Slot::clear)).map(drop).boxed()
}

pub(crate) fn closed() -> PyErr {
    rejected("the client is closed", "create a new client")
}

/// An object until it ends or its client closes. Reads run concurrently, and other calls one at a time.
pub(crate) struct Owned<T> {
    pub(crate) slot: Arc<RwLock<Option<T>>>,
    pub(crate) cluster: Arc<Cluster>,
}

impl<T> Clone for Owned<T> {
    fn clone(&self) -> Owned<T> {
        Owned { slot: Arc::clone(&self.slot), cluster: Arc::clone(&self.cluster) }
    }
}

impl<T: Send + Sync + 'static> Owned<T> {
    pub(crate) async fn read(&self) -> PyResult<RwLockReadGuard<'_, T>> {
        RwLockReadGuard::try_map(self.slot.read().await, Option::as_ref).map_err(|_| ended())
    }

    pub(crate) async fn write(&self) -> PyResult<RwLockMappedWriteGuard<'_, T>> {
        RwLockWriteGuard::try_map(self.slot.write().await, Option::as_mut).map_err(|_| ended())
    }

    pub(crate) fn end(&self) {
        drop(self.cluster.process.start(Arc::clone(&self.slot).clear()));
    }
}

pub(crate) fn ended() -> PyErr {
    rejected(
        "the transaction or snapshot has ended",
        "use it and its scans inside its `with` block",
    )
}
