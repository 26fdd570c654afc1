//! A write batch expressed in MVCC terms: locks, write records and values.

use engine::VERSION_BYTES;
use types::{Bytes, Cf, Modify, TimeStamp, key};

use crate::{
    layout::{self, Key},
    lock::Lock,
    write::Write,
};

/// An ordered list of modifications that is applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    modifies: Vec<Modify>,
}

impl Changes {
    /// Creates an empty list.
    pub fn new() -> Changes {
        Changes::default()
    }

    /// Sets the lock on `key`, replacing any existing lock.
    pub fn put_lock(&mut self, key: &Key, lock: &Lock) {
        self.put(Cf::Lock, key.encoded().clone(), lock.encode());
    }

    /// Releases `lock`, which the caller has loaded from `key`. The other holders of a shared lock
    /// keep their locks.
    pub fn release_lock(&mut self, key: &Key, lock: &Lock) {
        self.replace_lock(key, lock.remainder());
    }

    /// Sets the lock record of `key`, or removes the record if `lock` is `None`.
    pub(crate) fn replace_lock(&mut self, key: &Key, lock: Option<Lock>) {
        match lock {
            Some(lock) => self.put_lock(key, &lock),
            None => self.delete_lock(key),
        }
    }

    /// Removes the lock record of `key`, with all its holders.
    pub fn delete_lock(&mut self, key: &Key) {
        self.delete(Cf::Lock, key.encoded().clone());
    }

    /// Stores a write record for `key` at `commit_ts`, replacing any existing record at that
    /// timestamp.
    pub fn put_write(&mut self, key: &Key, commit_ts: TimeStamp, write: &Write) {
        self.put(Cf::Write, key.at(commit_ts), write.encode());
    }

    /// Like [`put_write`](Changes::put_write), for a user key that has not been encoded.
    pub(crate) fn put_write_of(&mut self, user_key: &[u8], commit_ts: TimeStamp, write: &Write) {
        let mut stored = Vec::with_capacity(key::encoded_len(user_key.len()) + VERSION_BYTES);
        key::encode_into(user_key, &mut stored);
        stored.extend(layout::version(commit_ts).to_be_bytes());
        self.put(Cf::Write, stored.into(), write.encode());
    }

    /// Removes the write record of `key` at `commit_ts`.
    pub fn delete_write(&mut self, key: &Key, commit_ts: TimeStamp) {
        self.delete(Cf::Write, key.at(commit_ts));
    }

    /// Stores the value that transaction `start_ts` writes to `key` in the `default` column family.
    pub fn put_value(&mut self, key: &Key, start_ts: TimeStamp, value: Bytes) {
        self.put(Cf::Default, key.at(start_ts), value);
    }

    /// Removes the value that transaction `start_ts` wrote to `key` from the `default` column
    /// family.
    pub fn delete_value(&mut self, key: &Key, start_ts: TimeStamp) {
        self.delete(Cf::Default, key.at(start_ts));
    }

    /// Returns the number of modifications.
    pub fn len(&self) -> usize {
        self.modifies.len()
    }

    /// Returns true if there are no modifications.
    pub fn is_empty(&self) -> bool {
        self.modifies.is_empty()
    }

    /// Returns the modifications, ready to be proposed to Raft.
    pub fn into_modifies(self) -> Vec<Modify> {
        self.modifies
    }

    fn put(&mut self, cf: Cf, key: Bytes, value: Bytes) {
        self.modifies.push(Modify::Put { cf, key, value });
    }

    fn delete(&mut self, cf: Cf, key: Bytes) {
        self.modifies.push(Modify::Delete { cf, key });
    }
}
