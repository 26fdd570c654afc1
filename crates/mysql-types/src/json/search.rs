//! Finds values in a document, by path or by content.
//!
//! A path search is a depth-first walk over pairs of a value and a leg. It keeps its own stack,
//! because a path can have any number of legs. Several `**` legs can reach one pair in
//! exponentially many ways, so the search records the pairs that it has visited.

use std::borrow::Borrow;
use std::collections::HashSet;
use std::ops::Range;

use super::budget::VISIT_UNITS;
use super::build::Builder;
use super::path::{Index, Leg};
use super::{Json, JsonArray, JsonBudget, JsonBuf, JsonPath, JsonValue};

/// The values that a path selects, in TiDB's order and without repetition.
struct Search<'a, 'p> {
    legs: &'p [Leg],
    root: Option<Json<'a>>,
    stack: Vec<Siblings<'a>>,
    /// The index of the first `**`. Only the pairs after that leg can repeat.
    first_descendants: usize,
    /// The address of a value and the index of a leg.
    visited: HashSet<(usize, usize)>,
}

/// The members of a container that have yet to be matched from the leg `leg` on.
struct Siblings<'a> {
    values: JsonArray<'a>,
    indexes: Range<usize>,
    leg: usize,
}

/// The result of applying one leg to one value.
enum Step<'a> {
    None,
    One(Json<'a>),
    Many(JsonArray<'a>, Range<usize>),
}

impl<'a> Json<'a> {
    /// Implements JSON_EXTRACT. Returns `None` if no path selects anything.
    ///
    /// A single path without wildcards and ranges yields its value. Otherwise the result is an
    /// array of all selected values.
    pub fn extract<B: JsonBudget>(
        self,
        paths: &[impl Borrow<JsonPath>],
        budget: &mut B,
    ) -> Result<Option<JsonBuf>, B::Error> {
        let is_definite = matches!(paths, [path] if path.borrow().is_definite());

        if is_definite {
            match self.descend(&paths[0].borrow().legs, budget)? {
                Step::None => return Ok(None),
                Step::One(value) => {
                    budget.reserve(value.size())?;
                    budget.work(value.size())?;
                    return Ok(Some(value.to_buf()));
                }
                // The quoted key `"*"` acts as a wildcard.
                Step::Many(..) => {}
            }
        }

        // The first match stays borrowed, because it is usually the only one.
        let mut first = None;
        let mut builder = Builder::default();
        let mut bytes = 0;
        for path in paths {
            let mut search = Search::new(self, &path.borrow().legs);
            while let Some(value) = search.next(budget)? {
                bytes += value.member_size();
                budget.reserve(3 * bytes + search.memory())?;
                budget.work(value.size())?;

                if is_definite && first.is_none() && builder.is_empty() {
                    first = Some(value);
                } else {
                    if let Some(first) = first.take() {
                        builder.push(first);
                    }
                    builder.push(value);
                }
            }
        }

        if builder.is_empty() {
            return Ok(first.map(Json::to_buf));
        }
        Ok(Some(builder.into_array()?.within_format_depth()?))
    }

    /// Implements JSON_LENGTH: the number of members, or 1 for a scalar.
    pub fn length(self) -> usize {
        self.members().map_or(1, |values| values.len())
    }

    /// Implements JSON_CONTAINS. The time is up to the product of the two sizes.
    pub fn contains<B: JsonBudget>(
        self,
        candidate: Json<'_>,
        budget: &mut B,
    ) -> Result<bool, B::Error> {
        budget.work(VISIT_UNITS)?;
        match (self.value(), candidate.value()) {
            (JsonValue::Object(object), JsonValue::Object(candidates)) => {
                for (key, candidate) in candidates.iter() {
                    budget.work(key.len())?;
                    let Some(member) = object.get(key) else { return Ok(false) };
                    if !member.contains(candidate, budget)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            (JsonValue::Array(_), JsonValue::Array(candidates)) => {
                for candidate in candidates.iter() {
                    if !self.contains(candidate, budget)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            (JsonValue::Array(array), _) => {
                for element in array.iter() {
                    if element.contains(candidate, budget)? {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            _ => {
                budget.work(self.size().min(candidate.size()))?;
                Ok(self.sql_cmp(&candidate).is_eq())
            }
        }
    }

    /// Implements MEMBER OF. Any value other than an array acts as an array of itself.
    pub fn is_member_of(self, array: Json<'_>) -> bool {
        array.elements().any(|element| self.sql_cmp(&element).is_eq())
    }

    /// Applies `legs`, of which none is `**`, for as long as each selects one value.
    #[inline]
    fn descend<B: JsonBudget>(
        mut self,
        legs: &[Leg],
        budget: &mut B,
    ) -> Result<Step<'a>, B::Error> {
        for leg in legs {
            budget.work(work_of(leg))?;
            match step(self, leg) {
                Step::One(member) => self = member,
                other => return Ok(other),
            }
        }
        Ok(Step::One(self))
    }

    /// Returns the first value that `legs` select.
    pub(super) fn find<B: JsonBudget>(
        self,
        legs: &[Leg],
        budget: &mut B,
    ) -> Result<Option<Json<'a>>, B::Error> {
        Search::new(self, legs).next(budget)
    }
}

impl<'a, 'p> Search<'a, 'p> {
    fn new(root: Json<'a>, legs: &'p [Leg]) -> Self {
        let first_descendants = legs.iter().take_while(|leg| **leg != Leg::Descendants).count();
        Self {
            legs,
            root: Some(root),
            stack: Vec::new(),
            first_descendants,
            visited: HashSet::new(),
        }
    }

    fn next<B: JsonBudget>(&mut self, budget: &mut B) -> Result<Option<Json<'a>>, B::Error> {
        budget.work(if self.root.is_some() { self.legs.len() } else { 0 })?;
        while let Some((value, leg)) = self.pop() {
            if let Some(found) = self.follow(value, leg, budget)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the next pair to match.
    fn pop(&mut self) -> Option<(Json<'a>, usize)> {
        if let Some(root) = self.root.take() {
            return Some((root, 0));
        }
        loop {
            let top = self.stack.last_mut()?;
            match top.indexes.next().and_then(|index| top.values.get(index)) {
                Some(value) => return Some((value, top.leg)),
                None => self.stack.pop(),
            };
        }
    }

    /// Applies the legs from `start` on while each selects one value, and stacks the alternatives.
    fn follow<B: JsonBudget>(
        &mut self,
        mut value: Json<'a>,
        start: usize,
        budget: &mut B,
    ) -> Result<Option<Json<'a>>, B::Error> {
        for (index, leg) in self.legs.iter().enumerate().skip(start) {
            budget.work(work_of(leg))?;

            // `**` matches the value itself now, and queues its members for the same leg.
            if *leg == Leg::Descendants {
                if !self.visit(value, index, budget)? {
                    return Ok(None);
                }
                if let Some(values) = value.members() {
                    self.stack.push(Siblings { values, indexes: 0..values.len(), leg: index });
                }
                continue;
            }

            match step(value, leg) {
                Step::None => return Ok(None),
                Step::One(member) => value = member,
                Step::Many(values, indexes) => {
                    self.stack.push(Siblings { values, indexes, leg: index + 1 });
                    return Ok(None);
                }
            }
        }

        Ok(self.visit(value, self.legs.len(), budget)?.then_some(value))
    }

    /// Records a pair, and returns whether it is new.
    fn visit<B: JsonBudget>(
        &mut self,
        value: Json<'a>,
        leg: usize,
        budget: &mut B,
    ) -> Result<bool, B::Error> {
        if leg <= self.first_descendants {
            return Ok(true);
        }
        budget.reserve(self.memory())?;
        budget.work(VISIT_UNITS)?;
        Ok(self.visited.insert((value.body.as_ptr().addr(), leg)))
    }

    /// Returns a bound on the memory. A hash table can be half empty, and doubles when it grows.
    fn memory(&self) -> usize {
        4 * self.visited.len() * size_of::<(usize, usize)>()
            + self.stack.capacity() * size_of::<Siblings<'_>>()
    }
}

/// Returns the work of applying `leg` to one value.
#[inline]
fn work_of(leg: &Leg) -> usize {
    VISIT_UNITS + if let Leg::Member(key) = leg { key.len() } else { 0 }
}

fn step<'a>(value: Json<'a>, leg: &Leg) -> Step<'a> {
    let one = |member: Option<Json<'a>>| member.map_or(Step::None, Step::One);
    let all = |values: JsonArray<'a>| Step::Many(values, 0..values.len());

    match (leg, value.value()) {
        // TiDB searches with the quoted key `"*"` as with the wildcard.
        (Leg::Member(key), JsonValue::Object(object)) if **key != *b"*" => one(object.get(key)),
        (Leg::Member(_) | Leg::AllMembers, JsonValue::Object(object)) => all(object.values),
        (Leg::AllElements, JsonValue::Array(array)) => all(array),
        (Leg::Element(index), JsonValue::Array(array)) => {
            one(index.resolve(array.len()).and_then(|index| array.get(index)))
        }
        (Leg::Range(first, last), JsonValue::Array(array)) => {
            // In TiDB, a range that starts before the first element is empty.
            match (first.resolve(array.len()), last.resolve(array.len())) {
                (Some(first), Some(last)) => Step::Many(array, first..last.saturating_add(1)),
                _ => Step::None,
            }
        }
        // Any other value acts as an array of itself for these legs.
        (Leg::Element(Index::FromFirst(0) | Index::FromLast(0)), _)
        | (Leg::Range(Index::FromFirst(0), Index::FromFirst(_) | Index::FromLast(0)), _) => {
            Step::One(value)
        }
        _ => Step::None,
    }
}
