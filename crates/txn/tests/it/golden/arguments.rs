//! Parses the arguments of golden script commands.

use std::error::Error as StdError;

use goldenscript::Argument;
use txn::commands::{Mutation, MutationOp};
use types::{Bytes, Deadline, KeyRange, TimeStamp};

use crate::support::bytes;

pub(crate) type Fallible<T> = Result<T, Box<dyn StdError>>;

/// The arguments that have not been consumed yet. Consume flags and options first, then timestamps,
/// then keys.
pub(crate) struct Arguments<'a>(Vec<&'a Argument>);

impl<'a> Arguments<'a> {
    pub(crate) fn new(all: &'a [Argument]) -> Arguments<'a> {
        Arguments(all.iter().collect())
    }

    /// Consumes the flag `name`, and returns true if it was present.
    pub(crate) fn flag(&mut self, name: &str) -> bool {
        let before = self.0.len();
        self.0.retain(|argument| !matches!(argument, Argument::Positional(word) if word == name));
        self.0.len() < before
    }

    /// Consumes all `name=` options and returns their values.
    pub(crate) fn options(&mut self, name: &str) -> Vec<&'a str> {
        let mut found = Vec::new();
        self.0.retain(|argument| match argument {
            Argument::KeyValue(key, value) if key == name => {
                found.push(value.as_str());
                false
            }
            _ => true,
        });
        found
    }

    /// Consumes all `name=` options and returns the last value.
    pub(crate) fn option(&mut self, name: &str) -> Option<&'a str> {
        self.options(name).pop()
    }

    pub(crate) fn key_option(&mut self, name: &str) -> Option<Bytes> {
        self.option(name).map(bytes)
    }

    pub(crate) fn key_options(&mut self, name: &str) -> Vec<Bytes> {
        self.options(name).into_iter().map(bytes).collect()
    }

    pub(crate) fn number(&mut self, name: &str, default: u64) -> Fallible<u64> {
        self.option(name).map_or(Ok(default), |number| Ok(number.parse()?))
    }

    /// Consumes the `name=` option as a timestamp. Returns zero if it is absent.
    pub(crate) fn ts_option(&mut self, name: &str) -> Fallible<TimeStamp> {
        self.option(name).map_or(Ok(TimeStamp::ZERO), parse_ts)
    }

    /// Consumes all `name=` options as start timestamps, for a read's `resolved` or `committed`
    /// list.
    pub(crate) fn txns(&mut self, name: &str) -> Fallible<Vec<u64>> {
        self.options(name).into_iter().map(|ts| Ok(parse_ts(ts)?.0)).collect()
    }

    /// Consumes the `from=` and `to=` options as a key range.
    pub(crate) fn range(&mut self) -> KeyRange {
        let mut bound = |name| self.key_option(name).unwrap_or_default();
        KeyRange { start: bound("from"), end: bound("to") }
    }

    /// Consumes the next positional argument as a timestamp.
    pub(crate) fn ts(&mut self) -> Fallible<TimeStamp> {
        let is_word = |argument: &&Argument| matches!(argument, Argument::Positional(_));
        let at = self.0.iter().position(is_word).ok_or("missing timestamp argument")?;
        match self.0.remove(at) {
            Argument::Positional(word) => parse_ts(word),
            other => Err(format!("invalid timestamp: {other}").into()),
        }
    }

    /// Consumes all remaining positional arguments as keys.
    pub(crate) fn keys(&mut self) -> Vec<Bytes> {
        let mut keys = Vec::new();
        self.0.retain(|argument| match argument {
            Argument::Positional(word) => {
                keys.push(bytes(word));
                false
            }
            _ => true,
        });
        keys
    }

    /// Consumes the only remaining positional argument as a key.
    pub(crate) fn key(&mut self) -> Fallible<Bytes> {
        let keys = self.keys();
        let [key] = &keys[..] else {
            return Err(format!("expected one key, got {}", keys.len()).into());
        };
        Ok(key.clone())
    }

    /// Consumes all remaining arguments as mutations: `a=1`, `insert/a=1`, `delete/a`, `lock/a` or
    /// `check-not-exists/a`. The option `deadline=` applies to all values.
    pub(crate) fn mutations(&mut self) -> Fallible<Vec<Mutation>> {
        let deadline = Deadline::from_wire(self.ts_option("deadline")?.0);
        let mutation = |argument: &'a Argument| {
            let (name, value) = match argument {
                Argument::KeyValue(name, value) => (name, Some(parse_value(value)?)),
                Argument::Positional(name) => (name, None),
                other => return Err(format!("invalid mutation: {other}").into()),
            };

            let (op, key) = name.split_once('/').unwrap_or(("put", name));
            let op = match (op, &value) {
                ("put", Some(_)) => MutationOp::Put,
                ("insert", Some(_)) => MutationOp::Insert,
                ("delete", None) => MutationOp::Del,
                ("lock", None) => MutationOp::Lock,
                ("check-not-exists", None) => MutationOp::CheckNotExists,
                _ => return Err(format!("invalid mutation: {argument}").into()),
            };
            let deadline = deadline.filter(|_| value.is_some());
            let value = value.unwrap_or_default();
            Ok(Mutation { op, key: bytes(key), value, deadline, ..Mutation::default() })
        };

        self.0.drain(..).map(mutation).collect()
    }

    /// Returns an error if any argument was not consumed.
    pub(crate) fn finish(self) -> Fallible<()> {
        self.0
            .first()
            .map_or(Ok(()), |unconsumed| Err(format!("unexpected argument: {unconsumed}").into()))
    }
}

/// Parses a timestamp: `12`, `5ms` for five milliseconds, or `max`.
pub(crate) fn parse_ts(text: &str) -> Fallible<TimeStamp> {
    match text.strip_suffix("ms") {
        _ if text == "max" => Ok(TimeStamp::MAX),
        Some(ms) => Ok(TimeStamp::compose(ms.parse()?, 0)),
        None => Ok(TimeStamp(text.parse()?)),
    }
}

/// Parses a value. `size/300` generates a 300-byte value, and any other text is used literally.
fn parse_value(text: &str) -> Fallible<Bytes> {
    match text.strip_prefix("size/") {
        Some(size) => Ok(vec![b'x'; size.parse()?].into()),
        None => Ok(bytes(text)),
    }
}
