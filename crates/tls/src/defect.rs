//! Diagnoses why a certificate was rejected and how to fix it.
//!
//! This module never affects whether a certificate is accepted. rustls performs the verification,
//! and this module only inspects the certificates after a failure.

use std::{mem::discriminant, time::Duration};

use rustls::{CertificateError, ExtendedKeyPurpose, pki_types::CertificateDer};
use x509_parser::{certificate::X509Certificate, public_key::PublicKey, x509::X509Version};

use crate::{
    certificate::{date, display_name, parse},
    identity::ROLE_SCHEME,
};

const SUPPORTED_KEYS: &str = "ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// The RSA key sizes that the crypto provider supports for signing and for verification.
const RSA_BITS_MIN: usize = 2048;
pub(crate) const RSA_SIGN_BITS_MAX: usize = 4096;
const RSA_VERIFY_BITS_MAX: usize = 8192;

/// A reason for rejecting a certificate. The messages are sentence fragments such as "is
/// self-signed", so callers prefix them with a phrase such as "the certificate".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Defect {
    #[error(
        "is an X.509 version {0} certificate, but only version 3 is supported: reissue it with \
         extensions (for example subjectAltName, with `openssl x509 -extfile`), or use `tinykv \
         cert issue`"
    )]
    Version(u32),
    #[error(
        "is self-signed: create a separate CA (`tinykv cert ca`) and issue the certificate from \
         it (`tinykv cert issue`)"
    )]
    SelfSigned,
    #[error(
        "is a CA certificate (basicConstraints CA:TRUE): issue one with CA:FALSE for this process"
    )]
    IsCa,
    #[error("has an unsupported key ({0}): reissue it with a key of type {SUPPORTED_KEYS}")]
    Key(String),
    #[error(
        "is signed by the CA \"{issuer}\", whose key is unsupported ({key}): use a CA with a key \
         of type {SUPPORTED_KEYS}"
    )]
    IssuerKey { issuer: String, key: String },
    #[error(
        "has an unsupported signature algorithm ({0}) in its chain: reissue it with SHA-256 or \
         SHA-384"
    )]
    Signature(&'static str),
    #[error(
        "was issued by an untrusted CA, or an intermediate certificate is missing: use a \
         certificate from a CA in the peer's CA file, and append any intermediates to the \
         certificate file"
    )]
    UnknownIssuer,
    #[error(
        "is not valid for client authentication (extendedKeyUsage lacks clientAuth): reissue it \
         with clientAuth, or with both serverAuth and clientAuth for a node"
    )]
    NoClientAuth,
    #[error(
        "is not valid for server authentication (extendedKeyUsage lacks serverAuth): reissue it \
         with both serverAuth and clientAuth (`tinykv cert issue --role peer`)"
    )]
    NoServerAuth,
    #[error(
        "has no subjectAltName, and the common name is not used for host name verification: \
         reissue it with a subjectAltName for {0} (`tinykv cert issue --host {0}`)"
    )]
    NoHosts(String),
    #[error(
        "is valid for {hosts}, not for {host}: reissue it with {host} in subjectAltName (`tinykv \
         cert issue --host {host}`)"
    )]
    WrongHost { hosts: String, host: String },
    #[error("has expired (at {}): renew it, or correct the clock", date(*.0))]
    Expired(Duration),
    #[error("is not valid yet (not before {}): check the clocks, or wait until then", date(*.0))]
    NotYetValid(Duration),
    #[error("is signed by a CA that expired at {}: replace the CA", date(*.0))]
    CaExpired(Duration),
    #[error(
        "lacks the role peer ({0}): issue it with that role, and grant the role to its common name \
         if there is a roles file (security.roles-path)"
    )]
    NoPeerRole(String),
    #[error("has an unsupported critical extension: reissue it without that extension")]
    CriticalExtension,
    #[error("cannot be verified ({0}): reissue it, for example with `tinykv cert issue`")]
    Other(String),
}

impl Defect {
    /// Converts a rustls error to a defect, without inspecting the certificates.
    pub(crate) fn from_error(error: &CertificateError) -> Defect {
        match error {
            CertificateError::ExpiredContext { not_after, .. } => {
                Defect::Expired(Duration::from_secs(not_after.as_secs()))
            }
            CertificateError::NotValidYetContext { not_before, .. } => {
                Defect::NotYetValid(Duration::from_secs(not_before.as_secs()))
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                Defect::UnknownIssuer
            }
            CertificateError::NotValidForNameContext { expected, presented } => {
                let host = expected.to_str().into_owned();
                let names = presented.iter().map(|name| bare_host(name));
                let hosts = Vec::from_iter(names.filter(|name| !name.starts_with(ROLE_SCHEME)));
                if hosts.is_empty() {
                    Defect::NoHosts(host)
                } else {
                    Defect::WrongHost { hosts: hosts.join(", "), host }
                }
            }
            CertificateError::InvalidPurposeContext { required, .. } => match required {
                ExtendedKeyPurpose::ClientAuth => Defect::NoClientAuth,
                _ => Defect::NoServerAuth,
            },
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
                Defect::Signature("unknown algorithm")
            }
            CertificateError::UnhandledCriticalExtension => Defect::CriticalExtension,
            CertificateError::Other(other) => match other.0.downcast_ref::<Defect>() {
                Some(defect) => defect.clone(),
                None => match other.0.downcast_ref() {
                    Some(webpki::Error::UnsupportedCriticalExtension) => Defect::CriticalExtension,
                    _ => Defect::Other(other.to_string()),
                },
            },
            other => Defect::Other(other.to_string()),
        }
    }

    /// Inspects the certificates for a more precise cause if `error` is not specific. `chain`
    /// starts with the leaf certificate.
    pub(crate) fn diagnose(
        error: &CertificateError,
        chain: &[CertificateDer<'_>],
        cas: &[CertificateDer<'_>],
    ) -> Option<Defect> {
        let is_vague = matches!(
            Defect::from_error(error),
            Defect::UnknownIssuer | Defect::Signature(_) | Defect::Other(_)
        );
        is_vague.then(|| Defect::in_chain(chain, cas)).flatten()
    }

    fn in_chain(chain: &[CertificateDer<'_>], cas: &[CertificateDer<'_>]) -> Option<Defect> {
        let leaf = parse(chain.first()?)?;
        if let Some(defect) = Defect::in_leaf(&leaf, RSA_VERIFY_BITS_MAX) {
            return Some(defect);
        }
        if is_self_issued(&leaf) {
            return Some(Defect::SelfSigned);
        }
        if leaf.is_ca() {
            return Some(Defect::IsCa);
        }

        let all: Vec<_> = chain.iter().chain(cas).filter_map(parse).collect();
        // Skip roots, because a root's self-signature is never verified.
        all.iter().take(chain.len()).filter(|signed| !is_self_issued(signed)).find_map(|signed| {
            let issuer = all.iter().find(|issuer| has_issued(issuer, signed));
            let key = issuer.and_then(|issuer| unsupported_key(issuer, RSA_VERIFY_BITS_MAX));
            match key {
                Some(key) => Some(Defect::IssuerKey { issuer: display_name(signed.issuer()), key }),
                None => unsupported_signature(signed).map(Defect::Signature),
            }
        })
    }

    /// Checks `leaf` for an unsupported X.509 version or key type. Either defect makes every
    /// handshake fail.
    pub(crate) fn in_leaf(leaf: &X509Certificate<'_>, rsa_bits_max: usize) -> Option<Defect> {
        match leaf.version() {
            X509Version::V3 => unsupported_key(leaf, rsa_bits_max).map(Defect::Key),
            X509Version(number) => Some(Defect::Version(number.saturating_add(1))),
        }
    }

    /// Returns whether two defects would make the same connections fail. They must be of the same
    /// kind, or concern the same host name.
    pub(crate) fn is_equivalent(&self, other: &Defect) -> bool {
        match (self, other) {
            (
                Defect::WrongHost { host: a, .. } | Defect::NoHosts(a),
                Defect::WrongHost { host: b, .. } | Defect::NoHosts(b),
            ) => a == b,
            _ => discriminant(self) == discriminant(other),
        }
    }
}

pub(crate) fn has_issued(issuer: &X509Certificate<'_>, signed: &X509Certificate<'_>) -> bool {
    issuer.subject().as_raw() == signed.issuer().as_raw()
}

pub(crate) fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    has_issued(certificate, certificate)
}

/// Returns a description of a certificate's key type, or `None` if the key type is supported.
fn unsupported_key(certificate: &X509Certificate<'_>, rsa_bits_max: usize) -> Option<String> {
    let key = certificate.public_key();
    if let Ok(PublicKey::RSA(rsa)) = key.parsed() {
        let bits = 8 * rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
        let is_supported = (RSA_BITS_MIN..=rsa_bits_max).contains(&bits);
        return (!is_supported).then(|| format!("RSA with {bits} bits"));
    }

    let curve = key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
    let curve = curve.map(|curve| curve.to_id_string());
    let name = match &*key.algorithm.algorithm.to_id_string() {
        // The OID of elliptic curve keys (id-ecPublicKey).
        "1.2.840.10045.2.1" => match curve.as_deref() {
            // P-256 and P-384 are supported.
            Some("1.2.840.10045.3.1.7" | "1.3.132.0.34") => return None,
            Some("1.3.132.0.35") => "ECDSA on curve P-521",
            Some("1.3.132.0.10") => "ECDSA on curve secp256k1",
            Some(other) => return Some(format!("ECDSA on curve {other}")),
            None => "ECDSA with explicit curve parameters",
        },
        // Ed25519 is supported.
        "1.3.101.112" => return None,
        "1.3.101.113" => "Ed448",
        "1.2.840.10040.4.1" => "DSA",
        "1.2.840.113549.1.1.10" => "RSA-PSS",
        other => return Some(format!("algorithm {other}")),
    };
    Some(name.to_owned())
}

/// Returns the name of a certificate's signature algorithm if it is one of the common unsupported
/// algorithms.
fn unsupported_signature(certificate: &X509Certificate<'_>) -> Option<&'static str> {
    match &*certificate.signature_algorithm.algorithm.to_id_string() {
        "1.2.840.113549.1.1.4" => Some("MD5"),
        "1.2.840.113549.1.1.5" | "1.2.840.10045.4.1" => Some("SHA-1"),
        "1.2.840.113549.1.1.14" | "1.2.840.10045.4.3.1" => Some("SHA-224"),
        "1.2.840.10045.4.3.4" => Some("ECDSA with SHA-512"),
        _ => None,
    }
}

/// Extracts the host from a string such as `DnsName("a.b")` or `IpAddress(10.0.0.5)`.
fn bare_host(name: &str) -> &str {
    let inside = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    inside.unwrap_or(name).trim_matches('"')
}
