//! Operator-facing errors for certificate loading and TLS handshakes.

use std::{io, path::Path};

use rustls::{AlertDescription as Alert, pki_types::UnixTime};
use types::Code;

use crate::{defect::Defect, files::Configs};

/// An error in loading or issuing certificates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    message: String,
}

impl Error {
    /// Creates an error with the given message.
    pub fn new(message: impl Into<String>) -> Error {
        Error { message: message.into() }
    }

    pub(crate) fn for_file(file: &Path, reason: impl std::fmt::Display) -> Error {
        Error::new(format!("{}: {reason}", file.display()))
    }

    /// Returns the error code.
    pub fn code(&self) -> Code {
        Code::InvalidCertificate
    }
}

/// Rewrites a rustls error as an operator-facing message that ends with the error code. Other I/O
/// errors are returned unchanged. Callers are expected to prefix the peer's address.
///
/// A TLS alert carries no details. If the peer rejected this process's certificate, the reason is
/// derived from `configs`, the local TLS configuration.
pub(crate) fn explain(error: io::Error, configs: &Configs) -> io::Error {
    let (code, text) = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(cause) => describe(cause, configs),
        None => return error,
    };
    io::Error::new(error.kind(), format!("{text} [{code}]"))
}

/// Returns the error for a server that closed the connection during the handshake. The error kind
/// is `UnexpectedEof` even after a connection reset, because callers would replace the message of a
/// `ConnectionReset` error.
pub(crate) fn closed_during_handshake() -> io::Error {
    let code = Code::TlsMismatch;
    let kind = io::ErrorKind::UnexpectedEof;
    io::Error::new(
        kind,
        format!(
            "server closed the connection during the TLS handshake: it may not have TLS enabled \
             [{code}]"
        ),
    )
}

/// Returns the error for a server whose certificate has `defect`.
pub(crate) fn rejected(defect: &Defect) -> io::Error {
    let text = format!("peer certificate {defect} [{}]", Code::CertificateRefused);
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn describe(error: &rustls::Error, configs: &Configs) -> (Code, String) {
    use rustls::Error;
    let text = match error {
        Error::InvalidMessage(_) => return (Code::TlsMismatch, "peer is not using TLS".to_owned()),
        Error::AlertReceived(Alert::CertificateRequired) => {
            "server requires a client certificate, but none was provided".to_owned()
        }
        Error::AlertReceived(alert) => match rejection(*alert, configs) {
            Some(reason) => format!("peer rejected the local certificate: {reason}"),
            None => {
                return (
                    Code::TlsMismatch,
                    format!("peer closed the connection with TLS alert {alert:?}"),
                );
            }
        },
        Error::NoCertificatesPresented => "peer presented no certificate".to_owned(),
        Error::InvalidCertificate(problem) => {
            format!("peer certificate {}", Defect::from_error(problem))
        }
        other => return (Code::TlsMismatch, other.to_string()),
    };
    (Code::CertificateRefused, text)
}

/// Explains why the peer rejected the local certificate in `configs`. Returns `None` if the alert
/// is not about a certificate.
fn rejection(alert: Alert, configs: &Configs) -> Option<String> {
    // Ignore a local `UnknownIssuer` result. The peer may trust different CAs than this process, so
    // only the peer's alert can show that the issuer is unknown.
    let defect =
        configs.chain_defect(UnixTime::now()).filter(|found| *found != Defect::UnknownIssuer);

    Some(match (alert, defect) {
        (Alert::UnknownCA, _) => format!("it {}", Defect::UnknownIssuer),
        (
            Alert::CertificateExpired,
            Some(defect @ (Defect::Expired(_) | Defect::NotYetValid(_))),
        ) => {
            format!("it {defect}")
        }
        (Alert::CertificateExpired, _) => {
            "it has expired, or the clocks of the two machines differ".to_owned()
        }
        (
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::AccessDenied,
            defect,
        ) => match defect {
            Some(defect) => format!("it {defect}"),
            None => format!("see the peer's log for the reason (TLS alert {alert:?})"),
        },
        _ => return None,
    })
}
