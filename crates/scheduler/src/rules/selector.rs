//! The part of a placement rule that says which stores hold its replicas, and in which role.

use std::fmt;

use types::codec::{DecodeError, Reader, Writer};

use super::location::LABELS_MAX;
use crate::{Store, stores::is_exclusive};

/// The maximum size of an encoded selector. It fits a list of a hundred hosts.
const SELECTOR_BYTES_MAX: usize = 4096;

/// The role of a rule's replicas, in the order of preference for leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum RuleRole {
    /// The voter that should lead.
    Leader,
    /// Voters that may lead.
    #[default]
    Voter,
    /// Voters that lead only if no other voter can.
    Follower,
    /// Replicas that do not vote.
    Learner,
}

/// How a constraint tests a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum LabelOp {
    /// The store has the label with one of the values.
    In,
    /// The store lacks the label, or has another value.
    NotIn,
    /// The store has the label.
    Exists,
    /// The store lacks the label.
    NotExists,
}

/// A condition on one label of a store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct LabelConstraint {
    /// The label's key, which is case-insensitive.
    pub key: String,
    /// The test.
    pub op: LabelOp,
    /// The values for `In` and `NotIn`.
    pub values: Vec<String>,
}

/// The role, the stores and the isolation of a rule's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Selector {
    /// The role of the replicas.
    pub role: RuleRole,
    /// A store must meet all of these constraints.
    pub constraints: Vec<LabelConstraint>,
    /// The failure domains, from largest to smallest. If empty, the cluster's labels and its
    /// isolation level apply.
    pub location_labels: Vec<String>,
    /// The location label in which no two of the replicas may be equal.
    pub isolation_level: Option<String>,
}

impl RuleRole {
    /// All roles. The log stores a role as its index in this list.
    pub const ALL: [RuleRole; 4] =
        [RuleRole::Leader, RuleRole::Voter, RuleRole::Follower, RuleRole::Learner];

    /// Returns the name in PD's API.
    pub fn name(self) -> &'static str {
        match self {
            RuleRole::Leader => "leader",
            RuleRole::Voter => "voter",
            RuleRole::Follower => "follower",
            RuleRole::Learner => "learner",
        }
    }

    pub(crate) fn votes(self) -> bool {
        self != RuleRole::Learner
    }
}

impl LabelOp {
    /// All tests. The log stores a test as its index in this list.
    pub const ALL: [LabelOp; 4] =
        [LabelOp::In, LabelOp::NotIn, LabelOp::Exists, LabelOp::NotExists];

    /// Returns the name in PD's API.
    pub fn name(self) -> &'static str {
        match self {
            LabelOp::In => "in",
            LabelOp::NotIn => "notIn",
            LabelOp::Exists => "exists",
            LabelOp::NotExists => "notExists",
        }
    }
}

impl LabelConstraint {
    /// Creates a constraint.
    pub fn new(key: String, op: LabelOp, values: Vec<String>) -> LabelConstraint {
        LabelConstraint { key, op, values }
    }

    /// Returns whether this is the constraint that some versions of TiDB add to every rule.
    pub(super) fn only_excludes_tiflash(&self) -> bool {
        let is_tiflash = |value: &String| value.starts_with("tiflash");
        self.key == "engine" && self.op == LabelOp::NotIn && self.values.iter().all(is_tiflash)
    }

    /// Returns whether this is an exclusion that can exclude no store.
    pub(super) fn lacks_values(&self) -> bool {
        self.op == LabelOp::NotIn && self.values.is_empty()
    }

    fn matches(&self, store: &Store) -> bool {
        let label = store.label(&self.key);
        let is_listed = self.values.iter().any(|value| Some(value.as_str()) == label);
        match self.op {
            LabelOp::In => is_listed,
            LabelOp::NotIn => !is_listed,
            LabelOp::Exists => label.is_some(),
            LabelOp::NotExists => label.is_none(),
        }
    }
}

impl Selector {
    /// Creates a selector that inherits the cluster's isolation.
    pub fn new(role: RuleRole, constraints: Vec<LabelConstraint>) -> Selector {
        Selector { role, constraints, ..Selector::default() }
    }

    /// Returns whether the selector asks for voters on any store, like `max-replicas`.
    pub fn is_plain(&self) -> bool {
        *self == Selector::default()
    }

    /// Returns whether the cluster's isolation level applies.
    pub(crate) fn inherits_isolation(&self) -> bool {
        self.location_labels.is_empty() && self.isolation_level.is_none()
    }

    /// Returns whether the store meets the constraints.
    pub(crate) fn matches(&self, store: &Store) -> bool {
        self.constraints.iter().all(|constraint| constraint.matches(store))
    }

    /// Returns whether the constraints name every exclusive label of the store.
    pub(crate) fn names_exclusive_labels(&self, store: &Store) -> bool {
        let mut exclusive = store.labels.iter().filter(|label| is_exclusive(label));
        exclusive.all(|(key, _)| self.constraints.iter().any(|it| it.key.eq_ignore_ascii_case(key)))
    }

    /// Returns the reason why the selector is invalid, if it is.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.encoded_len() > SELECTOR_BYTES_MAX {
            return Err(format!("its constraints and labels exceed {SELECTOR_BYTES_MAX} bytes"));
        }
        if self.location_labels.len() > LABELS_MAX {
            return Err(format!("it has more than {LABELS_MAX} location labels"));
        }

        let keys = self.constraints.iter().map(|constraint| &constraint.key);
        let keys = keys.chain(&self.location_labels).chain(&self.isolation_level);
        if keys.clone().any(String::is_empty) {
            return Err("a label has an empty key".into());
        }
        let values = self.constraints.iter().flat_map(|constraint| &constraint.values);
        if keys.chain(values).any(|text| text.contains(char::is_control)) {
            return Err("a label contains a control character".into());
        }

        for LabelConstraint { key, op, values } in &self.constraints {
            if matches!(op, LabelOp::Exists | LabelOp::NotExists) && !values.is_empty() {
                return Err(format!("the test {} of label {key} takes no values", op.name()));
            }
        }
        if let Some(level) = &self.isolation_level
            && !self.location_labels.is_empty()
            && !self.location_labels.contains(level)
        {
            return Err(format!("the isolation level {level} is not one of its location labels"));
        }
        Ok(())
    }

    /// Returns the size in the log. A plain selector usually takes no space.
    pub(super) fn encoded_len(&self) -> usize {
        let mut out = Writer::new();
        if !self.is_plain() {
            self.encode_into(&mut out);
        }
        out.finish().len()
    }

    pub(crate) fn encode_into(&self, out: &mut Writer) {
        out.u8(self.role as u8).u32(self.constraints.len() as u32);
        for LabelConstraint { key, op, values } in &self.constraints {
            encode_strings(out.bytes(key.as_bytes()).u8(*op as u8), values);
        }
        encode_strings(out, &self.location_labels);
        out.bytes(self.isolation_level.as_deref().unwrap_or_default().as_bytes());
    }

    pub(crate) fn decode(bytes: &mut Reader<'_>) -> Result<Selector, DecodeError> {
        let role = RuleRole::ALL.get(usize::from(bytes.u8()?));
        let role = *role.ok_or(DecodeError::Invalid("rule role"))?;

        let mut constraints = Vec::new();
        for _ in 0..bytes.u32()? {
            let key = bytes.text()?;
            let op = LabelOp::ALL.get(usize::from(bytes.u8()?));
            let op = *op.ok_or(DecodeError::Invalid("label test"))?;
            constraints.push(LabelConstraint { key, op, values: decode_strings(bytes)? });
        }

        let location_labels = decode_strings(bytes)?;
        let isolation_level = Some(bytes.text()?).filter(|level| !level.is_empty());
        Ok(Selector { role, constraints, location_labels, isolation_level })
    }
}

/// Prints the constraints, as in `zone=a,b and no label slow`.
impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |LabelConstraint { key, op, values }: &LabelConstraint| match op {
            LabelOp::In => format!("{key}={}", values.join(",")),
            LabelOp::NotIn => format!("{key}!={}", values.join(",")),
            LabelOp::Exists => format!("label {key}"),
            LabelOp::NotExists => format!("no label {key}"),
        };
        f.write_str(&self.constraints.iter().map(describe).collect::<Vec<_>>().join(" and "))
    }
}

fn encode_strings(out: &mut Writer, strings: &[String]) {
    out.u32(strings.len() as u32);
    for string in strings {
        out.bytes(string.as_bytes());
    }
}

fn decode_strings(bytes: &mut Reader<'_>) -> Result<Vec<String>, DecodeError> {
    (0..bytes.u32()?).map(|_| bytes.text()).collect()
}
