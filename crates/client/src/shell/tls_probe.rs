//! Probes the TLS setup of servers: which ports accept plaintext, and which certificates are in
//! use.

use futures_util::{future::BoxFuture, future::join_all};
use proto::health::{HealthCheckRequest, health_client::HealthClient};
use tls::{Report, Security};
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use types::{Code, parse::Address};

use super::{Client, MemberInfo, StoreInfo, dial};

impl Client {
    /// Returns the non-loopback addresses of `members` and `stores` that accept plaintext
    /// connections. Each port is probed with a plaintext health check. Ports that do not respond
    /// are omitted.
    pub async fn plaintext_ports(
        &self,
        members: &[MemberInfo],
        stores: &[StoreInfo],
    ) -> Vec<String> {
        let urls = members.iter().flat_map(|member| &member.client_urls);
        let schedulers = urls.filter_map(|url| dial::host_port_for(url, self.security()).ok());
        let schedulers = schedulers.map(str::to_owned);
        let stores =
            stores.iter().flat_map(|store| [Some(store.address.clone()), status_address(store)]);
        let mut ports: Vec<String> = schedulers.chain(stores.flatten()).collect();
        ports.retain(|port| port.parse::<Address>().is_ok_and(|address| !address.is_loopback()));
        ports.sort_unstable();
        ports.dedup();
        let probes =
            ports.into_iter().map(async |port| self.accepts_plaintext(&port).await.then_some(port));
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Asks the stores or schedulers at `addresses` for their TLS setup. A result is `None` if the
    /// server does not respond with a report, or if this client does not use TLS.
    #[doc(hidden)]
    pub async fn tls_reports(&self, addresses: &[String]) -> Vec<Option<Report>> {
        join_all(addresses.iter().map(|address| self.tls_report(address))).await
    }

    fn tls_report<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Option<Report>> {
        Box::pin(async move {
            if !self.security().has_tls() {
                return None;
            }
            let probe_timeout = self.inner.scheduler.timeout();
            let dialer = dial::Dialer::to(address, probe_timeout, self.security()).ok()?;
            let mut request = tonic::Request::new(HealthCheckRequest::default());
            request
                .metadata_mut()
                .insert_bin(Report::METADATA_KEY, MetadataValue::from_bytes(b"1"));
            let mut health = HealthClient::new(dialer.connect_lazy());
            let response = timeout(probe_timeout, health.check(request)).await.ok()?.ok()?;
            let report = response.metadata().get_bin(Report::METADATA_KEY)?.to_bytes().ok()?;
            Some(Report::decode(&String::from_utf8_lossy(&report)))
        })
    }

    fn accepts_plaintext<'a>(&'a self, port: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let probe_timeout = self.inner.scheduler.timeout();
            let Ok(dialer) = dial::Dialer::to(port, probe_timeout, &Security::default()) else {
                return false;
            };
            match dial::health_check(dialer.connect_lazy(), probe_timeout).await {
                Ok(Some(rejection)) => {
                    Code::split(rejection.message()).0 != Some(Code::TlsMismatch)
                }
                Ok(None) => true,
                Err(_) => false,
            }
        })
    }
}

/// Returns a store's dialable status address. A wildcard host is replaced with the host of the
/// store's address.
fn status_address(store: &StoreInfo) -> Option<String> {
    let status: Address = store.status_address.parse().ok()?;
    if !status.is_wildcard() {
        return Some(status.to_string());
    }
    let store: Address = store.address.parse().ok()?;
    Some(store.with_port(status.port).to_string())
}
