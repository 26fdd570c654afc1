//! The procedures of "Migrate from TiKV". A tinykv node stands in for TiKV.

use super::{page::Section, site::Site};

const SOURCE: &str = "-e 10.0.0.21:2379";
const TARGET: &str = "-e 10.0.0.11:2379";

pub(super) fn copy_cluster(section: &Section, site: &mut Site) {
    for (node, host, api) in [("source", "10.0.0.21", "v1"), ("target", "10.0.0.11", "v2")] {
        let addresses = format!("--scheduler-addr {host}:2379 --addr {host}:20160");
        site.start(node, &format!("tinykv start --memory {addresses} --config storage.api={api}"));
    }
    site.ok(&format!("tinykv put order/1 old {SOURCE}"));
    site.ok(&format!("tinykv put order/2 old {SOURCE}"));
    assert!(site.ok(section.command("tinykv copy")).contains("2 written, 0 removed"));

    site.ok(&format!("tinykv put order/1 new {SOURCE}"));
    site.ok(&format!("tinykv delete order/2 {SOURCE}"));
    assert!(site.ok(section.command("tinykv copy")).contains("1 written, 1 removed"));
    assert!(site.ok(section.command("tinykv copy")).contains("no differences"));
}

pub(super) fn copy_part(section: &Section, site: &mut Site) {
    site.ok(&format!("tinykv put user/1 other {SOURCE}"));
    site.ok(section.command("tinykv keyspaces"));
    site.ok(section.command("tinykv copy"));
    let pairs = site.ok(&format!("tinykv scan --keyspace shop -o plain {TARGET}"));
    assert_eq!(pairs, "order/1\tnew\n");
}

/// Copies the cluster that "Set up TLS" has left behind into a plaintext cluster.
pub(super) fn copy_with_tls(section: &Section, site: &mut Site) {
    site.ok(section.command("tinykv copy"));
    assert_eq!(site.ok(&format!("tinykv get x --raw {TARGET}")), "1\n");
}
