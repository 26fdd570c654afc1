//! Monitors a node's TLS certificates. Logs warnings about certificates that are expiring or
//! misconfigured, and exports the expiry times as a metric.

use std::{collections::BTreeMap, fmt, time::Duration};

use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use runtime::{Clock as _, real::RealClock};
use tls::{Certificate, Report, Security, Urgency};

use super::metrics::gauges;

/// How often to check whether the certificate files have changed or a certificate is about to
/// expire.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often to repeat a warning. Urgent warnings use the shorter interval.
const REPEAT: Duration = Duration::from_secs(24 * 3600);
const REPEAT_URGENT: Duration = Duration::from_secs(3600);

/// Reloads changed certificates and logs warnings until the future is dropped. Returns immediately
/// if TLS is disabled.
pub async fn monitor(security: Security) {
    let clock = RealClock::new();
    let mut logged = RecentWarnings::default();
    while let Some(report) = security.report() {
        for (urgency, warning) in logged.due(&report, clock.wall()) {
            match urgency {
                Urgency::Expired => tracing::error!("{warning}"),
                _ => tracing::warn!("{warning}"),
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Identifies a warning, so that repeats can be suppressed.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Expiry(Certificate, Urgency),
    Defect(String),
}

/// The recently logged warnings, each with the earliest time at which it may be repeated.
#[derive(Debug, Default)]
struct RecentWarnings(BTreeMap<Subject, Duration>);

impl RecentWarnings {
    /// Returns the warnings that are due at `now`, and marks them as logged.
    fn due(&mut self, report: &Report, now: Duration) -> Vec<(Urgency, String)> {
        self.0.retain(|_, repeat_at| now < *repeat_at);

        let expiries = report.certificates.iter().filter_map(|certificate| {
            let urgency = Some(certificate.urgency(now)).filter(|found| *found != Urgency::None)?;
            let warning = format!("{}: {}", certificate.describe(now), certificate.remedy());
            Some((Subject::Expiry(certificate.clone(), urgency), urgency, warning))
        });
        let defects = report.defects.iter().map(|defect| {
            (Subject::Defect(defect.clone()), Urgency::Soon, format!("this node's {defect}"))
        });

        let mut due = Vec::new();
        for (subject, urgency, warning) in expiries.chain(defects) {
            self.0.entry(subject).or_insert_with(|| {
                due.push((urgency, warning));
                now + if urgency < Urgency::Imminent { REPEAT } else { REPEAT_URGENT }
            });
        }
        due
    }
}

/// Exports the expiry times of the certificates in use. Exports nothing if TLS is disabled.
#[derive(Debug)]
pub(crate) struct CertificateMetrics(pub(crate) Security);

impl Collector for CertificateMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let Some(report) = self.0.report() else { return Ok(()) };
        let expiries = report.certificates.into_iter().map(|certificate| {
            let labels =
                vec![("kind", certificate.kind.label().to_owned()), ("name", certificate.name)];
            (labels, certificate.not_after.as_secs_f64())
        });
        gauges(
            &mut encoder,
            "tinykv_certificate_expiry_timestamp_seconds",
            "Expiry time of each TLS certificate used by this node, in seconds since the Unix \
             epoch",
            expiries,
        )
    }
}

#[cfg(test)]
mod tests {
    use tls::Kind;

    use super::*;

    #[test]
    fn warnings_repeat_daily_then_hourly_in_last_week() {
        let hour = |hour: u64| Duration::from_secs(hour * 3600);
        let mut report = Report::default();
        report.certificates.push(Certificate::new(Kind::Node, "n", hour(40 * 24)));
        let mut logged = RecentWarnings::default();
        let mut count = |days: std::ops::Range<u64>| -> usize {
            let hours = days.start * 24 + 1..=days.end * 24;
            hours.flat_map(|now| [now, now]).map(|now| logged.due(&report, hour(now)).len()).sum()
        };
        assert_eq!([count(0..10), count(10..33), count(33..40)], [0, 23, 7 * 24]);
        let [(urgency, warning)] = &logged.due(&report, hour(40 * 24 + 1))[..] else { panic!() };
        assert_eq!(*urgency, Urgency::Expired);
        assert!(warning.contains("expired 60 minutes ago") && warning.contains("cert issue"));
    }
}
