//! A model of an engine: its current pairs, and the states to which a crash may revert it.
//!
//! Each batch that is not durable keeps the values that it replaced, so that a recovery can undo it.
//! The comparisons skip the ranges that the engine reports as corrupt, if corruption was injected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use engine::{ColumnFamily, Engine, Op};
use types::{Bytes, KeyRange};

use crate::{
    checker::{Verdict, Violation},
    store::corruption::readable_ranges,
};

type Key = (ColumnFamily, Bytes);

/// The values that a batch replaced, in the order of its operations.
type Undo = Vec<(Key, Option<Bytes>)>;

/// The readable pairs of an engine.
#[derive(Debug)]
pub(super) struct Content {
    pairs: BTreeMap<Key, Bytes>,
    corrupt: Vec<KeyRange>,
}

impl Content {
    /// Returns true if `key` is readable and does not have the value `expected`.
    fn contradicts(&self, key: &Key, expected: Option<&Bytes>) -> bool {
        let is_corrupt =
            key.0 != ColumnFamily::Meta && self.corrupt.iter().any(|range| range.contains(&key.1));
        !is_corrupt && self.pairs.get(key) != expected
    }
}

/// The expected content of one engine.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    content: BTreeMap<Key, Bytes>,
    /// The batches that the engine has not reported as durable, with their sequence numbers.
    pending: VecDeque<(u64, Undo)>,
    /// The pairs of failed writes that bypassed the order of batches. A crash may keep them.
    in_doubt: Vec<(Key, Bytes)>,
    /// The puts of each stage that may exist, by name.
    pub(super) stages: BTreeMap<String, Vec<Op>>,
}

impl Model {
    /// Applies the batch with the sequence number `number`.
    pub(super) fn write(&mut self, number: u64, ops: Vec<Op>) {
        let mut undo = Undo::new();
        for op in ops {
            match op {
                Op::Put(cf, key, value) => undo.push(self.replace((cf, key), Some(value))),
                Op::Delete(cf, key) => undo.push(self.replace((cf, key), None)),
                Op::DeleteRange(cf, range) => {
                    for key in self.keys_in(cf, &range) {
                        undo.push(self.replace((cf, key), None));
                    }
                }
            }
        }
        self.pending.push_back((number, undo));
    }

    /// Applies the puts of [`Engine::write_through`], which no crash may undo once it has succeeded.
    pub(super) fn write_through(&mut self, ops: Vec<Op>, has_succeeded: bool) {
        for op in ops {
            let Op::Put(cf, key, value) = op else { panic!("only puts can be written through") };
            if has_succeeded {
                self.in_doubt.retain(|((_, doubted), _)| *doubted != key);
                self.content.insert((cf, key), value);
            } else {
                self.in_doubt.push(((cf, key), value));
            }
        }
    }

    /// Records that all batches up to the sequence number `durable` must survive a crash.
    pub(super) fn on_durable(&mut self, durable: u64) {
        while self.pending.pop_front_if(|(number, _)| *number <= durable).is_some() {}
    }

    /// Checks that a running engine holds exactly the written pairs.
    pub(super) fn check(&self, found: &Content) -> Verdict {
        let Some(key) = self.differences(found).pop_first() else { return Ok(()) };
        Err(Violation::new("engine reads match its writes", self.describe(&key, found)))
    }

    /// Checks that a recovered engine holds a prefix of the batches, including the durable ones.
    /// The recovered state counts as durable, because the store truncates its log accordingly.
    pub(super) fn on_recovered(&mut self, found: &Content) -> Verdict {
        let in_doubt = std::mem::take(&mut self.in_doubt).into_iter();
        self.content.extend(in_doubt.filter(|(key, value)| found.pairs.get(key) == Some(value)));

        let mut differences = self.differences(found);
        while let Some(key) = differences.first() {
            let Some((_, undo)) = self.pending.pop_back() else {
                let key = self.describe(key, found);
                let details = format!("recovered neither the durable state nor a later one; {key}");
                return Err(Violation::new("engine keeps durable writes", details));
            };
            for (key, value) in undo.into_iter().rev() {
                if found.contradicts(&key, value.as_ref()) {
                    differences.insert(key.clone());
                } else {
                    differences.remove(&key);
                }
                self.replace(key, value);
            }
        }
        self.pending.clear();
        Ok(())
    }

    /// Sets or removes a value. Returns the key and its previous value.
    fn replace(&mut self, key: Key, value: Option<Bytes>) -> (Key, Option<Bytes>) {
        let previous = match value {
            Some(value) => self.content.insert(key.clone(), value),
            None => self.content.remove(&key),
        };
        (key, previous)
    }

    fn keys_in(&self, cf: ColumnFamily, range: &KeyRange) -> Vec<Bytes> {
        let keys = self.content.range((cf, range.start.clone())..).map(|(key, _)| key);
        let keys = keys.take_while(|(key_cf, key)| *key_cf == cf && range.contains(key));
        keys.map(|(_, key)| key.clone()).collect()
    }

    /// Returns the readable keys whose value in `found` is not the model's.
    fn differences(&self, found: &Content) -> BTreeSet<Key> {
        if found.pairs == self.content {
            return BTreeSet::new();
        }
        let keys = self.content.keys().chain(found.pairs.keys());
        keys.filter(|key| found.contradicts(key, self.content.get(key))).cloned().collect()
    }

    fn describe(&self, key: &Key, found: &Content) -> String {
        format!("{key:?} is {:?}, expected {:?}", found.pairs.get(key), self.content.get(key))
    }
}

/// Reads all pairs of an engine. If a bit was flipped in its files, everything outside the ranges
/// that the engine reports as corrupt must be readable.
pub(super) fn read_content(engine: &dyn Engine, flipped_bits: usize) -> engine::Result<Content> {
    let corrupt_ranges = || if flipped_bits > 0 { engine.corrupt_ranges() } else { Vec::new() };
    loop {
        let corrupt = corrupt_ranges();
        match read_pairs(engine, &corrupt) {
            Err(error) if error.is_corrupt_data() && corrupt_ranges() != corrupt => {}
            pairs => return Ok(Content { pairs: pairs?, corrupt }),
        }
    }
}

fn read_pairs(engine: &dyn Engine, corrupt: &[KeyRange]) -> engine::Result<BTreeMap<Key, Bytes>> {
    let snapshot = engine.snapshot()?;
    let mut pairs = Vec::new();
    for cf in ColumnFamily::ALL {
        for range in readable_ranges(if cf == ColumnFamily::Meta { &[] } else { corrupt }) {
            let mut iter = snapshot.scan(cf, &range)?;
            let mut is_valid = iter.seek_to_first()?;
            while is_valid {
                pairs.push(((cf, iter.key_bytes()), iter.value_bytes()));
                is_valid = iter.next()?;
            }
        }
    }
    Ok(BTreeMap::from_iter(pairs))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CF: ColumnFamily = ColumnFamily::Default;

    /// Returns one pair for each letter in `keys`.
    fn content(keys: &str) -> Content {
        let pairs = keys.bytes().map(|key| ((CF, vec![key].into()), Bytes::new())).collect();
        Content { pairs, corrupt: Vec::new() }
    }

    /// Returns a model that has passed through the states a, ab (durable), abcd and ad.
    fn model() -> Model {
        let put = |key: &'static str| Op::Put(CF, key.into(), Bytes::new());
        let mut model = Model::default();
        model.write(1, vec![put("a")]);
        model.write(2, vec![put("a"), put("b")]);
        model.write(3, vec![put("c"), put("d")]);
        model
            .write(4, vec![Op::DeleteRange(CF, KeyRange::new(Bytes::from("b"), Bytes::from("d")))]);
        model.on_durable(2);
        model
    }

    #[test]
    fn recovery_must_yield_a_prefix_with_all_durable_batches() {
        for keys in ["ab", "abcd", "ad"] {
            assert!(model().on_recovered(&content(keys)).is_ok(), "{keys}");
        }
        for keys in ["", "a", "abc", "acd"] {
            assert!(model().on_recovered(&content(keys)).is_err(), "{keys}");
        }
    }

    #[test]
    fn recovered_state_must_survive_the_next_crash() {
        let mut model = model();
        model.on_recovered(&content("abcd")).unwrap();
        assert!(model.on_recovered(&content("ab")).is_err());
    }

    #[test]
    fn corruption_excuses_only_its_own_range() {
        let without_a = |keys| Content { corrupt: vec![KeyRange::new("a", "b")], ..content(keys) };
        assert!(model().check(&without_a("d")).is_ok());
        assert!(model().check(&without_a("")).is_err());
        assert!(model().on_recovered(&without_a("bcd")).is_ok());
        assert!(model().on_recovered(&without_a("bc")).is_err());
    }

    #[test]
    fn running_engine_must_hold_the_newest_state() {
        assert!(model().check(&content("ad")).is_ok());
        assert!(model().check(&content("abcd")).is_err());
    }
}
