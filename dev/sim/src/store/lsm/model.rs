//! A model of an engine: its current pairs, and the states to which a crash may revert it.
//!
//! A state is kept as a fingerprint, which is the XOR of the hashes of its pairs. A write updates
//! the fingerprint without visiting the other pairs.

use std::collections::{BTreeMap, VecDeque};

use engine::{ColumnFamily, Engine, Op};
use types::{Bytes, KeyRange};

use crate::{
    checker::{Verdict, Violation},
    hash::{fingerprint, mix},
};

/// The pairs of all column families.
pub(super) type Content = BTreeMap<(ColumnFamily, Bytes), Bytes>;

/// The expected content of one engine.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    content: Content,
    /// The fingerprint of the newest state that the engine has reported as durable.
    durable: u64,
    /// The sequence number and the resulting fingerprint of each later batch.
    pending: VecDeque<(u64, u64)>,
}

impl Model {
    /// Applies the batch with the sequence number `number`.
    pub(super) fn write(&mut self, number: u64, ops: Vec<Op>) {
        let mut state = self.pending.back().map_or(self.durable, |(_, state)| *state);
        for op in ops {
            match op {
                Op::Put(cf, key, value) => {
                    state ^= self.remove(cf, &key) ^ hash(cf, &key, &value);
                    self.content.insert((cf, key), value);
                }
                Op::Delete(cf, key) => state ^= self.remove(cf, &key),
                Op::DeleteRange(cf, range) => {
                    for key in self.keys_in(cf, &range) {
                        state ^= self.remove(cf, &key);
                    }
                }
            }
        }
        self.pending.push_back((number, state));
    }

    /// Records that all batches up to the sequence number `durable` must survive a crash.
    pub(super) fn on_durable(&mut self, durable: u64) {
        while let Some(&(number, state)) = self.pending.front()
            && number <= durable
        {
            self.durable = state;
            self.pending.pop_front();
        }
    }

    /// Checks that a running engine holds exactly the written pairs.
    pub(super) fn check(&self, found: &Content) -> Verdict {
        if *found == self.content {
            return Ok(());
        }
        Err(Violation::new("engine reads match its writes", self.difference(found)))
    }

    /// Checks that a recovered engine holds a prefix of the batches, including the durable ones.
    /// The recovered state counts as durable, because the store truncates its log accordingly.
    pub(super) fn on_recovered(&mut self, found: Content) -> Verdict {
        let state = found.iter().fold(0, |state, ((cf, key), value)| state ^ hash(*cf, key, value));
        if state != self.durable && self.pending.iter().all(|(_, pending)| *pending != state) {
            let details = format!(
                "recovered neither the durable state nor one of the {} later states; {}",
                self.pending.len(),
                self.difference(&found)
            );
            return Err(Violation::new("engine keeps durable writes", details));
        }
        *self = Model { content: found, durable: state, pending: VecDeque::new() };
        Ok(())
    }

    /// Removes a pair, and returns its hash, or 0 if it did not exist.
    fn remove(&mut self, cf: ColumnFamily, key: &Bytes) -> u64 {
        self.content.remove(&(cf, key.clone())).map_or(0, |value| hash(cf, key, &value))
    }

    fn keys_in(&self, cf: ColumnFamily, range: &KeyRange) -> Vec<Bytes> {
        let keys = self.content.range((cf, range.start.clone())..).map(|(key, _)| key);
        let keys = keys.take_while(|(key_cf, key)| *key_cf == cf && range.contains(key));
        keys.map(|(_, key)| key.clone()).collect()
    }

    /// Describes one key whose value in `found` is not the last written value.
    fn difference(&self, found: &Content) -> String {
        let mut keys = self.content.keys().chain(found.keys());
        let key = keys.find(|key| self.content.get(key) != found.get(key));
        key.map_or_else(String::new, |key| {
            format!("{key:?} is {:?}, last written {:?}", found.get(key), self.content.get(key))
        })
    }
}

/// Reads all pairs of an engine.
pub(super) fn read_content(engine: &dyn Engine) -> engine::Result<Content> {
    let snapshot = engine.snapshot()?;
    let mut pairs = Vec::new();
    for cf in ColumnFamily::ALL {
        let mut iter = snapshot.scan(cf, &KeyRange::all())?;
        let mut is_valid = iter.seek_to_first()?;
        while is_valid {
            pairs.push(((cf, iter.key_bytes()), iter.value_bytes()));
            is_valid = iter.next()?;
        }
    }
    Ok(Content::from_iter(pairs))
}

fn hash(cf: ColumnFamily, key: &[u8], value: &[u8]) -> u64 {
    mix(mix(mix(fingerprint(key)) ^ cf as u64) ^ fingerprint(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CF: ColumnFamily = ColumnFamily::Default;

    /// Returns one pair for each letter in `keys`.
    fn content(keys: &str) -> Content {
        keys.bytes().map(|key| ((CF, vec![key].into()), Bytes::new())).collect()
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
            assert!(model().on_recovered(content(keys)).is_ok(), "{keys}");
        }
        for keys in ["", "a", "abc", "acd"] {
            assert!(model().on_recovered(content(keys)).is_err(), "{keys}");
        }
    }

    #[test]
    fn recovered_state_must_survive_the_next_crash() {
        let mut model = model();
        model.on_recovered(content("abcd")).unwrap();
        assert!(model.on_recovered(content("ab")).is_err());
    }

    #[test]
    fn running_engine_must_hold_the_newest_state() {
        assert!(model().check(&content("ad")).is_ok());
        assert!(model().check(&content("abcd")).is_err());
    }
}
