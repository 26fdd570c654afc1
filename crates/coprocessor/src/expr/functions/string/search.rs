//! Comparisons and lookups in a list of operands: `STRCMP`, `FIELD` and `ELT`.

use crate::expr::compare;
use crate::expr::kernel::{CallSite, Operand, Rest};

pub(super) fn strcmp(site: &CallSite, a: &[u8], b: &[u8]) -> i64 {
    compare::strings(site.collation, a, b) as i64
}

/// Compares integers by their bits, whatever their signedness, as TiDB does.
pub(super) fn field<'v, T: Operand<'v> + PartialEq>(needle: Option<T>, list: Rest<'v, T>) -> i64 {
    needle.map_or(0, |needle| position(&list, |member| member == needle))
}

pub(super) fn field_string<'v>(
    site: &CallSite,
    needle: Option<&[u8]>,
    list: Rest<'v, &'v [u8]>,
) -> i64 {
    let compare = |a, b| compare::strings(site.collation, a, b);
    needle.map_or(0, |needle| position(&list, |member| compare(needle, member).is_eq()))
}

pub(super) fn elt<'v>(nth: i64, list: Rest<'v, &'v [u8]>) -> Option<&'v [u8]> {
    list.get(usize::try_from(nth).ok()?.checked_sub(1)?)
}

/// Returns the position of the first matching member, starting at 1, or 0 if none matches.
fn position<'v, T: Operand<'v>>(list: &Rest<'v, T>, is_match: impl Fn(T) -> bool) -> i64 {
    list.iter().position(|member| member.is_some_and(&is_match)).map_or(0, |at| at as i64 + 1)
}
