//! A minimal certificate authority (CA) for small clusters. The CA is a directory that holds the CA
//! certificate, the CA's private key and the issued certificates.
//!
//! Copy `ca.pem` to every machine, and `NAME.pem` and `NAME-key.pem` to the machine they were
//! issued for. Do not distribute `ca-key.pem`, because anyone who has that key can sign
//! certificates that the cluster trusts.

use std::{
    fs,
    net::{IpAddr, Ipv6Addr},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _, SanType,
};
use runtime::real::{Access, replace_file};
use rustls::{
    CertificateError,
    pki_types::{DnsName, UnixTime},
};
use time::OffsetDateTime;

use crate::{
    Error, Grant,
    defect::Defect,
    files::{certificates, provider, roots, verifier},
    identity::{CA_NAME_PREFIX, ROLE_SCHEME},
};

/// The maximum length of a certificate's common name.
const NAME_MAX: usize = 64;

/// The base name of the CA's own files. Issued certificates cannot use this name.
const CA: &str = "ca";

/// The purpose of a certificate, which determines its extended key usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Client authentication only.
    Client,
    /// Both client and server authentication, for a node or a TiDB server.
    Node,
}

/// The parameters of a certificate to issue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateSpec {
    /// The subject's common name, also used as the base name of the files.
    pub name: String,
    /// The host names and IP addresses for the subjectAltName extension.
    pub hosts: Vec<String>,
    /// Whether the certificate is for a client or a node.
    pub purpose: Purpose,
    /// The role in the certificate. Without one, only a roles file can give the certificate access.
    pub grant: Option<Grant>,
    /// The validity period, as times since the Unix epoch.
    pub valid: Range<Duration>,
}

/// Creates a CA in `dir`, creating the directory if necessary. Returns the path of the CA
/// certificate.
///
/// # Errors
/// Fails if `dir` already contains a CA or cannot be written.
pub fn create(dir: &Path, valid: Range<Duration>) -> Result<PathBuf, Error> {
    let (certificate, key_file) = files_of(dir, CA);
    if let Some(found) = [&certificate, &key_file].into_iter().find(|file| file.exists()) {
        return Err(Error::for_file(found, "already exists"));
    }
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(unexpected)?;
    let mut params = ca_params(&key);
    (params.not_before, params.not_after) = dates(valid)?;
    let signed = params.self_signed(&key).map_err(unexpected)?;
    fs::create_dir_all(dir).map_err(|error| Error::for_file(dir, error))?;
    write(&key_file, &key.serialize_pem(), 0o600)?;
    write(&certificate, &signed.pem(), 0o644)?;
    Ok(certificate)
}

/// Issues a certificate with a new private key, replacing any earlier certificate with the same
/// name. Returns the paths of the certificate and the key.
///
/// # Errors
/// Fails if `dir` has no CA made by [`create`], if the name or a host is invalid, or if the
/// directory cannot be written.
pub fn issue(dir: &Path, spec: &CertificateSpec) -> Result<(PathBuf, PathBuf), Error> {
    check_name(&spec.name)?;
    let mut hosts = Vec::new();
    for host in &spec.hosts {
        let host = subject_alt_name(host)?;
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }

    let (ca, ca_key) = files_of(dir, CA);
    let pem = fs::read_to_string(&ca_key).map_err(|error| Error::for_file(&ca_key, error))?;
    let ca_key = KeyPair::from_pem(&pem).map_err(|error| Error::for_file(&ca_key, error))?;
    let issuer = Issuer::new(ca_params(&ca_key), ca_key);

    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(unexpected)?;
    let mut params = CertificateParams::new(hosts).map_err(|error| {
        Error::new(format!("cannot use hosts {} in subjectAltName: {error}", spec.hosts.join(", ")))
    })?;
    if let Some(grant) = &spec.grant {
        let uri = format!("{ROLE_SCHEME}{grant}").try_into().map_err(unexpected)?;
        params.subject_alt_names.push(SanType::URI(uri));
    }
    params.distinguished_name = name(&spec.name);
    (params.not_before, params.not_after) = dates(spec.valid.clone())?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if spec.purpose == Purpose::Node {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;
    let signed = params.signed_by(&key, &issuer).map_err(unexpected)?;

    // Verify the new certificate against `ca.pem`. The issuer name is derived from the CA key, so
    // verification fails if `ca.pem` was made by another tool or with another key.
    let roots = Arc::new(roots(&ca, &certificates(&ca)?)?);
    let verifier = verifier(roots, &provider()).map_err(|reason| Error::for_file(&ca, reason))?;
    match verifier.verify_client_cert(signed.der(), &[], UnixTime::now()) {
        Ok(_) => {}
        Err(rustls::Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
        )) => {}
        Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            let reason = "is not a CA certificate created by `tinykv cert ca` with the ca-key.pem in this \
                 directory";
            return Err(Error::for_file(&ca, reason));
        }
        Err(rustls::Error::InvalidCertificate(problem)) => {
            return Err(Error::for_file(
                &ca,
                format!("the new certificate {}", Defect::from_error(&problem)),
            ));
        }
        Err(other) => return Err(Error::for_file(&ca, other)),
    }

    let (certificate, key_file) = files_of(dir, &spec.name);
    write(&key_file, &key.serialize_pem(), 0o600)?;
    write(&certificate, &signed.pem(), 0o644)?;
    Ok((certificate, key_file))
}

/// Normalizes a host name, a wildcard name or an IP address. An IPv6 address may have brackets and
/// a zone.
fn subject_alt_name(host: &str) -> Result<String, Error> {
    let invalid = |reason: &str| Error::new(format!("host \"{host}\" {reason}"));
    let text = host.trim();

    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    let without_zone = bare.split_once('%').and_then(|(ip, _)| ip.parse::<Ipv6Addr>().ok());
    if let Some(ip) = without_zone.map(IpAddr::V6).or_else(|| bare.parse().ok()) {
        if ip.is_unspecified() {
            return Err(invalid(
                "is a wildcard listen address: give the address that clients and other nodes \
                 connect to",
            ));
        }
        return Ok(ip.to_string());
    }

    let name = text.strip_suffix('.').unwrap_or(text);
    if DnsName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok() {
        return Ok(name.to_ascii_lowercase());
    }

    if let Ok(host_port) = types::parse::address::host_port_with_tls(text)
        && let Ok(address) = host_port.parse::<types::parse::Address>()
    {
        return Err(invalid(&format!("has a port: give only the host, {}", address.host)));
    }
    Err(invalid(
        "is not a host name or an IP address: give one such as db1.example.com, 10.0.0.1 or fd00::1",
    ))
}

fn files_of(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem")))
}

/// Returns the parameters of the CA certificate for `key`. The subject name includes part of the
/// public key, so that different CAs have different names. With identical names, mixing up two CAs
/// would produce a confusing signature error.
fn ca_params(key: &KeyPair) -> CertificateParams {
    let public = key.der_bytes();
    let tail = hex::encode(&public[public.len().saturating_sub(4)..]);
    let mut params = CertificateParams::default();
    params.distinguished_name = name(&format!("{CA_NAME_PREFIX}{tail}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn name(common: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common);
    name
}

/// Validates a certificate name, which must also be safe to use as a file name.
fn check_name(name: &str) -> Result<(), Error> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '@');
    let rule = "must consist of ASCII letters, digits and . _ - @, and must not start with a dot";
    match name {
        CA => Err(Error::new("certificate name \"ca\" is reserved for the CA")),
        _ if name.is_empty() || name.starts_with('.') || !name.chars().all(is_plain) => {
            Err(Error::new(format!("invalid certificate name \"{name}\": {rule}")))
        }
        _ if name.ends_with("-key") => Err(Error::new(format!(
            "invalid certificate name \"{name}\": the suffix -key is reserved for key files"
        ))),
        _ if name.len() > NAME_MAX => Err(Error::new(format!(
            "invalid certificate name \"{name}\": longer than {NAME_MAX} characters"
        ))),
        _ => Ok(()),
    }
}

fn dates(valid: Range<Duration>) -> Result<(OffsetDateTime, OffsetDateTime), Error> {
    let date = |at: Duration| {
        let seconds = i64::try_from(at.as_secs()).unwrap_or(i64::MAX);
        OffsetDateTime::from_unix_timestamp(seconds)
            .map_err(|_| Error::new("certificate validity period is too long"))
    };
    Ok((date(valid.start)?, date(valid.end)?))
}

/// Writes a file atomically, so that a server that reloads the file sees either the old or the new
/// contents.
fn write(file: &Path, text: &str, mode: u32) -> Result<(), Error> {
    replace_file(file, text.as_bytes(), Access::Mode(mode))
        .map_err(|error| Error::for_file(file, error))
}

fn unexpected(error: rcgen::Error) -> Error {
    Error::new(format!("cannot generate certificate: {error}"))
}
