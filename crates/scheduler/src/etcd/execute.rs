//! Evaluates a transaction without changing the state.
//!
//! Writes go to an overlay that later operations read through. A rejection at any point therefore
//! leaves nothing to undo. Reads at an old revision use an overlay too, built from the previous
//! pairs in the history.

use std::{cmp::Ordering, collections::BTreeMap, sync::Arc};

use types::{Bytes, marks::mutant};

use super::{
    Change, Compare, Delete, Etcd, Field, KeyValue, Keys, Mutation, Op, Outcome, Put, Range,
    Rejection, Relation, Revision, Sort, SortTarget, Tenant, Txn,
    limits::{DATA_BYTES_MAX, RESPONSE_BYTES_MAX, VISITS_MAX},
};

/// Pairs that replace the stored ones. `None` hides a key.
type Overlay = BTreeMap<Bytes, Option<Arc<KeyValue>>>;

impl Etcd {
    /// Evaluates a validated transaction. Returns its outcome and, if it writes, the change that
    /// the caller must commit next. Reads and comparisons also see the unstored pairs in `views`.
    ///
    /// # Errors
    /// Returns the reason if an operation fails or the transaction exceeds a limit.
    pub fn evaluate(
        &self,
        views: &[Arc<KeyValue>],
        tenant: Tenant<'_>,
        txn: &Txn,
    ) -> Result<(Outcome, Option<Change>), Rejection> {
        let mut draft = Draft {
            etcd: self,
            views,
            tenant,
            written: Overlay::new(),
            mutations: Vec::new(),
            data_bytes: self.data_bytes,
            response_bytes: 0,
            visits: 0,
        };
        let outcome = draft.txn(txn)?;

        // A transaction that adds no data succeeds even above the limit.
        if draft.data_bytes > DATA_BYTES_MAX.max(self.data_bytes) {
            return Err(Rejection::NoSpace);
        }

        let revision = draft.revision();
        let mutations = draft.mutations;
        Ok((outcome, (!mutations.is_empty()).then_some(Change::Write { revision, mutations })))
    }
}

/// A transaction in progress.
struct Draft<'a> {
    etcd: &'a Etcd,
    views: &'a [Arc<KeyValue>],
    tenant: Tenant<'a>,
    written: Overlay,
    mutations: Vec<Mutation>,
    /// The total size of the keys after the mutations.
    data_bytes: usize,
    response_bytes: usize,
    visits: usize,
}

impl Draft<'_> {
    fn txn(&mut self, txn: &Txn) -> Result<Outcome, Rejection> {
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded = succeeded && self.holds(compare)?;
        }

        let branch = if succeeded { &txn.success } else { &txn.failure };
        let outcomes = branch.iter().map(|op| match op {
            Op::Range(range) => self.range(range),
            Op::Put(put) => self.put(put),
            Op::Delete(delete) => self.delete(delete),
            Op::Txn(nested) => self.txn(nested),
        });
        Ok(Outcome::Txn { succeeded, outcomes: outcomes.collect::<Result<_, _>>()? })
    }

    fn holds(&mut self, Compare { keys, relation, field }: &Compare) -> Result<bool, Rejection> {
        let holds_for = |kv: &KeyValue| {
            let ordering = match field {
                Field::Version(version) => kv.version.cmp(version),
                Field::Create(revision) => kv.create_revision.cmp(revision),
                Field::Mod(revision) => kv.mod_revision.cmp(revision),
                Field::Value(value) => kv.value.cmp(value),
                Field::Lease(lease) => kv.lease.cmp(lease),
            };
            match relation {
                Relation::Equal => ordering.is_eq(),
                Relation::NotEqual => ordering.is_ne(),
                Relation::Less => ordering.is_lt(),
                Relation::Greater => ordering.is_gt(),
            }
        };

        let kvs = self.with_views(self.scan(&Overlay::new(), keys), keys);
        self.visit(kvs.len())?;
        if kvs.is_empty() {
            // A missing key has zeros in its numeric fields, but no value.
            return Ok(!matches!(field, Field::Value(_)) && holds_for(&KeyValue::default()));
        }
        Ok(kvs.iter().all(|kv| holds_for(kv)))
    }

    fn range(&mut self, range: &Range) -> Result<Outcome, Rejection> {
        let kvs = match range.revision {
            None => self.scan(&self.written, &range.keys),
            Some(revision) => {
                let overlay = self.rewind(revision, &range.keys)?;
                self.scan(&overlay, &range.keys)
            }
        };
        let mut kvs = self.with_views(kvs, &range.keys);
        let count = kvs.len();
        self.visit(count)?;

        kvs.retain(|kv| {
            !range.count_only
                && range.created.contains(&kv.create_revision)
                && range.modified.contains(&kv.mod_revision)
        });
        // The sort is stable, so pairs with equal fields stay in key order.
        kvs.sort_by(|a, b| match range.sort {
            Sort::Ascending(target) => order(target, a, b),
            Sort::Descending(target) => order(target, b, a),
        });
        let more = kvs.len() > range.limit;
        kvs.truncate(range.limit);

        if range.keys_only {
            for kv in &mut kvs {
                *kv = Arc::new(KeyValue { value: Bytes::new(), ..KeyValue::clone(kv) });
            }
        }
        self.respond_with(&kvs)?;
        Ok(Outcome::Range { revision: self.revision(), kvs, count, more })
    }

    fn put(&mut self, put: &Put) -> Result<Outcome, Rejection> {
        // Validation ensures that no earlier operation has changed this key.
        let prev = self.etcd.keys.get(&put.key);
        let kept = || prev.ok_or(Rejection::KeyNotFound);
        let lease = match put.lease {
            Some(0) => 0,
            Some(id) => self.etcd.lease(id, self.tenant).map(|_| id)?,
            None => kept()?.lease,
        };
        let value = match &put.value {
            // A slice of the request would keep the whole request in memory.
            Some(value) => Bytes::copy_from_slice(value),
            None => kept()?.value.clone(),
        };

        let key = Bytes::copy_from_slice(&put.key);
        let kv = KeyValue::after_put(prev, self.etcd.revision + 1, &key, &value, lease);
        self.data_bytes = self.data_bytes + kv.bytes() - prev.map_or(0, |prev| prev.bytes());
        self.written.insert(key.clone(), Some(Arc::new(kv)));

        // The record omits a kept value, so that the request's size bounds the record's size.
        let value = put.value.is_some().then_some(value);
        self.mutations.push(Mutation::Put { key, value, lease });

        let prev_kv = prev.filter(|_| put.prev_kv).cloned();
        self.respond_with(prev_kv.as_slice())?;
        Ok(Outcome::Put { revision: self.revision(), prev_kv })
    }

    fn delete(&mut self, delete: &Delete) -> Result<Outcome, Rejection> {
        let kvs = self.scan(&self.written, &delete.keys);
        let deleted = kvs.len();
        self.visit(deleted)?;

        for kv in &kvs {
            self.data_bytes -= kv.bytes();
            self.written.insert(kv.key.clone(), None);
        }
        if deleted > 0 {
            self.mutations.push(Mutation::Delete(delete.keys.clone()));
        }

        let prev_kvs = if delete.prev_kv { kvs } else { Vec::new() };
        self.respond_with(&prev_kvs)?;
        Ok(Outcome::Delete { revision: self.revision(), deleted, prev_kvs })
    }

    /// Returns the overlay that takes `keys` back to `revision`.
    fn rewind(&mut self, revision: Revision, keys: &Keys) -> Result<Overlay, Rejection> {
        if revision > self.etcd.revision {
            return Err(Rejection::FutureRevision);
        }
        if revision < self.etcd.compacted {
            return Err(Rejection::Compacted);
        }

        let later = self.etcd.events_from(revision + 1);
        self.visit(later.len())?;
        let mut overlay = Overlay::new();
        for event in later.filter(|event| keys.contains(&event.kv.key)) {
            overlay.entry(event.kv.key.clone()).or_insert_with(|| event.prev_kv.clone());
        }
        Ok(overlay)
    }

    /// Returns the pairs in `keys` as seen through `overlay`, in key order.
    fn scan(&self, overlay: &Overlay, keys: &Keys) -> Vec<Arc<KeyValue>> {
        let stored = self.etcd.keys.range::<[u8], _>(keys.bounds());
        let stored = stored.filter(|(key, _)| !overlay.contains_key(*key)).map(|(_, kv)| kv);
        let replaced = overlay.range::<[u8], _>(keys.bounds()).filter_map(|(_, kv)| kv.as_ref());
        let mut kvs: Vec<_> = stored.chain(replaced).cloned().collect();
        if !overlay.is_empty() {
            kvs.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        }
        kvs
    }

    fn with_views(&self, mut kvs: Vec<Arc<KeyValue>>, keys: &Keys) -> Vec<Arc<KeyValue>> {
        for view in self.views.iter().filter(|view| keys.contains(&view.key)) {
            kvs.insert(kvs.partition_point(|kv| kv.key < view.key), Arc::clone(view));
        }
        kvs
    }

    fn revision(&self) -> Revision {
        self.etcd.revision + Revision::from(!self.mutations.is_empty())
    }

    /// Charges for a scan that found `count` pairs. The scan may also have skipped deleted keys.
    fn visit(&mut self, count: usize) -> Result<(), Rejection> {
        self.visits += count + self.written.len();
        if self.visits <= VISITS_MAX { Ok(()) } else { Err(Rejection::TooExpensive) }
    }

    fn respond_with(&mut self, kvs: &[Arc<KeyValue>]) -> Result<(), Rejection> {
        self.response_bytes += kvs.iter().map(|kv| kv.bytes()).sum::<usize>();
        if self.response_bytes <= RESPONSE_BYTES_MAX {
            Ok(())
        } else {
            Err(Rejection::ResponseTooLarge)
        }
    }
}

fn order(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create if mutant!("elections_are_ordered_by_key") => a.key.cmp(&b.key),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}
