//! Tests `tinykv export` and `tinykv import` against an embedded cluster.
#![cfg(feature = "cli")]

use std::time::Duration;

use client::TimeToLive;
use tinykv::{ApiMode, Cluster};
use types::KeyRange;

use crate::{
    backup::{
        deadlines::{assert_deadlines, distant, put_until},
        run, tinykv,
    },
    embedded::Patient,
};

const IMPORT_CSV: [&str; 3] = ["import", "--format", "csv"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_and_import_round_trip_exactly() {
    let from = Cluster::builder().api(ApiMode::V2).start().await.unwrap();
    let raw = from.patient_client().await.raw();
    let every_byte: Vec<u8> = (0..=255).collect();
    for (key, value) in [(&b"a,\"b\""[..], &every_byte[..]), (b"=1+1", b""), (b"\xff\0", b"0x41")] {
        raw.put(key.to_vec(), value.to_vec()).await.unwrap();
    }
    raw.put_with_ttl("ends", "later", Some(Duration::from_secs(5000))).await.unwrap();
    let sum = raw.checksum(KeyRange::all()).await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    for name in ["pairs.csv", "pairs.jsonl"] {
        let file = dir.path().join(name);
        let file = file.to_str().unwrap();
        assert_eq!(tinykv(&from, &["export", file, "--raw"]), "4 keys written\n");
        let to = Cluster::builder().api(ApiMode::V2).start().await.unwrap();
        assert_eq!(tinykv(&to, &["import", file, "--raw"]), "4 keys imported\n");
        let raw = to.patient_client().await.raw();
        assert_eq!(raw.checksum(KeyRange::all()).await.unwrap(), sum, "{name}");
        let ttl = raw.ttl("ends").await.unwrap();
        assert!(matches!(ttl, TimeToLive::Seconds(4000..=5000)), "{ttl:?}");
    }

    assert_eq!(
        tinykv(&from, &["export", "--raw", "--prefix", "end", "--format", "csv"]).lines().count(),
        2
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactional_keys_keep_their_deadlines_and_need_no_flag() {
    let from = Cluster::builder().start().await.unwrap();
    let expected = [("lease", distant(1)), ("plain", None)];
    for (key, deadline) in expected {
        put_until(&from.patient_client().await, key, deadline).await;
    }

    for format in ["csv", "jsonl"] {
        let export = tinykv(&from, &["export", "--format", format]);
        let to = Cluster::builder().api(ApiMode::V2).start().await.unwrap();
        let import = |flags: &[&str]| {
            run(&to, &[&["import", "--format", format], flags].concat(), export.as_bytes())
        };
        assert_eq!(import(&[]), (Some(0), "2 keys imported\n".to_owned(), String::new()));
        let client = to.patient_client().await;
        assert_deadlines(&client, &expected).await;

        // The same file also makes raw keys. Both commands then need to be told the kind.
        assert_eq!(import(&["--raw"]).0, Some(0));
        assert!(matches!(client.raw().ttl("lease").await.unwrap(), TimeToLive::Seconds(_)));
        for (_, _, stderr) in [import(&[]), run(&to, &["export"], b"")] {
            assert!(stderr.contains("TK4101"), "{stderr}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiry_in_the_past_or_in_seconds_erases_no_key() {
    for api in [ApiMode::V1Ttl, ApiMode::V1] {
        let cluster = Cluster::builder().api(api).start().await.unwrap();
        tinykv(&cluster, &["put", "token", "live"]);

        let seconds = b"key,value,expires\ntoken,new,4000000000\n";
        let (code, _, stderr) = run(&cluster, &IMPORT_CSV, seconds);
        assert!(code == Some(2) && stderr.contains("standard input:2: "), "{stderr}");
        let old = b"key,value,expire_at_ms\ntoken,old,1500000000000\nother,1,\n";
        assert_eq!(run(&cluster, &IMPORT_CSV, old).1, "1 key imported, 1 expired key skipped\n");
        let (_, json, _) = run(&cluster, &[&IMPORT_CSV[..], &["-o", "json"]].concat(), old);
        let counts: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(counts, serde_json::json!({ "imported": 1, "expired": 1 }));
        assert_eq!(tinykv(&cluster, &["scan", "-o", "plain"]), "other\t1\ntoken\tlive\n");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_accepts_scan_output_and_reports_bad_line() {
    let cluster = Cluster::builder().start().await.unwrap();
    tinykv(&cluster, &["put", "a", "1", "--txn"]);
    let text =
        tinykv(&cluster, &["scan", "-o", "json"]).replace("\"a\"", "\"b\"") + "{\"key\":1}\n";
    let (code, out, stderr) = run(&cluster, &["import"], text.as_bytes());
    assert_eq!((code, out.as_str()), (Some(2), ""));
    assert!(stderr.contains("standard input:2: the object has no field value"), "{stderr}");
    assert!(stderr.contains("1 key before it"), "{stderr}");
    let expiring = b"{\"key\":\"c\",\"value\":\"1\",\"expire_at_ms\":9000000000000000}\n";
    let (code, _, stderr) = run(&cluster, &["import"], expiring);
    assert!(code == Some(2) && stderr.contains("after the year 3084"), "{stderr}");
    assert_eq!(tinykv(&cluster, &["scan", "-o", "plain"]), "a\t1\nb\t1\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_accepts_spreadsheet_and_reports_rejected_row() {
    let cluster = Cluster::builder().start().await.unwrap();
    let sheet = b"sep=;\r\nValue;Key\r\nC:\\new;Zo\xeb\r\n;\r\n";
    let (code, out, warnings) =
        run(&cluster, &["import", "--format", "csv", "--encoding", "windows-1252"], sheet);
    assert_eq!((code, out.as_str()), (Some(0), "1 key imported\n"), "{warnings}");
    assert_eq!(
        (tinykv(&cluster, &["get", "Zoë"]), warnings),
        ("C:\\new\n".to_owned(), String::new())
    );

    let cluster = Cluster::builder().start().await.unwrap();
    let long = format!("{},1,", "k".repeat(10_000));
    for (row, reason) in
        [(",1,", "key must not be empty"), (&long, "10000 bytes"), ("a,1,9000000000000", "no TTLs")]
    {
        let text = format!("key,value,expire_at_ms\nfirst,1,\n{row}\n");
        let (_, _, stderr) =
            run(&cluster, &[&IMPORT_CSV[..], &["--raw"]].concat(), text.as_bytes());
        assert!(stderr.contains("standard input:3: ") && stderr.contains(reason), "{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extension_selects_the_format_unless_the_option_does() {
    let cluster = Cluster::builder().start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let import = |name: &str, options: &[&str]| {
        let file = dir.path().join(name);
        std::fs::write(&file, "key\tvalue\na\t1\n").unwrap();
        run(&cluster, &[&["import", file.to_str().unwrap()], options].concat(), b"")
    };

    assert_eq!(import("pairs.CSV", &[]).1, "1 key imported\n");
    assert_eq!(import("pairs.tsv", &[]).1, "1 key imported\n");
    assert_eq!(import("pairs.txt", &["--format", "csv"]).1, "1 key imported\n");

    let (code, _, stderr) = import("pairs.txt", &[]);
    assert!(code == Some(2) && stderr.contains("pass --format csv"), "{stderr}");
}
