//! What goes wrong with certificates and handshakes, in words for people.

use std::{io, path::Path};

use rustls::{AlertDescription as Alert, pki_types::UnixTime};
use types::Code;

use crate::{defect::Defect, files::Configs};

/// Why certificates can't be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    message: String,
}

impl Error {
    /// With this text.
    pub fn new(message: impl Into<String>) -> Error {
        Error { message: message.into() }
    }

    pub(crate) fn of_file(file: &Path, why: impl std::fmt::Display) -> Error {
        Error::new(format!("{}: {why}", file.display()))
    }

    /// The row of the catalogue.
    pub fn code(&self) -> Code {
        Code::InvalidCertificate
    }
}

/// What went wrong between two sides, in words that follow the other one's address; with the code behind them. Other errors
/// stay as they are. `own` explains a rejection, because a TLS alert carries no details.
pub(crate) fn in_words(error: io::Error, own: &Configs) -> io::Error {
    let (code, text) = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(cause) => words(cause, own),
        None => return error,
    };
    io::Error::new(error.kind(), format!("{text} [{code}]"))
}

/// A connection that ended where an answer was due. It has one kind, however it ended: callers that know a word for a reset
/// connection would say that one, and not ours.
pub(crate) fn cut_short() -> io::Error {
    let code = Code::TlsMismatch;
    let kind = io::ErrorKind::UnexpectedEof;
    io::Error::new(kind, format!("ended the connection: it may know no TLS [{code}]"))
}

/// The error for a dialled server whose certificate has `defect`.
pub(crate) fn rejected(defect: &Defect) -> io::Error {
    let text = format!("its certificate {defect} [{}]", Code::CertificateRefused);
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn words(error: &rustls::Error, own: &Configs) -> (Code, String) {
    use rustls::Error;
    let text = match error {
        Error::InvalidMessage(_) => return (Code::TlsMismatch, "speaks no TLS".to_owned()),
        Error::AlertReceived(Alert::CertificateRequired) => {
            "asks for a certificate, and got none".to_owned()
        }
        Error::AlertReceived(alert) => match rejection(*alert, own) {
            Some(why) => format!("refuses this certificate: {why}"),
            None => return (Code::TlsMismatch, format!("ended TLS ({alert:?})")),
        },
        Error::NoCertificatesPresented => "shows no certificate".to_owned(),
        Error::InvalidCertificate(problem) => {
            format!("its certificate {}", Defect::from_error(problem))
        }
        other => return (Code::TlsMismatch, other.to_string()),
    };
    (Code::CertificateRefused, text)
}

/// Why the peer has rejected the certificate in `own`. `None` if the alert is not about a certificate.
fn rejection(alert: Alert, own: &Configs) -> Option<String> {
    // The peer may trust other CAs than this process does, so only the peer knows whether the issuer is unknown.
    let defect = own.chain_defect(UnixTime::now()).filter(|found| *found != Defect::UnknownIssuer);
    Some(match (alert, defect) {
        (Alert::UnknownCA, _) => format!("it {}", Defect::UnknownIssuer),
        (
            Alert::CertificateExpired,
            Some(defect @ (Defect::Expired(_) | Defect::NotYetValid(_))),
        ) => {
            format!("it {defect}")
        }
        (Alert::CertificateExpired, _) => "it has expired, or the clocks differ".to_owned(),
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
            None => format!("the peer's log has the reason (TLS alert {alert:?})"),
        },
        _ => return None,
    })
}
