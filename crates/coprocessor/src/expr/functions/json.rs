//! JSON functions.
//!
//! `mysql_types` implements the operations. This module reads their operands, applies TiDB's rules
//! for NULL, and parses each constant path once. TiDB reads paths from left to right, so a NULL
//! path hides a syntax error in a later path but not in an earlier one.

use std::cell::OnceCell;
use std::rc::Rc;

use mysql_types::{Json, JsonBudget, JsonBuf, JsonError, JsonPath, JsonValue, JsonWrite};
use proto::tipb::ScalarFuncSig as Sig;

use crate::context::{Context, sql_error};
use crate::expr::kernel::{CallSite, Kernel, Optional, Pairs, Rest, Value, kernel};
use crate::{Error, Result};

const DEPRECATED: i32 = 1681;

/// Parses the path operands of one row.
struct Paths<'s> {
    site: &'s CallSite,
    /// A slot for each operand. The slots of constant paths are filled on first use.
    constants: Rc<Vec<OnceCell<Rc<JsonPath>>>>,
    /// The memory of this row's paths that are not constant.
    bytes: usize,
}

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::JsonTypeSig => kernel!(|json: Json<'_>| json.type_name()),
        Sig::JsonValidJsonSig => kernel!(|_: Json<'_>| true),
        Sig::JsonValidStringSig => kernel!(|text: &[u8]| Json::is_valid_text(text)),
        Sig::JsonValidOthersSig => kernel!(|_: Value<'_>| false),
        Sig::JsonUnquoteSig => kernel!(unquote),
        Sig::JsonExtractSig => kernel!(extract).at_least(2),
        Sig::JsonLengthSig => kernel!(length),
        Sig::JsonContainsSig => kernel!(contains),
        Sig::JsonMemberOfSig => {
            kernel!(|value: Json<'_>, array: Json<'_>| value.is_member_of(array))
        }
        Sig::JsonArraySig => kernel!(array),
        Sig::JsonObjectSig => kernel!(object),
        Sig::JsonSetSig | Sig::JsonInsertSig | Sig::JsonReplaceSig => kernel!(write).at_least(3),
        Sig::JsonArrayAppendSig => kernel!(append).at_least(3),
        Sig::JsonRemoveSig => kernel!(remove).at_least(2),
        Sig::JsonMergeSig => kernel!(merge).at_least(2),
        Sig::JsonMergePatchSig => kernel!(merge_patch).at_least(2),
        _ => return None,
    })
}

fn unquote(text: &[u8]) -> Result<Vec<u8>> {
    Ok(Json::unquote_text(text)?.into_owned())
}

fn extract(
    cx: &mut Context<'_>,
    site: &CallSite,
    document: Json<'_>,
    texts: Rest<'_, &[u8]>,
) -> Result<Option<JsonBuf>> {
    let mut paths = Paths::new(site)?;
    if let (1, Some(text)) = (texts.len(), texts.get(0)) {
        return document.extract(&[paths.parse(cx, 1, text)?], cx);
    }
    let Some(paths) = paths.parse_all(cx, (1..).zip(texts.iter()))? else { return Ok(None) };
    document.extract(&paths, cx)
}

fn length(
    cx: &mut Context<'_>,
    site: &CallSite,
    document: Json<'_>,
    Optional(path): Optional<&[u8]>,
) -> Result<Option<i64>> {
    let Some(path) = path else { return Ok(Some(document.length() as i64)) };
    let part = Paths::new(site)?.select(cx, document, 1, path)?;
    Ok(part.map(|part| part.as_json().length() as i64))
}

fn contains(
    cx: &mut Context<'_>,
    site: &CallSite,
    document: Json<'_>,
    candidate: Json<'_>,
    Optional(path): Optional<&[u8]>,
) -> Result<Option<bool>> {
    let Some(path) = path else { return document.contains(candidate, cx).map(Some) };
    let part = Paths::new(site)?.select(cx, document, 2, path)?;
    part.map(|part| part.as_json().contains(candidate, cx)).transpose()
}

fn array(cx: &mut Context<'_>, elements: Rest<'_, Json<'_>>) -> Result<JsonBuf> {
    JsonBuf::array(&elements.iter().map(or_null).collect::<Vec<_>>(), cx)
}

fn object(cx: &mut Context<'_>, members: Pairs<'_, &[u8], Json<'_>>) -> Result<JsonBuf> {
    let members: Option<Vec<_>> =
        members.iter().map(|(key, value)| Some((key?, or_null(value)))).collect();
    JsonBuf::object(&members.ok_or(JsonError::NullKey)?, cx)
}

fn write(
    cx: &mut Context<'_>,
    site: &CallSite,
    document: Json<'_>,
    writes: Pairs<'_, &[u8], Json<'_>>,
) -> Result<Option<JsonBuf>> {
    let mode = match site.signature {
        Sig::JsonInsertSig => JsonWrite::Insert,
        Sig::JsonReplaceSig => JsonWrite::Replace,
        _ => JsonWrite::Set,
    };
    let texts = (1..).step_by(2).zip(writes.iter().map(|(path, _)| path));
    let Some(paths) = Paths::new(site)?.parse_all(cx, texts)? else { return Ok(None) };
    let values = writes.iter().map(|(_, value)| or_null(value));
    let writes: Vec<_> = paths.iter().map(Rc::as_ref).zip(values).collect();
    document.write(mode, &writes, cx).map(Some)
}

/// Unlike the other edits, this one applies each path before it reads the next.
fn append(
    cx: &mut Context<'_>,
    site: &CallSite,
    document: Json<'_>,
    appends: Pairs<'_, &[u8], Json<'_>>,
) -> Result<Option<JsonBuf>> {
    let mut paths = Paths::new(site)?;
    let mut changed = None;
    for (nth, (text, value)) in (1..).step_by(2).zip(appends.iter()) {
        let Some(text) = text else { return Ok(None) };
        let path = paths.parse(cx, nth, text)?;
        let document = changed.as_ref().map_or(document, JsonBuf::as_json);
        changed = Some(document.append(&path, or_null(value), cx)?);
    }
    Ok(changed)
}

fn remove(
    cx: &mut Context<'_>,
    site: &CallSite,
    document: Json<'_>,
    texts: Rest<'_, &[u8]>,
) -> Result<Option<JsonBuf>> {
    let Some(paths) = Paths::new(site)?.parse_all(cx, (1..).zip(texts.iter()))? else {
        return Ok(None);
    };
    paths.iter().try_fold(None, |changed: Option<JsonBuf>, path| {
        changed.as_ref().map_or(document, JsonBuf::as_json).remove(path, cx).map(Some)
    })
}

fn merge(cx: &mut Context<'_>, documents: Rest<'_, Json<'_>>) -> Result<Option<JsonBuf>> {
    let Some(documents) = documents.iter().collect::<Option<Vec<_>>>() else { return Ok(None) };
    let merged = JsonBuf::merge(&documents, cx)?;
    cx.warn(DEPRECATED, "JSON_MERGE is deprecated and will be removed in a future release.");
    Ok(Some(merged))
}

/// A patch that is not an object replaces everything before it, even a NULL.
fn merge_patch(cx: &mut Context<'_>, documents: Rest<'_, Json<'_>>) -> Result<Option<JsonBuf>> {
    let is_object = |nth| matches!(documents.get(nth).map(Json::value), Some(JsonValue::Object(_)));
    let first = (0..documents.len()).rfind(|nth| !is_object(*nth)).unwrap_or(0);
    let Some(target) = documents.get(first) else { return Ok(None) };
    let patches: Vec<_> = documents.iter().skip(first + 1).flatten().collect();
    JsonBuf::merge_patch(target, &patches, cx).map(Some)
}

/// SQL's NULL becomes JSON's `null` inside a document.
fn or_null(value: Option<Json<'_>>) -> Json<'_> {
    value.unwrap_or(Json::NULL)
}

impl<'s> Paths<'s> {
    fn new(site: &'s CallSite) -> Result<Paths<'s>> {
        let constants = site.prepared(&[], || Ok(vec![OnceCell::new(); site.operands.len()]))?;
        Ok(Paths { site, constants, bytes: 0 })
    }

    /// Parses `text`, which is the `nth` operand.
    fn parse(&mut self, cx: &mut Context<'_>, nth: usize, text: &[u8]) -> Result<Rc<JsonPath>> {
        if let Some(path) = self.constants[nth].get() {
            return Ok(path.clone());
        }
        let bytes = text.len() * JsonPath::PARSE_GROWTH_MAX;
        cx.reserve(self.bytes + bytes)?;
        let path = Rc::new(JsonPath::parse(text)?);
        if self.site.is_constant(nth) {
            cx.retain(bytes)?;
            self.constants[nth].get_or_init(|| path.clone());
        } else {
            self.bytes += bytes;
        }
        Ok(path)
    }

    /// Parses numbered operands. Returns `None` at the first NULL.
    fn parse_all<'t>(
        mut self,
        cx: &mut Context<'_>,
        texts: impl Iterator<Item = (usize, Option<&'t [u8]>)>,
    ) -> Result<Option<Vec<Rc<JsonPath>>>> {
        texts.map(|(nth, text)| text.map(|text| self.parse(cx, nth, text)).transpose()).collect()
    }

    /// Returns the part of `document` at a path that may have no wildcard or range.
    fn select(
        mut self,
        cx: &mut Context<'_>,
        document: Json<'_>,
        nth: usize,
        text: &[u8],
    ) -> Result<Option<JsonBuf>> {
        let path = self.parse(cx, nth, text)?;
        path.check_definite()?;
        document.extract(&[path], cx)
    }
}

impl JsonBudget for Context<'_> {
    type Error = Error;

    fn work(&mut self, units: usize) -> Result<()> {
        Context::work(self, units)
    }

    fn reserve(&mut self, bytes: usize) -> Result<()> {
        Context::reserve(self, bytes)
    }
}

impl From<JsonError> for Error {
    fn from(error: JsonError) -> Error {
        sql_error(error.code(), error)
    }
}
