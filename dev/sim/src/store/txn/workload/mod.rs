//! What the applications do: one transaction after the other, of every kind.
//!
//! | file | what | what must hold |
//! |---|---|---|
//! | `bank.rs` | money moves between accounts | none is lost |
//! | `lists.rs` | lists are read and appended to | snapshots explain what was read ([`check::append`]) |
//! | `registers.rs` | keys are read, written and swapped one by one | linearizability ([`check::history`]) |
//! | `watch.rs` | somebody looks at accounts, in the past or at followers | |
//! | `duty.rs` | of two people one is to stay on duty, and each looks whether the other does | locks prevent write skew |
//!
//! All of them are replayed as well (`judge.rs`).

pub(super) mod bank;
pub(super) mod duty;
pub(super) mod lists;
mod registers;
mod watch;

use std::{cell::RefCell, rc::Rc};

use client::{
    Result,
    txn::{CommitMode, Locking},
};
use runtime::Rng;
use types::{Bytes, TimeStamp};

use super::{
    client::Client,
    session::{Book, Session},
};
use crate::{
    rng::{index, pick, shuffle},
    store::options::Options,
};

/// The keys of users.
#[derive(Debug)]
pub(super) struct Keys {
    pub(super) accounts: Vec<Bytes>,
    pub(super) lists: Vec<Bytes>,
    pub(super) registers: Vec<Bytes>,
    pub(super) pairs: Vec<duty::Pair>,
}

impl Keys {
    /// Between the keys of those without transactions, so that their regions are cut in the same places.
    pub(super) fn draw(rng: &mut Rng, options: &Options) -> Keys {
        let mut draw = |count: usize, kind: char| -> Vec<Bytes> {
            let mut names: Vec<usize> = (0..options.keys).collect();
            shuffle(rng, &mut names);
            names.truncate(count);
            names.into_iter().map(|name| format!("k{name:04}{kind}").into()).collect()
        };
        let (accounts, lists, registers) =
            (draw(options.accounts, 'a'), draw(4, 'l'), draw(2, 'r'));
        let people = draw(6, 'p');
        let pairs = people.chunks_exact(2).zip(duty::Care::ALL);
        let pairs = pairs.map(|(people, care)| duty::Pair {
            people: [people[0].clone(), people[1].clone()],
            care,
        });
        Keys { accounts, lists, registers, pairs: pairs.collect() }
    }

    /// All of them.
    pub(super) fn all(&self) -> Vec<Bytes> {
        let people = self.pairs.iter().flat_map(|pair| &pair.people);
        let others = self.lists.iter().chain(&self.registers);
        self.accounts.iter().chain(others).chain(people).cloned().collect()
    }
}

/// The life of a client.
pub(super) async fn run(client: Rc<Client>, keys: Rc<Keys>, book: Rc<RefCell<Book>>) {
    loop {
        client.think().await;
        let kind = client.rng().range(0..11);
        // Whatever has gone wrong: it is in the book.
        let _ = match kind {
            0 => bank::look(&client, &keys, &book).await,
            1..4 => bank::transfer(&client, &keys, &book).await,
            4..7 => lists::change(&client, &keys, &book).await,
            7 | 8 => registers::use_one(&client, &keys, &book).await,
            9 => {
                watch::watch(&client, &keys, &book).await;
                Ok(())
            }
            _ => duty::change(&client, &keys, &book).await,
        };
    }
}

/// Has a key served, however long it takes: nobody's lock stays for ever.
pub(super) async fn serve(client: &Rc<Client>, key: &Bytes, book: &Rc<RefCell<Book>>) {
    loop {
        let mut txn =
            Session::begin(client, book, Locking::Pessimistic, CommitMode::TwoPhase).await;
        match txn.get_for_update(key).await {
            Ok(_) => {
                if txn.commit().await.is_ok() {
                    return;
                }
            }
            Err(_) => txn.rollback(),
        }
        client.sleep(20_000).await;
    }
}

/// A transaction of some kind.
async fn begin(client: &Rc<Client>, book: &Rc<RefCell<Book>>) -> Session {
    let locking =
        *pick(&mut client.rng(), &[Locking::Optimistic, Locking::Optimistic, Locking::Pessimistic]);
    begin_with(client, book, locking).await
}

async fn begin_with(client: &Rc<Client>, book: &Rc<RefCell<Book>>, locking: Locking) -> Session {
    let modes = [CommitMode::TwoPhase, CommitMode::Async, CommitMode::OnePhase];
    let mode = *pick(&mut client.rng(), &modes);
    Session::begin(client, book, locking, mode).await
}

/// Commits if everything before went well.
async fn end(txn: Session, done: Result<()>) -> Result<()> {
    match done {
        Ok(()) => txn.commit().await.map(|_| ()),
        Err(error) => {
            txn.rollback();
            Err(error)
        }
    }
}

/// So many of some keys, in any order.
fn some(client: &Client, keys: &[Bytes], most: usize) -> Vec<Bytes> {
    let mut keys = keys.to_vec();
    let rng = &mut client.rng();
    shuffle(rng, &mut keys);
    keys.truncate(1 + index(rng, most));
    keys
}

/// A number as it is stored: with the transaction that wrote it, so that no two values are alike.
fn value(number: u64, start_ts: TimeStamp) -> Bytes {
    let mut bytes = number.to_be_bytes().to_vec();
    bytes.extend(start_ts.0.to_be_bytes());
    bytes.into()
}

/// The number of a stored value.
pub(super) fn number(value: &Bytes) -> u64 {
    let (number, _) = value.split_first_chunk().expect("a stored value has a number");
    u64::from_be_bytes(*number)
}
