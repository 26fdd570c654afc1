//! Tests of character sets. Each expected hash is the FNV-1a hash of TiDB's results.

use super::Charset::{self, *};

fn hash(bytes: impl Iterator<Item = u8>) -> String {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    format!("{:016x}", bytes.fold(0xcbf2_9ce4_8422_2325, step))
}

/// Returns the characters of a character set in the first two planes, which have all cased letters.
fn repertoire(charset: Charset) -> String {
    let is_encodable = |c: &char| charset.encode(c.encode_utf8(&mut [0; 4]).as_bytes()).is_ok();
    ('\0'..='\u{1ffff}').filter(is_encodable).collect()
}

#[test]
fn case_mappings_of_all_characters_match_tidb() {
    let hashes = [Utf8Mb4, Gbk, Gb18030].map(|charset| {
        let text = repertoire(charset);
        let upper = text.chars().map(|character| charset.to_upper(character));
        let lower = text.chars().map(|character| charset.to_lower(character));
        hash(upper.chain(lower).collect::<String>().bytes())
    });
    assert_eq!(hashes, ["96bbab13e56d5b4e", "5769783a3d54c184", "cfa637d3f11efab7"]);
}

#[test]
fn encodings_of_all_characters_match_tidb_and_decode_again() {
    let hashes = [Gbk, Gb18030].map(|charset| {
        let text = repertoire(charset);
        let encoded = charset.encode(text.as_bytes()).unwrap();
        assert!(charset.decode(&encoded).as_deref() == Some(text.as_bytes()), "{charset}");
        hash(encoded.iter().copied())
    });
    assert_eq!(hashes, ["9b8c617e9c058500", "fdd513f1ef3406d5"]);
}

/// Decodes all two-byte codes, the four-byte codes of the first plane, and invalid neighbours.
#[test]
fn decodings_of_all_codes_match_tidb() {
    let mut codes: Vec<_> =
        (0x80..=0xff).flat_map(|lead| (0x3f..=0xff).map(move |trail| vec![lead, trail])).collect();
    codes.extend((0..4 * 12_600_u32).map(|nth| {
        let digits = [nth / 12_600, nth / 1_260 % 10, nth / 10 % 126, nth % 10];
        digits
            .iter()
            .zip([0x81, 0x30, 0x81, 0x30])
            .map(|(digit, zero)| *digit as u8 + zero)
            .collect()
    }));
    let hashes = [Gbk, Gb18030].map(|charset| {
        hash(codes.iter().flat_map(|code| charset.decode(code).map_or(vec![0xff], Vec::from)))
    });
    assert_eq!(hashes, ["e46662779214e5e6", "f930d27c21f4fe9d"]);
}

#[test]
fn conversions_reject_what_a_character_set_lacks() {
    assert_eq!(Gbk.encode("a😀b".as_bytes()), Err("😀".as_bytes()));
    assert_eq!(Ascii.encode("aéb".as_bytes()), Err("é".as_bytes()));
    assert_eq!(Utf8Mb4.encode(b"a\xe4\xb8"), Err(&b"\xe4"[..]));
    for charset in [Ascii, Utf8, Utf8Mb4, Gbk, Gb18030] {
        assert_eq!(charset.decode(b"a\xd6"), None, "{charset}");
        assert_eq!(Charset::from_name(charset.to_string().as_bytes()), charset);
    }
    assert_eq!(Latin1.decode(b"a\xd6").as_deref(), Some(&b"a\xd6"[..]));
}
