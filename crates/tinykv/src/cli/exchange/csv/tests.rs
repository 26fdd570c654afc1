//! Tests for CSV export, and for importing the CSV dialects that spreadsheets and scripts produce.

use super::*;
use crate::cli::exchange::{
    TextFormat::Csv,
    import::tests::{assert_rejected, pair, read},
};

const EXPIRY: u64 = 1_769_850_900_000;

#[test]
fn formulas_are_escaped_and_round_trip() {
    let pairs = [
        pair(b"=1+1", b"@SUM(A1)"),
        pair(b"a,\"b\"", b"two\nlines"),
        pair(b"-5", b"+1.5"),
        pair(b"-1+2", "＝1".as_bytes()),
        pair(b"\xff\0\t=", b""),
        pair(b"0x41", b"\\x41"),
        pair(b"a;=1+1;-2", b" =1"),
    ];

    let mut text = Vec::new();
    let mut writer = Writer::new(&mut text).unwrap();
    for pair in &pairs {
        writer.write(pair).unwrap();
    }
    writer.write(&ExpiringPair { expire_at_ms: Some(EXPIRY), ..pair(b"z", b"1") }).unwrap();
    writer.flush().unwrap();
    drop(writer);

    let exported = String::from_utf8(text.clone()).unwrap().replace('\r', "");
    insta::assert_snapshot!(exported, @r#"
        key,value,expire_at_ms
        \x3d1+1,\x40SUM(A1),
        "a,""b""",two\nlines,
        -5,+1.5,
        \x2d1+2,\xef\xbc\x9d1,
        \xff\x00\t=,,
        \x30x41,\\x41,
        a;\x3d1+1;-2, \x3d1,
        z,1,1769850900000
        "#);

    let (mut found, _, bad) = read(&text, Csv, Options::default());
    assert_eq!(found.pop().unwrap().expire_at_ms, Some(EXPIRY));
    assert_eq!((found, bad), (pairs.to_vec(), None));
}

#[test]
fn accepts_common_csv_dialects() {
    for (text, warning) in [
        ("key,value\nu1,ada\nu2,grace\n", ""),
        ("Key,VALUE \r\nu1,ada\r\nu2,grace", ""),
        ("key,value\ru1,ada\ru2,grace\r", ""),
        ("key;value\nu1;ada\nu2;grace\n", ""),
        ("key\tvalue\nu1\tada\nu2\tgrace\n", ""),
        ("key|value\nu1|ada\nu2|grace\n", ""),
        ("sep=:\nkey:value\nu1:ada\nu2:grace\n", ""),
        ("\"sep=;\"\r\nkey;value\nu1;ada\nu2;grace\n", ""),
        ("\"value\",\"key\"\n\"ada\",\"u1\"\n\"grace\",\"u2\"\n", ""),
        ("\n,\nkey,value\n,\nu1,ada\n\n  \n , \nu2,grace\n,\n\x1a", ""),
        ("key,value,,\nu1,ada,,\nu2,grace\n", ""),
        (",key,value\n,u1,ada\n,u2,grace\n", ""),
        ("key, value\nu1, ada\nu2, grace\n", ""),
        (",key,value\n0,u1,ada\n1,u2,grace\n", "column 1"),
        ("key,note,value\nu1,\"a,\nb\",ada\nu2,,grace\n", "column \"note\""),
        ("Users, 2026\n\nkey;value\nu1;ada\nu2;grace\n", "Users, 2026"),
        ("key,value,expire_at_ms\nu1,ada,\nkey,value,expire_at_ms\nu2,grace,\n", "repeated header"),
        ("\u{feff}key,value\nu1,ada\n\u{feff}key,value\nu2,grace\n", "repeated header"),
    ] {
        let (pairs, warnings, bad) = read(text.as_bytes(), Csv, Options::default());
        assert_eq!((pairs, bad), (vec![pair("u1", "ada"), pair("u2", "grace")], None), "{text:?}");
        let warnings: String = warnings.0.into_iter().map(|(_, text)| text).collect();
        assert!(
            warnings.contains(warning) && warnings.is_empty() == warning.is_empty(),
            "{text:?}: {warnings}"
        );
    }
}

#[test]
fn ambiguous_row_is_rejected_with_line_number() {
    assert_rejected(
        Csv,
        &[
            (b"\xef\xbb\xbfkey,value\na,1\nb\nc,1\n", 3, "no value cell"),
            (b"key,value\r\n\r\na,\"1\r\n2\"\r\n\r\nb\r\n", 6, "no value cell"),
            (b"key,value\ra,1\rb\r", 3, "no value cell"),
            (b"a,1\nb,2\n", 1, "no header row"),
            (b"Title\nid,name\n", 1, "\"Title\""),
            (b"key,value,Value\n", 1, "twice"),
            (b"key,value\na,1,500\n", 2, "cell 3 has no name"),
            (b"key,value,,\na,1,500,\n", 2, "cell 3 has no name"),
            (b"key,value\nbook,Dune,9780441172719\n", 2, "cell 3 has no name"),
            (b"key,value\n,1\n", 2, "key must not be empty"),
            (b"key,value\n\"a\",\"\"\"1\"\"\"\nb,\"x\nc,y\n", 3, "never closed"),
            (b"key;value\na;\"x\nb;\"y\"\n", 2, "after a closing quote"),
            (b"key, value\na, \"x\"\n", 2, "space"),
            (b"key,value,expire_at_ms\na,1,1.76985E+12\n", 2, "rounded"),
            (b"key,value,expire_at_ms\na,1,tomorrow\n", 2, "Unix milliseconds"),
            (b"key,value,expire_at_ms\na,1,1769850900\n", 2, "before 2001"),
            (b"key,value,expire_at_ms\na,1,0\n", 2, "before 2001"),
            (b"key,value,expires\na,1,1769850900\n", 2, "from \"expires\""),
            (b"key,value,expires\na,1,1769850900000\n", 2, "from \"expires\""),
            (b"key,note,value,TTL\na,,1,\nb,,1,60\n", 3, "from \"ttl\""),
            (b"key,value,expire_at_ms\na,C:\\Users,\n", 2, "--literal"),
            (b"key,value,expire_at_ms\na,C:\\bin\\new,\n", 2, "--literal"),
            (b"key,value\na,\\x3d1+1\n", 2, "--escaped"),
        ],
    );
}

#[test]
fn escapes_are_decoded_only_under_the_columns_of_an_export_or_on_request() {
    for (header, backslashes, value) in [
        ("key,value", None, r"C:\new\\x64"),
        ("key,value,expires", None, r"C:\new\\x64"),
        ("key,value", Some(Backslashes::Escapes), "C:\new\\x64"),
        ("key,value,expire_at_ms", None, "C:\new\\x64"),
        ("\"Key\",\"Value\",note,expire_at_ms", None, "C:\new\\x64"),
        ("key,value,expire_at_ms", Some(Backslashes::Literal), r"C:\new\\x64"),
    ] {
        let text = format!("{header}\npath,C:\\new\\\\x64\n");
        let (pairs, warnings, bad) =
            read(text.as_bytes(), Csv, Options { backslashes, ..Options::default() });
        assert_eq!((pairs, warnings.0, bad), (vec![pair("path", value)], vec![], None), "{header}");
    }
}

#[test]
fn expiry_times_are_found_in_any_column() {
    for text in [
        "Expire_At_Ms,key,value\n1769850900000.0,a,1\n",
        "key,Expire at ms,value\na,1769850900000,1\n",
    ] {
        let expected = ExpiringPair { expire_at_ms: Some(EXPIRY), ..pair("a", "1") };
        assert_eq!(read(text.as_bytes(), Csv, Options::default()).0, [expected], "{text:?}");
    }
}

#[test]
fn rows_resembling_blanks_or_headers_round_trip() {
    let pairs = [pair("", ""), pair(" ", " "), pair("key", "value")];
    let mut text = Vec::new();
    let mut writer = Writer::new(&mut text).unwrap();
    for pair in &pairs {
        writer.write(pair).unwrap();
    }
    drop(writer);
    assert_eq!(read(&text, Csv, Options { allows_empty_key: true, ..Options::default() }).0, pairs);
}
