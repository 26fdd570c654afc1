//! String functions, LIKE and regular expressions.
//!
//! Most functions have one signature for bytes and one for UTF-8 text. Text can be invalid UTF-8,
//! for example in a `latin1` column. As in TiDB, each invalid byte then counts as one character,
//! and a function that rebuilds the text writes U+FFFD for it.

mod build;
mod cache;
mod charset;
mod like;
mod regexp;
mod search;
mod slice;

use std::borrow::Cow;

use mysql_types::collation::characters;
use proto::tipb::ScalarFuncSig as Sig;

use crate::Result;
use crate::context::Context;
use crate::expr::kernel::{Kernel, kernel};

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::Length | Sig::CharLength => kernel!(|bytes: &[u8]| bytes.len() as i64),
        Sig::BitLength => kernel!(|bytes: &[u8]| bytes.len() as i64 * 8),
        Sig::CharLengthUtf8 => kernel!(|text: &[u8]| char_count(text) as i64),
        Sig::Ascii => kernel!(|bytes: &[u8]| bytes.first().map_or(0, |first| i64::from(*first))),

        Sig::Strcmp => kernel!(search::strcmp).collated(),
        Sig::FieldInt => kernel!(search::field::<i64>).at_least(2),
        Sig::FieldReal => kernel!(search::field::<f64>).at_least(2),
        Sig::FieldString => kernel!(search::field_string).at_least(2).collated(),
        Sig::Elt => kernel!(search::elt).at_least(2).indexed(),

        Sig::LTrim => kernel!(slice::ltrim),
        Sig::RTrim => kernel!(slice::rtrim),
        Sig::Right => kernel!(slice::right),
        Sig::RightUtf8 => kernel!(slice::right_utf8),
        Sig::Substring2Args | Sig::Substring3Args => kernel!(slice::substring),
        Sig::Substring2ArgsUtf8 | Sig::Substring3ArgsUtf8 => kernel!(slice::substring_utf8),

        Sig::Concat => kernel!(build::concat).at_least(1),
        Sig::ConcatWs => kernel!(build::concat_ws).at_least(2),
        Sig::Space => kernel!(build::space),
        Sig::Replace => kernel!(build::replace),
        Sig::Reverse => kernel!(build::reverse),
        Sig::ReverseUtf8 => kernel!(build::reverse_utf8),
        Sig::HexIntArg => kernel!(|number: u64| format!("{number:X}")),
        Sig::HexStrArg => kernel!(build::hex),

        // Bytes have no case.
        Sig::Lower | Sig::Upper => kernel!(|bytes: &[u8]| bytes.to_vec()),
        Sig::LowerUtf8 => kernel!(charset::lower),
        Sig::UpperUtf8 => kernel!(charset::upper),
        Sig::ToBinary => kernel!(charset::to_binary),
        Sig::FromBinary => kernel!(charset::from_binary),

        Sig::LikeSig => kernel!(like::like).checked(|site| like::rules(site).map(drop)),
        Sig::RegexpLikeSig => kernel!(regexp::like),
        Sig::RegexpInStrSig => kernel!(regexp::instr),
        Sig::RegexpSubstrSig => kernel!(regexp::substr),
        Sig::RegexpReplaceSig => kernel!(regexp::replace),
        _ => return None,
    })
}

fn char_count(text: &[u8]) -> usize {
    str::from_utf8(text).map_or_else(|_| characters(text).count(), |text| text.chars().count())
}

/// Returns `text` with each invalid byte replaced by U+FFFD.
fn repair<'a>(cx: &mut Context<'_>, text: &'a [u8]) -> Result<Cow<'a, str>> {
    if let Ok(valid) = str::from_utf8(text) {
        return Ok(Cow::Borrowed(valid));
    }
    cx.reserve(text.len() * char::REPLACEMENT_CHARACTER.len_utf8())?;
    Ok(characters(text).collect())
}
