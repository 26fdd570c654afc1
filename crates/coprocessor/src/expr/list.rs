//! The constants of `IN (...)`. They are stored in a hash set, because a list can have 100,000
//! constants.

use std::borrow::Cow;

use mysql_types::collation::Collation;
use mysql_types::{Decimal, Duration, Time};
use rustc_hash::FxHashSet;

use super::arithmetic::widen;
use super::vector::{Items, Vector};
use crate::value::{Kind, Type};

/// The constant members of an `IN` list.
#[derive(Debug)]
pub(super) struct List<'p> {
    /// The type of the probe, i.e. the value being looked up.
    probe: Type,
    values: Values<'p>,
    has_null: bool,
    /// Whether any constant was added. This includes constants that were skipped because they are
    /// out of range for the probe type.
    has_any: bool,
}

#[derive(Debug)]
enum Values<'p> {
    /// Integers, converted to the probe type.
    Int(FxHashSet<i64>),
    /// Floats, stored as their bit patterns.
    Real(FxHashSet<u64>),
    /// The sort keys of strings in a collation.
    Bytes(FxHashSet<Cow<'p, [u8]>>, Collation),
    Decimal(FxHashSet<Decimal>),
    Time(FxHashSet<Time>),
    Duration(FxHashSet<Duration>),
}

impl<'p> List<'p> {
    /// Creates an empty list, or returns `None` if the probe's kind has no hash set. The members
    /// are then compared one by one.
    pub(super) fn new(probe: Type, collation: Collation) -> Option<List<'p>> {
        let values = match probe.kind() {
            Kind::Int => Values::Int(FxHashSet::default()),
            Kind::Real => Values::Real(FxHashSet::default()),
            Kind::Bytes => Values::Bytes(FxHashSet::default(), collation),
            Kind::Decimal => Values::Decimal(FxHashSet::default()),
            Kind::Time => Values::Time(FxHashSet::default()),
            Kind::Duration => Values::Duration(FxHashSet::default()),
            Kind::Json | Kind::Vector => return None,
        };
        Some(List { probe, values, has_null: false, has_any: false })
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_any
    }

    /// Adds constants, which must have the same kind as the probe.
    pub(super) fn add(&mut self, constants: Vector<'p>, ty: Type) {
        self.has_any = true;
        self.has_null |= constants.nulls().contains(&true);

        match (&mut self.values, constants) {
            (Values::Int(values), Vector::Int(items)) => {
                for item in items.iter() {
                    // Skip a constant that is out of range for the probe type, since it can never
                    // match.
                    values.extend(item.and_then(|item| as_probe(*item, ty, self.probe)));
                }
            }
            (Values::Real(values), Vector::Real(items)) => {
                values.extend(items.iter().flatten().map(|item| bits(*item)));
            }
            (Values::Bytes(values, collation), Vector::Bytes(items)) => {
                values
                    .extend(items.iter().flatten().map(|text| sort_key(text.clone(), *collation)));
            }
            (Values::Decimal(values), Vector::Decimal(items)) => {
                values.extend(items.iter().flatten())
            }
            (Values::Time(values), Vector::Time(items)) => values.extend(items.iter().flatten()),
            (Values::Duration(values), Vector::Duration(items)) => {
                values.extend(items.iter().flatten())
            }
            (_, other) => {
                unreachable!("constant does not match the kind of the IN list: {other:?}")
            }
        }
    }

    /// Returns whether each value is in the list. The result is NULL if the value is NULL, or if
    /// there is no match and the list contains NULL.
    pub(super) fn find<'a>(&self, probes: &Vector<'_>) -> Items<'a, i64> {
        match (&self.values, probes) {
            (Values::Int(values), Vector::Int(probes)) => {
                self.look_up(probes, |probe| values.contains(probe))
            }
            (Values::Real(values), Vector::Real(probes)) => {
                self.look_up(probes, |probe| values.contains(&bits(*probe)))
            }
            (Values::Bytes(values, collation), Vector::Bytes(probes)) => self
                .look_up(probes, |probe| {
                    values.contains(&*sort_key(Cow::Borrowed(probe), *collation))
                }),
            (Values::Decimal(values), Vector::Decimal(probes)) => {
                self.look_up(probes, |probe| values.contains(probe))
            }
            (Values::Time(values), Vector::Time(probes)) => {
                self.look_up(probes, |probe| values.contains(probe))
            }
            (Values::Duration(values), Vector::Duration(probes)) => {
                self.look_up(probes, |probe| values.contains(probe))
            }
            (_, other) => unreachable!("probe does not match the kind of the IN list: {other:?}"),
        }
    }

    fn look_up<'a, T: Clone>(
        &self,
        probes: &Items<'_, T>,
        contains: impl Fn(&T) -> bool,
    ) -> Items<'a, i64> {
        let no_match = if self.has_null { None } else { Some(0) };
        let look_up = |probe| if contains(probe) { Some(1) } else { no_match };
        Items::collect(probes.iter().map(|probe| probe.and_then(look_up)))
    }
}

/// Converts an integer of type `ty` to type `probe`. Returns `None` if the integer is out of range.
fn as_probe(item: i64, ty: Type, probe: Type) -> Option<i64> {
    let item = widen(item, ty);
    if probe.is_unsigned() {
        u64::try_from(item).ok().map(|item| item as i64)
    } else {
        i64::try_from(item).ok()
    }
}

/// Returns the bit pattern of a float, normalising -0.0 to 0.0.
fn bits(value: f64) -> u64 {
    (value + 0.0).to_bits()
}

fn sort_key(text: Cow<'_, [u8]>, collation: Collation) -> Cow<'_, [u8]> {
    if collation == Collation::Binary {
        return text;
    }
    let mut key = Vec::with_capacity(text.len());
    collation.write_sort_key(&text, &mut key);
    Cow::Owned(key)
}
