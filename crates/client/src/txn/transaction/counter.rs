//! Counters, which are keys with a decimal integer as their value.
//!
//! `add` locks its key pessimistically, also in an optimistic transaction. Writers of one counter
//! therefore queue at the store instead of conflicting, and each of them learns its sum at once.

use std::time::Duration;

use types::{Bytes, Code, key::display};

use super::Transaction;
use crate::{
    Error, Result,
    txn::{
        buffer::{Entry, Expiry, Value},
        lock::{self, LockIntent},
    },
};

impl Transaction {
    /// Returns the lock request that must precede [`Transaction::add`], if any.
    pub fn add_plan(&self, key: &Bytes) -> Option<lock::Plan> {
        if self.buffered_pair(key).is_some() {
            return None;
        }
        self.lock_plan([key.clone()], LockIntent::Values)
    }

    /// Adds `delta` to the counter `key`, and returns the sum. An existing key keeps its deadline. A
    /// missing key counts as 0, and gets `ttl`.
    ///
    /// # Errors
    /// Returns [`Code::InvalidCounter`] if the value is not a counter or the sum overflows, and
    /// [`Code::InvalidRequest`] for an invalid TTL. The key is then unchanged.
    ///
    /// # Panics
    /// Panics if the request of [`Transaction::add_plan`] has not succeeded.
    pub fn add(&mut self, key: Bytes, delta: i64, ttl: Option<Duration>) -> Result<i64> {
        let created = Value::new("0".into(), Expiry::from_ttl(ttl), self.start_ts)?;
        let entry = self.buffer.get(&key).filter(|entry| **entry != Entry::Lock);
        let is_from_lock = entry.is_none();
        let old = match entry {
            Some(entry) => entry.value().cloned(),
            None => {
                let locked =
                    self.locked_pair(&key).expect("the driver should run `add_plan` first");
                locked.map(|pair| Value {
                    bytes: pair.value,
                    deadline: pair.deadline,
                    is_relative: false,
                })
            }
        };
        let old = old.unwrap_or(created);

        let sum = checked_sum(&old.bytes, delta).map_err(|reason| {
            let message = format!("cannot add {delta} to key {}: {reason}", display(&key));
            Error::refused(Code::InvalidCounter, message)
        })?;
        if is_from_lock {
            self.counters.insert(key.clone());
        }
        self.put_value(key, Value { bytes: sum.to_string().into(), ..old });
        Ok(sum)
    }
}

/// Returns the sum of a counter's value and `delta`, or the reason why there is none.
fn checked_sum(value: &[u8], delta: i64) -> Result<i64, String> {
    let number = str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok());

    // As in Redis, "007" and "+7" are text, because the sum would silently lose their form.
    let Some(number) = number.filter(|number| number.to_string().as_bytes() == value) else {
        return Err("its value is not a plain decimal 64-bit integer".to_owned());
    };
    number.checked_add(delta).ok_or_else(|| format!("its value {number} would overflow"))
}
