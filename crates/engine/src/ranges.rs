//! Set operations on key ranges.

use types::KeyRange;

/// Returns the non-empty parts of `range` that no range in `holes` covers, in key order.
pub(crate) fn subtract(range: &KeyRange, mut holes: Vec<KeyRange>) -> Vec<KeyRange> {
    holes.retain(|hole| !hole.intersect(range).is_empty());
    holes.sort_by(|a, b| a.start.cmp(&b.start));
    let mut parts = Vec::new();
    let mut start = range.start.clone();
    for hole in holes.iter().map(|hole| hole.intersect(range)) {
        if start < hole.start {
            parts.push(KeyRange::new(start.clone(), hole.start));
        }
        if hole.end.is_empty() {
            return parts;
        }
        start = start.max(hole.end);
    }
    if range.end.is_empty() || start < range.end {
        parts.push(KeyRange::new(start, range.end.clone()));
    }
    parts
}

/// Returns sorted ranges that cover the same keys as `ranges`, and neither overlap nor touch.
pub(crate) fn union(ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    subtract(&KeyRange::all(), subtract(&KeyRange::all(), ranges))
}

/// Returns true if any of `ranges` shares a key with `range`.
pub(crate) fn overlap(ranges: &[KeyRange], range: &KeyRange) -> bool {
    ranges.iter().any(|other| !other.intersect(range).is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn union_joins_touching_and_unbounded_ranges() {
        let ranges = [("x", ""), ("b", "c"), ("", "b"), ("w", "y"), ("m", "m")];
        let ranges = ranges.map(|(start, end)| KeyRange::new(start, end));
        assert_eq!(union(ranges.into()), [KeyRange::new("", "c"), KeyRange::new("w", "")]);
    }

    #[test]
    fn subtract_returns_uncovered_parts() {
        let check = |holes: &[(&'static str, &'static str)],
                     expected: &[(&'static str, &'static str)]| {
            let ranges = |bounds: &[(&'static str, &'static str)]| -> Vec<KeyRange> {
                bounds.iter().map(|(start, end)| KeyRange::new(*start, *end)).collect()
            };
            assert_eq!(subtract(&KeyRange::new("c", "m"), ranges(holes)), ranges(expected));
        };
        check(&[], &[("c", "m")]);
        check(&[("", "")], &[]);
        check(&[("a", "c"), ("m", ""), ("f", "e")], &[("c", "m")]);
        check(&[("k", ""), ("e", "h"), ("f", "g"), ("", "d")], &[("d", "e"), ("h", "k")]);
    }
}
