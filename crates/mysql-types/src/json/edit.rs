//! Builds a changed copy of a document.
//!
//! An edit finds the value to change, builds the replacement, and then rebuilds each container
//! around that value. It copies all other members without looking into them.

use super::budget::charge_build;
use super::build::Builder;
use super::path::Leg;
use super::{Json, JsonBudget, JsonBuf, JsonError, JsonObject, JsonPath, JsonValue};

/// The paths that [`Json::write`] writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonWrite {
    /// JSON_INSERT writes only to a path that selects nothing.
    Insert,
    /// JSON_REPLACE writes only to a path that selects a value.
    Replace,
    /// JSON_SET writes to both.
    Set,
}

impl Json<'_> {
    /// Writes each value to its path, in order. A new value needs an existing parent. A new element
    /// goes to the end of its array, whatever its index is.
    pub fn write<B: JsonBudget>(
        self,
        mode: JsonWrite,
        writes: &[(&JsonPath, Json<'_>)],
        budget: &mut B,
    ) -> Result<JsonBuf, B::Error> {
        for (path, _) in writes {
            path.check_definite()?;
        }

        let mut changed: Option<JsonBuf> = None;
        for &(path, value) in writes {
            let document = changed.as_ref().map_or(self, JsonBuf::as_json);
            charge_build(budget, document.size() + value.member_size())?;
            let result = match document.find(&path.legs, budget)? {
                Some(old) if mode != JsonWrite::Insert => {
                    Some(document.substitute(old, value, budget)?)
                }
                None if mode != JsonWrite::Replace => document.insert(path, value, budget)?,
                _ => None,
            };
            changed = result.map(JsonBuf::within_format_depth).transpose()?.or(changed);
        }
        Ok(changed.unwrap_or_else(|| self.to_buf()).within_tidb_depth()?)
    }

    /// Implements JSON_ARRAY_APPEND for one path. A selected value that is not an array becomes the
    /// first element of a new array.
    pub fn append<B: JsonBudget>(
        self,
        path: &JsonPath,
        value: Json<'_>,
        budget: &mut B,
    ) -> Result<JsonBuf, B::Error> {
        path.check_definite()?;
        charge_build(budget, self.size() + value.member_size())?;
        let Some(old) = self.extract(&[path], budget)? else { return Ok(self.to_buf()) };
        let array = with_element(old.as_json(), value)?;
        self.write(JsonWrite::Set, &[(path, array.as_json())], budget)
    }

    /// Implements JSON_REMOVE for one path.
    pub fn remove<B: JsonBudget>(
        self,
        path: &JsonPath,
        budget: &mut B,
    ) -> Result<JsonBuf, B::Error> {
        let (last, parent) = path.legs.split_last().ok_or(JsonError::RootPath)?;
        path.check_definite()?;
        charge_build(budget, self.size())?;
        let Some(parent) = self.find(parent, budget)? else { return Ok(self.to_buf()) };
        let index = match (last, parent.value()) {
            (Leg::Member(key), JsonValue::Object(object)) => object.position(key).ok(),
            (Leg::Element(index), JsonValue::Array(array)) => index.resolve(array.len()),
            _ => None,
        };
        let Some(index) = index else { return Ok(self.to_buf()) };
        self.substitute(parent, parent.with_member_at(index, None)?.as_json(), budget)
    }

    /// Adds `value` to the parent of `path`. Returns `None` if that parent cannot take the value.
    fn insert<B: JsonBudget>(
        self,
        path: &JsonPath,
        value: Json<'_>,
        budget: &mut B,
    ) -> Result<Option<JsonBuf>, B::Error> {
        let Some((last, parent)) = path.legs.split_last() else { return Ok(None) };
        let Some(parent) = self.find(parent, budget)? else { return Ok(None) };
        let grown = match (last, parent.value()) {
            (Leg::Member(key), JsonValue::Object(object)) => with_member(object, key, value)?,
            (Leg::Element(_), _) => with_element(parent, value)?,
            _ => return Ok(None),
        };
        self.substitute(parent, grown.as_json(), budget).map(Some)
    }

    /// Returns a copy with `new` in the place of `old`, which must borrow from this document.
    fn substitute<B: JsonBudget>(
        self,
        old: Json<'_>,
        new: Json<'_>,
        budget: &mut B,
    ) -> Result<JsonBuf, B::Error> {
        let holds_old = |(_, member): &(usize, Json<'_>)| {
            member.body.as_ptr_range().contains(&old.body.as_ptr())
        };
        let members = self.members().filter(|_| !std::ptr::eq(self.body, old.body));
        match members.and_then(|values| values.iter().enumerate().find(holds_old)) {
            None => Ok(new.to_buf()),
            Some((index, member)) => {
                let member = member.substitute(old, new, budget)?;
                budget.work(self.size() + new.size())?;
                Ok(self.with_member_at(index, Some(member.as_json()))?)
            }
        }
    }

    /// Copies a container, and replaces or omits the member at `index`.
    fn with_member_at(self, index: usize, new: Option<Json<'_>>) -> Result<JsonBuf, JsonError> {
        let mut builder = Builder::default();
        if let JsonValue::Object(object) = self.value() {
            for (at, (key, old)) in object.iter().enumerate() {
                if let Some(value) = if at == index { new } else { Some(old) } {
                    builder.push_member(key, value)?;
                }
            }
            return builder.into_object();
        }
        for (at, old) in self.elements().enumerate() {
            if let Some(value) = if at == index { new } else { Some(old) } {
                builder.push(value);
            }
        }
        builder.into_array()
    }
}

fn with_element(array: Json<'_>, value: Json<'_>) -> Result<JsonBuf, JsonError> {
    let mut builder = Builder::default();
    for element in array.elements() {
        builder.push(element);
    }
    builder.push(value);
    builder.into_array()
}

fn with_member(object: JsonObject<'_>, key: &[u8], value: Json<'_>) -> Result<JsonBuf, JsonError> {
    let (Ok(index) | Err(index)) = object.position(key);
    let mut builder = Builder::default();
    for (key, old) in object.iter().take(index) {
        builder.push_member(key, old)?;
    }
    builder.push_member(key, value)?;
    for (key, old) in object.iter().skip(index) {
        builder.push_member(key, old)?;
    }
    builder.into_object()
}
