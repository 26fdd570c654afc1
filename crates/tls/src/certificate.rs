//! Certificate expiry tracking, and the report that describes a node's TLS configuration.

use std::{
    fmt::Write as _,
    time::{Duration, UNIX_EPOCH},
};

use rustls::pki_types::CertificateDer;
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer as _, time::ASN1Time, x509::X509Name,
};

const HOUR: u64 = 3600;
pub(crate) const DAY: u64 = 24 * HOUR;

/// Expiry warnings start this long before a certificate expires. docs/alerts.yml uses the same
/// threshold.
const SOON: Duration = Duration::from_secs(30 * DAY);

/// Expiry warnings become critical this long before a certificate expires. docs/alerts.yml uses the
/// same threshold.
const IMMINENT: Duration = Duration::from_secs(7 * DAY);

/// 9999-12-31T23:59:59Z, the latest time that X.509 and RFC 3339 can represent.
const LAST_SECOND: u64 = 253_402_300_799;

/// The maximum length of a certificate name in characters. Longer names are truncated.
const NAME_CHARS_MAX: usize = 64;

/// The maximum number of certificates in an encoded report. The limit keeps the report small enough
/// for an HTTP/2 header.
const REPORTED_MAX: usize = 24;

/// The role of a certificate in a process's TLS configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Kind {
    /// The certificate of a store or scheduler.
    Node,
    /// An intermediate CA in the certificate file.
    Intermediate,
    /// The CA that issued this process's certificate.
    Ca,
    /// The certificate of a client.
    Client,
    /// Any other CA in the CA file.
    OtherCa,
}

impl Kind {
    const ALL: [Kind; 5] = [Kind::Node, Kind::Intermediate, Kind::Ca, Kind::Client, Kind::OtherCa];

    /// Returns the name used in metrics and JSON.
    pub fn label(self) -> &'static str {
        match self {
            Kind::Node => "node",
            Kind::Intermediate => "intermediate",
            Kind::Ca => "ca",
            Kind::Client => "client",
            Kind::OtherCa => "other-ca",
        }
    }
}

/// How close a certificate is to expiring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Urgency {
    /// At least 30 days remain.
    None,
    /// Fewer than 30 days remain.
    Soon,
    /// Fewer than 7 days remain.
    Imminent,
    /// The certificate has expired.
    Expired,
}

/// A summary of a certificate: its role, name and expiry time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Certificate {
    /// How the certificate is used.
    pub kind: Kind,
    /// The expiry time (X.509 `notAfter`), as a time since the Unix epoch.
    pub not_after: Duration,
    /// The common name, or the full subject if there is none. Sanitised for use in logs and metric
    /// labels.
    pub name: String,
}

impl Certificate {
    /// Creates a certificate summary, sanitising `name`.
    pub fn new(kind: Kind, name: &str, not_after: Duration) -> Certificate {
        Certificate { kind, not_after, name: printable(name) }
    }

    pub(crate) fn from_x509(kind: Kind, parsed: &X509Certificate<'_>) -> Certificate {
        let not_after = since_epoch(parsed.validity().not_after);
        Certificate { kind, not_after, name: display_name(parsed.subject()) }
    }

    /// Returns how close the certificate is to expiring at `now`, a time since the Unix epoch.
    pub fn urgency(&self, now: Duration) -> Urgency {
        match self.not_after.checked_sub(now) {
            None => Urgency::Expired,
            Some(remaining) if remaining < IMMINENT => Urgency::Imminent,
            Some(remaining) if remaining < SOON => Urgency::Soon,
            Some(_) => Urgency::None,
        }
    }

    /// Describes the expiry, for example
    /// `node certificate "node1" expires in 12 days (2027-01-07T04:00:00Z)`.
    pub fn describe(&self, now: Duration) -> String {
        let kind_name = match self.kind {
            Kind::Node => "node",
            Kind::Intermediate => "intermediate CA",
            Kind::Ca | Kind::OtherCa => "CA",
            Kind::Client => "client",
        };
        let name = &self.name;
        let at = date(self.not_after);

        let span = self.not_after.abs_diff(now);
        let span = match span.as_secs() {
            seconds if seconds >= 2 * DAY => format!("{} days", seconds / DAY),
            seconds if seconds >= 2 * HOUR => format!("{} hours", seconds / HOUR),
            seconds if seconds >= 120 => format!("{} minutes", seconds / 60),
            seconds => format!("{seconds} s"),
        };

        match self.urgency(now) {
            Urgency::Expired => {
                format!("{kind_name} certificate \"{name}\" expired {span} ago ({at})")
            }
            _ => format!("{kind_name} certificate \"{name}\" expires in {span} ({at})"),
        }
    }

    /// Returns instructions for an operator to renew or replace the certificate.
    pub fn remedy(&self) -> &'static str {
        match self.kind {
            Kind::Node | Kind::Client => {
                "reissue it (with `tinykv cert issue` or your own CA) and replace the certificate \
                 and key files"
            }
            Kind::Intermediate => "get a new chain from your CA and replace the certificate file",
            Kind::Ca => {
                "add a new CA (`tinykv cert ca`) to every CA file, reissue all certificates, then \
                 remove the old CA"
            }
            Kind::OtherCa => "renew it, or remove it from the CA file if it is no longer used",
        }
    }
}

/// A report on the TLS configuration of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Whether the process is a node that has a roles file, or whose own certificate has a role.
    pub enforces_roles: bool,
    /// The certificates in use, sorted by kind and then by expiry. A node also lists client
    /// certificates that are close to expiry and were presented in the last 24 hours.
    pub certificates: Vec<Certificate>,
    /// Problems other than expiry that would make peers reject this process's certificate. Each
    /// message includes a remedy.
    pub defects: Vec<String>,
}

impl Report {
    /// The gRPC metadata key of a report. If a health check request has this key, the node includes
    /// its report in the response.
    pub const METADATA_KEY: &str = "tinykv-tls-report-bin";

    /// Encodes the report with one line per item and tab-separated fields.
    pub fn encode(&self) -> String {
        let mut text = format!("roles\t{}\n", self.enforces_roles);
        for Certificate { kind, not_after, name } in self.certificates.iter().take(REPORTED_MAX) {
            let _ = writeln!(text, "{}\t{}\t{name}", kind.label(), not_after.as_secs());
        }
        for defect in &self.defects {
            let _ = writeln!(text, "defect\t{}", defect.replace(char::is_control, " "));
        }
        text
    }

    /// Parses an encoded report. Skips unknown lines and fields, which a newer version may send.
    pub fn decode(text: &str) -> Report {
        let mut report = Report::default();
        for line in text.lines() {
            match line.split('\t').collect::<Vec<_>>()[..] {
                ["roles", enforced, ..] => report.enforces_roles = enforced == "true",
                ["defect", defect, ..] => report.defects.push(defect.to_owned()),
                [label, seconds, name, ..] => {
                    let kind = Kind::ALL.into_iter().find(|kind| kind.label() == label);
                    if let (Some(kind), Ok(seconds)) = (kind, seconds.parse()) {
                        let not_after = Duration::from_secs(seconds);
                        report.certificates.push(Certificate::new(kind, name, not_after));
                    }
                }
                _ => {}
            }
        }
        report
    }
}

/// Parses a certificate for diagnostics only. The result never decides whether a certificate is
/// trusted, because rustls does the verification.
pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(der).ok().map(|(_, parsed)| parsed)
}

pub(crate) fn since_epoch(time: ASN1Time) -> Duration {
    Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}

/// Formats a time since the Unix epoch as an RFC 3339 timestamp.
pub(crate) fn date(time: Duration) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(time.as_secs().min(LAST_SECOND));
    humantime::format_rfc3339_seconds(time).to_string()
}

pub(crate) fn display_name(name: &X509Name<'_>) -> String {
    match name.iter_common_name().next().and_then(|common| common.as_str().ok()) {
        Some(common) => printable(common),
        None => printable(&name.to_string()),
    }
}

/// Truncates a name, and replaces characters that would need escaping in a log line or metric
/// label.
fn printable(name: &str) -> String {
    let safe = |c: char| if c.is_control() || matches!(c, '"' | '\\') { '_' } else { c };
    name.chars().take(NAME_CHARS_MAX).map(safe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgency_increases_as_expiry_approaches() {
        let day = |day: u64| Duration::from_secs(day * DAY);
        let certificate = Certificate::new(Kind::Node, "n", day(100));

        assert_eq!(
            [70, 71, 93, 94, 100, 101].map(|now| certificate.urgency(day(now))),
            [
                Urgency::None,
                Urgency::Soon,
                Urgency::Soon,
                Urgency::Imminent,
                Urgency::Imminent,
                Urgency::Expired
            ]
        );

        assert_eq!(
            [99, 103].map(|now| certificate.describe(day(now))),
            [
                "node certificate \"n\" expires in 24 hours (1970-04-11T00:00:00Z)",
                "node certificate \"n\" expired 3 days ago (1970-04-11T00:00:00Z)"
            ]
        );
    }

    #[test]
    fn report_round_trips_and_skips_unknown_lines() {
        let certificate =
            |kind| Certificate::new(kind, "a\t\"b\"\n", Duration::from_secs(u64::MAX));
        let report = Report {
            enforces_roles: true,
            certificates: Kind::ALL.map(certificate).into(),
            defects: vec!["is self-signed".to_owned()],
        };
        assert_eq!(
            Report::decode(&format!("new\t1\tx\nnode\tx\ty\n\n{}", report.encode())),
            report
        );
        assert!(report.certificates[0].describe(Duration::ZERO).contains("\"a__b__\""));
    }
}
