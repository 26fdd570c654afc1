//! Describes wrong clocks, and timestamps that differ from the clocks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Finding, format};

/// The largest offset that is normal: a TSO window after a restart, and a second for delays.
const NORMAL_MAX_MS: u64 = 4_000;

/// The largest offset in a healthy cluster. A scheduler recovery leaves up to two minutes.
const HEALTHY_MAX_MS: u64 = 300_000;

/// The scheduler leader's comparison of clocks. Fields may be added, but not renamed or removed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Clocks {
    /// How far timestamps are ahead of most machines, or `None` if no majority agrees on the time.
    pub timestamp_offset_ms: Option<i64>,
    /// How far each node's clock is ahead of most machines, by address. Without a majority, the
    /// offsets are relative to the timestamps.
    pub node_offsets_ms: BTreeMap<String, i64>,
}

impl Clocks {
    /// Returns `None` if all offsets are normal.
    pub fn new(
        timestamp_offset_ms: Option<i64>,
        node_offsets_ms: BTreeMap<String, i64>,
    ) -> Option<Clocks> {
        Some(Clocks { timestamp_offset_ms, node_offsets_ms })
            .filter(|clocks| clocks.exceeds(NORMAL_MAX_MS))
    }

    /// Returns whether the findings make the cluster unhealthy.
    pub fn is_critical(&self) -> bool {
        self.exceeds(HEALTHY_MAX_MS)
    }

    /// Returns a finding for each offset that is not normal.
    pub fn findings(&self) -> Vec<Finding> {
        let (base, remedy) = match self.timestamp_offset_ms {
            Some(_) => ("most machines", "run NTP on that machine"),
            None => (
                "the timestamps, and no majority of machines agrees on the time",
                "start the machines that are down, and run NTP on every machine",
            ),
        };

        let mut findings = Vec::new();
        let mut agreeing = None;
        for (address, &offset_ms) in &self.node_offsets_ms {
            if offset_ms.unsigned_abs() > NORMAL_MAX_MS {
                let message = format!("the clock of {address} is {} {base}", describe(offset_ms));
                findings.push(Finding::new(message, remedy));
            } else {
                agreeing = agreeing.or(Some(address));
            }
        }

        if let Some(offset_ms) = self.timestamp_offset_ms
            && offset_ms.unsigned_abs() > NORMAL_MAX_MS
        {
            // Timestamps that are ahead lose a tenth of a second per second.
            let seconds = u64::try_from(offset_ms).map_or(60, |offset_ms| offset_ms / 100);
            let example = agreeing.map_or(String::new(), |node| format!(", including {node}"));
            findings.push(Finding::new(
                format!("timestamps are {} the clocks of {base}{example}", describe(offset_ms)),
                format!(
                    "correct these clocks if they are wrong; otherwise timestamps converge on them \
                     in about {}",
                    format::age(seconds)
                ),
            ));
        }
        findings
    }

    fn exceeds(&self, limit_ms: u64) -> bool {
        let mut offsets = self.node_offsets_ms.values().chain(&self.timestamp_offset_ms);
        offsets.any(|offset_ms| offset_ms.unsigned_abs() > limit_ms)
    }
}

fn describe(offset_ms: i64) -> String {
    let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
    format!("{} {direction}", format::age((offset_ms.unsigned_abs() + 500) / 1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_name_the_machine() {
        let nodes = |offset_ms| BTreeMap::from([("a:1".into(), offset_ms), ("b:1".into(), 20)]);
        assert_eq!(Clocks::new(Some(3_000), nodes(-300)), None);
        assert!(Clocks::new(None, nodes(i64::MIN)).unwrap().is_critical());

        let clocks = Clocks::new(Some(30_000), nodes(-9_000)).unwrap();
        let lines: Vec<_> = clocks.findings().into_iter().map(|finding| finding.line).collect();
        let expected = [
            "the clock of a:1 is 9s behind most machines",
            "timestamps are 30s ahead of the clocks of most machines, including b:1",
        ];
        assert_eq!(lines, expected);
        assert!(!clocks.is_critical());
    }
}
