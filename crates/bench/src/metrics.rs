//! Reads fsync counts from the servers' Prometheus metrics.
//!
//! Like [`crate::process`], this is best effort. If a server does not respond, the count
//! is reported as unknown.

use std::time::Duration;

use client::shell::http;

use crate::target::Servers;

const SYNC_COUNTER: &str = "tinykv_storage_syncs_total";

/// The timeout for a metrics request.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the total fsync count of all servers, or `None` if any server does not report a count.
pub(crate) async fn syncs(servers: &Servers) -> Option<f64> {
    let mut sum = 0.0;
    let addresses = &servers.status;
    for address in addresses {
        let request = http::send(&servers.security, address, "GET /metrics", "", TIMEOUT);
        let text = request.await.ok()?.body;
        sum += counter(&text, SYNC_COUNTER)?;
    }
    (!addresses.is_empty()).then_some(sum)
}

/// Returns the sum of counter `name` over all label sets in the Prometheus `text`.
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
    fn counter_sums_all_label_sets() {
        let text = "# HELP tinykv_storage_syncs_total Syncs.\n\
             # TYPE tinykv_storage_syncs_total counter\n\
             tinykv_storage_syncs_total{store=\"1\",what=\"a}b\"} 40\n\
             tinykv_storage_syncs_total{store=\"2\"} 2 1700000000\n\
             tinykv_storage_syncs_total_other 1000\n\
             plain_total 7\n";
        assert_eq!(counter(text, "tinykv_storage_syncs_total"), Some(42.0));
        assert_eq!(counter(text, "plain_total"), Some(7.0));
        assert_eq!(counter(text, "missing_total"), None);
    }
}
