//! Counters that servers offer: how often they synced a file.
//!
//! Best effort, as in [`crate::generator::process`]: no answer means that the figure is unknown.

use std::time::Duration;

use client::shell::http;

use super::target::Servers;

/// Counters of syncs: our own, and the one that etcd's histogram of its log's syncs implies.
const SYNC_COUNTERS: [&str; 2] =
    ["tinykv_storage_syncs_total", "etcd_disk_wal_fsync_duration_seconds_count"];

/// How long a server may take to answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The syncs of all these servers together; `None` if one of them does not say.
pub(crate) async fn syncs(servers: &Servers) -> Option<f64> {
    let (mut sum, addresses) = (0.0, &servers.status);
    for address in addresses {
        let asked = http::ask(&servers.security, address, "GET /metrics", "", TIMEOUT);
        let text = asked.await.ok()?.body;
        sum += SYNC_COUNTERS.iter().find_map(|name| counter(&text, name))?;
    }
    (!addresses.is_empty()).then_some(sum)
}

/// The sum of a counter over all its labels.
fn counter(text: &str, name: &str) -> Option<f64> {
    text.lines()
        .filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            let value = match rest.strip_prefix('{') {
                Some(labels) => labels.rsplit_once('}')?.1,
                None => rest.strip_prefix(' ')?,
            };
            value.split_ascii_whitespace().next()?.parse::<f64>().ok()
        })
        .reduce(|sum, value| sum + value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_summed_over_their_labels() {
        let text = "# HELP tinykv_storage_syncs_total Syncs.\n# TYPE tinykv_storage_syncs_total counter\n\
            tinykv_storage_syncs_total{store=\"1\",what=\"a}b\"} 40\ntinykv_storage_syncs_total{store=\"2\"} 2 1700000000\n\
            tinykv_storage_syncs_total_other 1000\nplain_total 7\n";
        assert_eq!(counter(text, "tinykv_storage_syncs_total"), Some(42.0));
        assert_eq!(counter(text, "plain_total"), Some(7.0));
        assert_eq!(counter(text, "missing_total"), None);
    }
}
