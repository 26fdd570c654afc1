//! A region label rule, with its validation and its encoding in the log.

use types::{
    KeyRange,
    codec::{DecodeError, Reader, Writer},
    key,
    limits::BOUND_BYTES_MAX,
};

use super::{ALLOW, DENY, MERGE_OPTION, SCHEDULE};
use crate::{Error, Result};

/// The maximum length of a rule ID. TiDB's IDs hold three names of up to 64 characters each.
const ID_BYTES_MAX: usize = 1024;

/// A set of labels for some key ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelRule {
    /// The unique ID of the rule.
    pub id: String,
    /// The priority. If overlapping rules have the same label key, the highest index wins.
    pub index: i64,
    /// The labels.
    pub labels: Vec<Label>,
    /// The labelled ranges, encoded like region boundaries.
    pub ranges: Vec<KeyRange>,
}

/// One label of a rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Label {
    /// The label key.
    pub key: String,
    /// The label value.
    pub value: String,
    /// The lifetime, or `None` if the label never expires.
    pub ttl: Option<LabelTtl>,
}

/// The lifetime of a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LabelTtl {
    /// The start of the lifetime in Unix seconds. In a request, zero means the current time.
    pub start: u64,
    /// The length of the lifetime.
    pub seconds: u64,
}

impl Label {
    /// Returns the last Unix second in which the label is valid.
    pub(super) fn expires_at(&self) -> Option<u64> {
        self.ttl.map(|ttl| ttl.start.saturating_add(ttl.seconds))
    }

    pub(super) fn is_expired(&self, now_seconds: u64) -> bool {
        self.expires_at().is_some_and(|at| at < now_seconds)
    }
}

impl LabelRule {
    /// Validates a requested rule, starts its TTLs and drops its expired labels.
    pub(crate) fn prepare(&mut self, now_seconds: u64) -> Result<()> {
        if self.id.is_empty() || self.id.len() > ID_BYTES_MAX {
            return Err(Error::invalid(format!(
                "invalid region label rule: the id must be 1 to {ID_BYTES_MAX} bytes long"
            )));
        }

        for ttl in self.labels.iter_mut().filter_map(|label| label.ttl.as_mut()) {
            if ttl.start == 0 {
                ttl.start = now_seconds;
            }
        }

        let checked = self.check(now_seconds);
        self.labels.retain(|label| !label.is_expired(now_seconds));
        checked.map_err(|reason| {
            Error::invalid(format!("invalid region label rule {}: {reason}", self.id))
        })
    }

    fn check(&self, now_seconds: u64) -> Result<(), String> {
        if self.labels.is_empty() || self.ranges.is_empty() {
            return Err("it needs at least one label and one key range".into());
        }
        if self.labels.iter().all(|label| label.is_expired(now_seconds)) {
            return Err("all its labels have already expired".into());
        }

        for Label { key, value, .. } in &self.labels {
            if key.is_empty() || value.is_empty() {
                return Err("a label has an empty key or value".into());
            }
            if [MERGE_OPTION, SCHEDULE].contains(&&key[..]) && ![ALLOW, DENY].contains(&&value[..])
            {
                return Err(format!("{key}={value} is not supported; use {ALLOW} or {DENY}"));
            }
        }

        for range in &self.ranges {
            if range.start.len().max(range.end.len()) > BOUND_BYTES_MAX {
                return Err(format!("a range bound is longer than {BOUND_BYTES_MAX} bytes"));
            }
            if range.is_empty() {
                let start = key::display(&range.start);
                let end = key::display(&range.end);
                return Err(format!("the end key {end} is not above the start key {start}"));
            }
        }
        Ok(())
    }

    /// Returns the length of [`Self::encode_into`]'s output, assuming that every label has a TTL.
    pub(super) fn encoded_len(&self) -> usize {
        let labels = self.labels.iter().map(|label| 25 + label.key.len() + label.value.len());
        let ranges = self.ranges.iter().map(|range| 8 + range.start.len() + range.end.len());
        20 + self.id.len() + labels.chain(ranges).sum::<usize>()
    }

    pub(crate) fn encode_into(&self, out: &mut Writer) {
        let count = |len| u32::try_from(len).expect("a rule's size should be limited");
        out.bytes(self.id.as_bytes()).u64(self.index.cast_unsigned()).u32(count(self.labels.len()));
        for Label { key, value, ttl } in &self.labels {
            out.bytes(key.as_bytes()).bytes(value.as_bytes()).u8(u8::from(ttl.is_some()));
            if let Some(ttl) = ttl {
                out.u64(ttl.start).u64(ttl.seconds);
            }
        }
        out.u32(count(self.ranges.len()));
        for range in &self.ranges {
            out.bytes(&range.start).bytes(&range.end);
        }
    }

    pub(crate) fn decode(bytes: &mut Reader<'_>) -> Result<LabelRule, DecodeError> {
        let id = bytes.text()?;
        let index = bytes.u64()?.cast_signed();
        let labels = (0..bytes.u32()?).map(|_| decode_label(bytes)).collect::<Result<_, _>>()?;
        let ranges = (0..bytes.u32()?).map(|_| Ok(KeyRange::new(bytes.owned()?, bytes.owned()?)));
        Ok(LabelRule { id, index, labels, ranges: ranges.collect::<Result<_, DecodeError>>()? })
    }
}

fn decode_label(bytes: &mut Reader<'_>) -> Result<Label, DecodeError> {
    let key = bytes.text()?;
    let value = bytes.text()?;
    let ttl = match bytes.u8()? {
        0 => None,
        1 => Some(LabelTtl { start: bytes.u64()?, seconds: bytes.u64()? }),
        _ => return Err(DecodeError::Invalid("label TTL flag")),
    };
    Ok(Label { key, value, ttl })
}
