//! Tests of collations. The expected sort keys are results of TiDB's `WEIGHT_STRING`.

use mysql_types::collation::Collation::{self, *};
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

const ALL: [Collation; 10] = [
    Binary,
    PaddedBinary,
    Utf8Binary,
    General,
    Uca400,
    Uca900,
    GbkBinary,
    GbkChinese,
    Gb18030Binary,
    Gb18030Chinese,
];

fn sort_key(collation: Collation, text: &[u8]) -> Vec<u8> {
    let mut key = Vec::new();
    collation.write_sort_key(text, &mut key);
    key
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02X}")).collect()
}

#[test]
fn ids_select_collations() {
    for (ids, collation) in [
        (&[0, 45, 46, 63, 28, i32::MAX, -63][..], Binary),
        (&[-46, -47, -65, -83], PaddedBinary),
        (&[-309], Utf8Binary),
        (&[-33, -45], General),
        (&[-192, -224], Uca400),
        (&[-255], Uca900),
        (&[-87], GbkBinary),
        (&[-28], GbkChinese),
        (&[-249], Gb18030Binary),
        (&[-248], Gb18030Chinese),
    ] {
        for id in ids {
            assert_eq!(Collation::from_id(*id), Ok(collation), "ID {id}");
        }
    }

    for (id, name) in [
        (-2048, "collation with ID 2048"),
        (-8, "collation with ID 8"),
        (i32::MIN, "collation with ID 2147483648"),
    ] {
        assert_eq!(Collation::from_id(id).unwrap_err().to_string(), name);
    }
}

#[test]
fn sort_keys_match_tidb() {
    for (collation, text, expected) in [
        (Binary, "a ", "6120"),
        (Utf8Binary, "a ", "6120"),
        (PaddedBinary, " a\t  ", "206109"),
        (General, "Straße ", "005300540052004100530045"),
        (General, "ǻЁй😀", "004104150419FFFD"),
        (Uca400, "ß ", "0FEA0FEA"),
        (Uca400, "e\u{301}\0É", "0E8B0E8B"),
        (Uca400, "中한😀", "FB40CE2DFBC1D55CFFFD"),
        (Uca900, "ß ", "1E711E710209"),
        (Uca900, "中한😀", "FB40CE2D3C073C733CD415FB"),
        (GbkBinary, "a中€😀 ", "61D6D03F3F"),
        (GbkChinese, "a中€😀 ", "41D3213F3F"),
        (GbkChinese, "啊吧中éÉ", "8454851FD32182C33F"),
        (GbkChinese, "~y\\[\t ", "59595C5C09"),
        (GbkChinese, " a\0", "204100"),
        (Gb18030Binary, "a中€😀 ", "61D6D0A2E39439FC36"),
        (Gb18030Binary, "\u{9fb4}\u{e81e}", "FE598235903700"),
        (Gb18030Chinese, "a中€ı ", "41FFA09BC1A2E349"),
        (Gb18030Chinese, "éÉ\u{80}\u{10ffff}", "FF000043FF000043FF000000FF12E247"),
        (Gb18030Chinese, "\u{9fb4}\u{e81e}", "FF004A71FE59"),
    ] {
        assert_eq!(hex(&sort_key(collation, text.as_bytes())), expected, "{collation:?} {text:?}");
    }
}

#[test]
fn sort_keys_of_invalid_text_match_tidb() {
    for (collation, expected) in [
        (PaddedBinary, "61C36263"),
        (General, "0041"),
        (Uca400, "0E33"),
        (Uca900, "1C47"),
        (GbkChinese, "41"),
        (Gb18030Chinese, "41"),
        // TiDB does not store invalid text in these character sets. Their keys follow its source.
        (GbkBinary, "613F63"),
        (Gb18030Binary, "618431A4376263"),
    ] {
        assert_eq!(hex(&sort_key(collation, b"a\xc3bc ")), expected, "{collation:?}");
    }
}

/// Compares the FNV-1a hash of all characters' sort keys, each preceded by its length.
#[test]
fn sort_keys_of_all_characters_match_tidb() {
    // TiDB cannot compute the weight of this ideograph in `0900_ai_ci`.
    const SKIPPED: char = '\u{2cea1}';

    let collations =
        [General, Uca400, Uca900, GbkBinary, GbkChinese, Gb18030Binary, Gb18030Chinese];
    let hashes = collations.map(|collation| {
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        let mut key = Vec::new();
        for character in ('\0'..=char::MAX).filter(|character| *character != SKIPPED) {
            key.clear();
            collation.write_sort_key(character.encode_utf8(&mut [0; 4]).as_bytes(), &mut key);
            assert!(key.len() <= 6 * character.len_utf8(), "{collation:?} {character:?}");
            for byte in [key.len() as u8].iter().chain(&key) {
                hash = (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
            }
        }
        format!("{collation:?} {hash:016x}")
    });

    assert_eq!(
        hashes,
        [
            "General 182e039b10cbc564",
            "Uca400 5cd700209c1ddbb1",
            "Uca900 ab9cbf698079352b",
            "GbkBinary 1c8087095ca82a29",
            "GbkChinese 53a4e70db3611577",
            "Gb18030Binary 0d3918b9cf92f9aa",
            "Gb18030Chinese d765f99ce80ad802"
        ]
    );
    assert_eq!(hex(&sort_key(Uca900, SKIPPED.to_string().as_bytes())), "FB85CEA1");
}

#[test]
fn like_equates_characters_by_weight() {
    for (a, b, equal_in) in [
        ('a', 'a', &ALL[..]),
        ('a', 'b', &[]),
        ('a', 'Á', &[General, Uca400, Uca900]),
        ('s', 'ß', &[General]),
        ('😀', '😁', &[General, GbkChinese]),
        ('a', 'A', &[General, Uca400, Uca900, GbkChinese, Gb18030Chinese]),
        ('é', 'É', &[General, Uca400, Uca900, Gb18030Chinese]),
        ('~', 'y', &[GbkChinese]),
        ('中', '啊', &[]),
        ('a', 'ａ', &[Uca400, Uca900]),
    ] {
        for collation in ALL {
            let expected = equal_in.contains(&collation);
            assert_eq!(collation.is_same_character(a, b), expected, "{collation:?} {a} {b}");
        }
    }
}

#[test]
fn restored_data_is_needed_if_the_sort_key_loses_information() {
    let needing = |is_varchar| ALL.map(|collation| collation.needs_restored_data(is_varchar));
    assert_eq!(needing(false), [false, false, false, true, true, true, true, true, true, true]);
    assert_eq!(needing(true), [false, true, false, true, true, true, true, true, true, true]);
}

/// Generates text with expansions, ignorable characters, spaces and invalid bytes.
fn text() -> impl Strategy<Value = Vec<u8>> {
    let tricky = select(
        &["s", "S", "ß", "é", "è", " ", "\0", "\u{301}", "한", "ㅎ", "ﷺ", "?", "中", "啊"][..],
    );
    let part = prop_oneof![
        6 => tricky.prop_map(Vec::from),
        1 => any::<char>().prop_map(|character| character.to_string().into_bytes()),
        1 => vec(0x80..=0xff_u8, 1..4),
    ];
    vec(part, 0..4).prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4_000,
        rng_seed: RngSeed::Fixed(255),
        ..Default::default()
    })]

    #[test]
    fn strings_compare_as_their_sort_keys(prefix in text(), a in text(), b in text()) {
        let (a, b) = ([&prefix[..], &a].concat(), [&prefix[..], &b].concat());
        for collation in ALL {
            let (key_a, key_b) = (sort_key(collation, &a), sort_key(collation, &b));
            prop_assert_eq!(collation.compare(&a, &b), key_a.cmp(&key_b), "{:?}", collation);
        }
    }
}
