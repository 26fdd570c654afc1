//! The text that `tinykv dev` prints when it is ready.

use std::{path::Path, time::Duration};

use super::Addresses;
use crate::cli::output;

/// The startup banner of `tinykv dev`.
pub(super) struct Banner<'a> {
    pub(super) version: &'a str,
    pub(super) cluster_id: u64,
    pub(super) data: Option<&'a Path>,
    pub(super) addresses: &'a Addresses,
    /// The URL scheme of the status servers: `http` or `https`.
    pub(super) scheme: &'a str,
    pub(super) memory_limit: u64,
    pub(super) memory_used: Option<u64>,
    pub(super) elapsed: Duration,
}

impl std::fmt::Display for Banner<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let data = match self.data {
            Some(path) => {
                format!("data in {} (use --memory for a throwaway cluster)", path.display())
            }
            None => "data in memory, lost on exit".to_owned(),
        };
        writeln!(f, "tinykv {} · dev cluster {} · {data}\n", self.version, self.cluster_id)?;

        let schedulers = self.addresses.schedulers.join("  ");
        writeln!(f, "  scheduler  {schedulers:<18} PD endpoint for TiKV clients")?;
        if let Some(url) = &self.addresses.dashboard {
            writeln!(f, "  dashboard  {url}")?;
        }
        writeln!(f, "  store      {}", self.addresses.stores.join("  "))?;
        for status in &self.addresses.status {
            writeln!(f, "  status     {}://{status}/metrics", self.scheme)?;
        }
        write!(f, "  memory     {} limit", output::bytes(self.memory_limit))?;
        match self.memory_used {
            Some(used) => writeln!(f, " · {} used\n", output::bytes(used))?,
            None => writeln!(f, "\n")?,
        }

        let endpoint = match self.addresses.scheduler.as_deref() {
            None | Some("127.0.0.1:2379") => String::new(),
            // Quote an IPv6 address, because a shell would treat its brackets as a glob pattern.
            Some(other) if other.starts_with('[') => format!(" -e '{other}'"),
            Some(other) => format!(" -e {other}"),
        };
        writeln!(
            f,
            "ready in {:.2} s — try:  tinykv put hello world{endpoint} && tinykv get hello{endpoint}",
            self.elapsed.as_secs_f64()
        )?;
        writeln!(f, "Press Ctrl-C to shut down gracefully, or twice to exit immediately.")
    }
}
