//! Letter case as TiDB maps it: one character at a time, by the simple mappings of Unicode 15.0.
//!
//! The standard library has the full mappings of a later Unicode version. This module corrects the
//! differences. A test pins a hash of all mappings, so it detects a new version in the library.

/// Returns the simple upper-case mapping of a character.
pub(super) fn upper(character: char) -> char {
    let shifted = |by| char::from_u32(u32::from(character) + by).unwrap_or(character);
    match u32::from(character) {
        // Greek letters with an iota subscript, whose full mapping has two characters.
        0x1f80..=0x1f87 | 0x1f90..=0x1f97 | 0x1fa0..=0x1fa7 => shifted(8),
        0x1fb3 | 0x1fc3 | 0x1ff3 => shifted(9),
        _ => simple(character, character.to_uppercase()),
    }
}

/// Returns the simple lower-case mapping of a character.
pub(super) fn lower(character: char) -> char {
    if character == 'İ' { 'i' } else { simple(character, character.to_lowercase()) }
}

/// Returns whether GBK has a letter in only one case, so that the letter keeps its case.
pub(super) fn is_caseless_in_gbk(character: char) -> bool {
    "āáǎàēéěèêīíǐìōóǒòūúǔùǖǘǚǜüńňⅪⅫ".contains(character)
}

/// Returns whether `gb18030` leaves a letter unchanged. MySQL's table for that character set
/// predates the case pairs in these ranges.
pub(super) fn is_caseless_in_gb18030(character: char) -> bool {
    const NEWER_PAIRS: [(u32, u32); 21] = [
        (0x25c, 0x25c),
        (0x261, 0x261),
        (0x265, 0x266),
        (0x26a, 0x26a),
        (0x26c, 0x26c),
        (0x282, 0x282),
        (0x287, 0x287),
        (0x29d, 0x29e),
        (0x37f, 0x37f),
        (0x3f3, 0x3f3),
        (0x526, 0x52f),
        (0x10c7, 0x1d8e),
        (0x2cf2, 0x2cf3),
        (0x2d27, 0x2d2d),
        (0xa660, 0xa661),
        (0xa698, 0xa69b),
        (0xa78d, 0xa7bf),
        (0xa7c2, 0xa7ca),
        (0xa7f5, 0xabbf),
        (0x1_04b0, 0x1_04fb),
        (0x1_0c80, 0x1_e943),
    ];
    NEWER_PAIRS.iter().any(|(first, last)| (*first..=*last).contains(&character.into()))
}

/// Returns whether a character is an alternative form of a letter, such as the final sigma.
/// `gb18030` treats these forms as upper case.
pub(super) fn is_variant(character: char) -> bool {
    "\u{b5}ǅǈǋǲςϐϑϕϖϰϱϵẛ\u{1fbe}".contains(character)
}

/// Returns the full mapping of `character` if it is one character and Unicode 15.0 has it.
fn simple(character: char, mut full: impl Iterator<Item = char>) -> char {
    match (full.next(), full.next()) {
        (Some(mapped), None) if !is_newer(character) && !is_newer(mapped) => mapped,
        _ => character,
    }
}

/// Returns whether a character belongs to a case pair that Unicode added after version 15.0.
fn is_newer(character: char) -> bool {
    matches!(
        u32::from(character),
        0x1c89 | 0xa7cb..=0xa7cf | 0xa7d2 | 0xa7d4 | 0xa7da..=0xa7dd | 0xa7e2 | 0xab6c..=0xab6d
            | 0x1_0d50..=0x1_0d85 | 0x1_6ea0..=0x1_6ed3 | 0x1_df40..=0x1_df7f
    )
}
