//! Tests that restores and copies give each keyspace the default kind of key of its source.

use client::{Client, Keyspace};
use tinykv::{ApiMode, Cluster};
use types::KeyMode::{self, Raw, Txn};

use super::{cluster, run, tinykv};

pub(crate) async fn default_key_modes(client: &Client) -> Vec<KeyMode> {
    let keyspaces = client.keyspaces().await.unwrap();
    keyspaces.iter().map(|keyspace| keyspace.default_key_mode().unwrap()).collect()
}

/// Restores a new backup of `source`, or copies it. Returns the warnings.
fn transfer(command: &str, source: &Cluster, target: &Cluster, flags: &[&str]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let from = if command == "restore" {
        tinykv(source, &["backup", path]);
        path.to_owned()
    } else {
        format!("--from={}", source.endpoints().join(","))
    };
    let (code, _, stderr) = run(target, &[&[command, &from], flags].concat(), b"");
    assert_eq!(code, Some(0), "{command}: {stderr}");
    stderr
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_and_new_keyspaces_get_the_default_of_their_source() {
    let (source, client) = cluster(ApiMode::V2).await;
    for (id, name) in [(1, "cache"), (2, "shop")] {
        client.create_keyspace(&Keyspace::new(id, name)).await.unwrap();
    }
    for name in ["DEFAULT", "cache"] {
        client.set_default_key_mode(name, Raw).await.unwrap();
    }

    for command in ["restore", "copy"] {
        let (target, client) = cluster(ApiMode::V2).await;
        transfer(command, &source, &target, &["--keyspace", "cache"]);
        assert_eq!(default_key_modes(&client).await, [Txn, Raw], "{command}");
        transfer(command, &source, &target, &[]);
        assert_eq!(default_key_modes(&client).await, [Raw, Raw, Txn], "{command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_a_v1_cluster_set_the_default_unless_that_hides_other_keys() {
    for (api, mode) in [(ApiMode::V1, Txn), (ApiMode::V1, Raw), (ApiMode::V1Ttl, Raw)] {
        let (source, _) = cluster(api).await;
        let flag = format!("--{}", mode.short_name());
        tinykv(&source, &["put", "k", "v", &flag]);

        for command in ["restore", "copy"] {
            let (target, client) = cluster(ApiMode::V2).await;
            client.create_keyspace(&Keyspace::new(1, "used")).await.unwrap();
            for name in ["DEFAULT", "used"] {
                client.set_default_key_mode(name, mode.other()).await.unwrap();
            }
            tinykv(&target, &["put", "own", "1", "--keyspace", "used"]);

            transfer(command, &source, &target, &[]);
            assert_eq!(tinykv(&target, &["get", "k"]), "v\n");
            let warnings = transfer(command, &source, &target, &["--keyspace", "used"]);
            assert!(warnings.contains("keyspace used still defaults to"), "{warnings}");
            assert_eq!(default_key_modes(&client).await, [mode, mode.other()], "{command}");
        }
    }
}
