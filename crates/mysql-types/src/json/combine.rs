//! Combines several values into one: constructs containers and merges documents.

use std::collections::BTreeMap;
use std::iter;

use super::budget::charge_build;
use super::build::Builder;
use super::{Json, JsonBudget, JsonBuf, JsonObject, JsonValue};

impl JsonBuf {
    /// Implements JSON_ARRAY.
    pub fn array<B: JsonBudget>(elements: &[Json<'_>], budget: &mut B) -> Result<Self, B::Error> {
        charge_build(budget, elements.iter().map(|element| element.member_size()).sum())?;
        let mut builder = Builder::default();
        for element in elements {
            builder.push(*element);
        }
        Ok(builder.into_array()?.within_tidb_depth()?)
    }

    /// Implements JSON_OBJECT. The last of several members with the same key wins.
    pub fn object<B: JsonBudget>(
        members: &[(&[u8], Json<'_>)],
        budget: &mut B,
    ) -> Result<Self, B::Error> {
        let bytes = members.iter().map(|(key, value)| key.len() + value.member_size()).sum();
        charge_build(budget, bytes)?;
        let mut builder = Builder::default();
        for (key, value) in members.iter().copied().collect::<BTreeMap<_, _>>() {
            builder.push_member(key, value)?;
        }
        Ok(builder.into_object()?.within_tidb_depth()?)
    }

    /// Implements JSON_MERGE.
    ///
    /// Each run of adjacent objects becomes one object, in which the values of equal keys are
    /// merged. If more than one document then remains, the documents are concatenated as arrays.
    pub fn merge<B: JsonBudget>(documents: &[Json<'_>], budget: &mut B) -> Result<Self, B::Error> {
        charge_build(budget, documents.iter().map(|document| document.member_size()).sum())?;
        Ok(merge(documents, budget)?.within_format_depth()?)
    }

    /// Implements JSON_MERGE_PATCH, which applies each patch to `target` as RFC 7396 describes.
    pub fn merge_patch<B: JsonBudget>(
        target: Json<'_>,
        patches: &[Json<'_>],
        budget: &mut B,
    ) -> Result<Self, B::Error> {
        patches.iter().try_fold(target.to_buf(), |target, &changes| {
            charge_build(budget, target.as_json().size() + changes.size())?;
            patch(target.as_json(), changes, budget)
        })
    }
}

fn merge<B: JsonBudget>(documents: &[Json<'_>], budget: &mut B) -> Result<JsonBuf, B::Error> {
    let mut builder = Builder::default();

    // Adjacent objects merge into one object. Any other document is a run of its own.
    for run in documents.chunk_by(|left, right| left.object().and(right.object()).is_some()) {
        let mut merged: Option<JsonBuf> = None;
        for right in &run[1..] {
            let left = merged.as_ref().map_or(run[0], JsonBuf::as_json);
            merged = Some(merge_objects(left, *right, budget)?);
        }

        match merged {
            Some(merged) if run.len() == documents.len() => return Ok(merged),
            Some(merged) => builder.push(merged.as_json()),
            None => {
                for element in run[0].elements() {
                    builder.push(element);
                }
            }
        }
    }
    Ok(builder.into_array()?)
}

fn merge_objects<B: JsonBudget>(
    left: Json<'_>,
    right: Json<'_>,
    budget: &mut B,
) -> Result<JsonBuf, B::Error> {
    budget.work(left.size() + right.size())?;
    let mut builder = Builder::default();
    for (key, left, right) in join(left.object(), right.object()) {
        match (left, right) {
            (Some(left), Some(right)) => {
                builder.push_member(key, merge(&[left, right], budget)?.as_json())?;
            }
            (Some(only), None) | (None, Some(only)) => builder.push_member(key, only)?,
            (None, None) => {}
        }
    }
    Ok(builder.into_object()?)
}

fn patch<B: JsonBudget>(
    target: Json<'_>,
    changes: Json<'_>,
    budget: &mut B,
) -> Result<JsonBuf, B::Error> {
    let Some(object) = changes.object() else { return Ok(changes.to_buf()) };
    budget.work(target.size() + changes.size())?;
    let mut builder = Builder::default();
    for (key, old, change) in join(target.object(), Some(object)) {
        match (old, change) {
            (Some(old), None) => builder.push_member(key, old)?,
            (old, Some(change)) if !matches!(change.value(), JsonValue::Null) => {
                let new = patch(old.unwrap_or(Json::NULL), change, budget)?;
                builder.push_member(key, new.as_json())?;
            }
            _ => {}
        }
    }
    Ok(builder.into_object()?)
}

/// Returns each key of either object in order, with its value in each object.
fn join<'a>(
    left: Option<JsonObject<'a>>,
    right: Option<JsonObject<'a>>,
) -> impl Iterator<Item = (&'a [u8], Option<Json<'a>>, Option<Json<'a>>)> {
    let mut sides =
        [left, right].map(|side| side.into_iter().flat_map(|object| object.iter()).peekable());
    iter::from_fn(move || {
        let key = sides.iter_mut().filter_map(|side| Some(side.peek()?.0)).min()?;
        let [left, right] =
            sides.each_mut().map(|side| Some(side.next_if(|member| member.0 == key)?.1));
        Some((key, left, right))
    })
}
