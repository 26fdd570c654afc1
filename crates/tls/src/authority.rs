//! An authority for a small cluster: a folder with its certificate and key, and the certificates that it has issued.
//!
//! `ca.pem` goes to every machine, `NAME.pem` and `NAME-key.pem` to the one that they are for. `ca-key.pem` stays: whoever has it
//! can make certificates that the cluster takes.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    net::{IpAddr, Ipv6Addr},
    ops::Range,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _,
};
use rustls::{
    CertificateError,
    pki_types::{DnsName, UnixTime},
};
use time::OffsetDateTime;

use crate::{
    Error,
    defect::Defect,
    files::{certificates, provider, roots, verifier},
};

/// Longest name in a certificate.
const NAME_MAX: usize = 64;

/// The name of the authority's files, which no certificate may have.
const CA: &str = "ca";

/// What a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// To ask servers.
    Client,
    /// To ask servers, and to be one.
    Node,
}

/// A certificate that somebody wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// Whose it is.
    pub name: String,
    /// Names and addresses by which others dial it.
    pub hosts: Vec<String>,
    /// What it is for.
    pub purpose: Purpose,
    /// From when to when it is good, since 1970.
    pub valid: Range<Duration>,
}

/// Makes an authority in `dir`, which is created if it is missing. Returns the file of its certificate.
///
/// # Errors
/// There is one already, or the folder can't be written.
pub fn create(dir: &Path, valid: Range<Duration>) -> Result<PathBuf, Error> {
    let (certificate, key_file) = files_of(dir, CA);
    if let Some(found) = [&certificate, &key_file].into_iter().find(|file| file.exists()) {
        return Err(Error::of_file(found, "is there already"));
    }
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(unexpected)?;
    let mut params = authority_of(&key);
    (params.not_before, params.not_after) = dates(valid)?;
    let signed = params.self_signed(&key).map_err(unexpected)?;
    fs::create_dir_all(dir).map_err(|error| Error::of_file(dir, error))?;
    write(&key_file, &key.serialize_pem(), 0o600)?;
    write(&certificate, &signed.pem(), 0o644)?;
    Ok(certificate)
}

/// Issues a certificate with a new key, in place of an earlier one of the same name. Returns both files.
///
/// # Errors
/// There is no authority in `dir`, or it is of another program; a name or host that is none; the folder can't be written.
pub fn issue(dir: &Path, wanted: &Wanted) -> Result<(PathBuf, PathBuf), Error> {
    check_name(&wanted.name)?;
    let mut hosts = Vec::new();
    for host in &wanted.hosts {
        let host = subject_alt_name(host)?;
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    let (ca, ca_key) = files_of(dir, CA);
    let pem = fs::read_to_string(&ca_key).map_err(|error| Error::of_file(&ca_key, error))?;
    let ca_key = KeyPair::from_pem(&pem).map_err(|error| Error::of_file(&ca_key, error))?;
    let issuer = Issuer::new(authority_of(&ca_key), ca_key);

    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(unexpected)?;
    let mut params = CertificateParams::new(hosts).map_err(|error| {
        Error::new(format!("{} can't be hosts: {error}", wanted.hosts.join(", ")))
    })?;
    params.distinguished_name = name(&wanted.name);
    (params.not_before, params.not_after) = dates(wanted.valid.clone())?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if wanted.purpose == Purpose::Node {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;
    let signed = params.signed_by(&key, &issuer).map_err(unexpected)?;

    // The name of the authority follows from its key. Somebody else's has another one.
    let roots = Arc::new(roots(&ca, &certificates(&ca)?)?);
    let verifier = verifier(roots, &provider()).map_err(|why| Error::of_file(&ca, why))?;
    match verifier.verify_client_cert(signed.der(), &[], UnixTime::now()) {
        Ok(_) => {}
        Err(rustls::Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
        )) => {}
        Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            let why = "is not an authority that `tinykv cert ca` has made with the key beside it";
            return Err(Error::of_file(&ca, why));
        }
        Err(rustls::Error::InvalidCertificate(problem)) => {
            return Err(Error::of_file(
                &ca,
                format!("the new certificate {}", Defect::from_error(&problem)),
            ));
        }
        Err(other) => return Err(Error::of_file(&ca, other)),
    }

    let (certificate, key_file) = files_of(dir, &wanted.name);
    write(&key_file, &key.serialize_pem(), 0o600)?;
    write(&certificate, &signed.pem(), 0o644)?;
    Ok((certificate, key_file))
}

/// Normalizes a host name, a wildcard name or an IP address. An IPv6 address may have brackets and a zone.
fn subject_alt_name(host: &str) -> Result<String, Error> {
    let text = host.trim();
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    let without_zone = bare.split_once('%').and_then(|(ip, _)| ip.parse::<Ipv6Addr>().ok());
    let name = text.strip_suffix('.').unwrap_or(text);
    let why = match without_zone.map(IpAddr::V6).or_else(|| bare.parse().ok()) {
        Some(ip) if ip.is_unspecified() => {
            "is a listen address that cannot be dialled: give the address that others dial".to_owned()
        }
        Some(ip) => return Ok(ip.to_string()),
        None if DnsName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok() => {
            return Ok(name.to_ascii_lowercase());
        }
        None => match types::typed::address::host_port_with_tls(text).map(str::parse::<types::typed::Address>) {
            Ok(Ok(address)) => format!("has a port: give only the host, {}", address.host),
            _ => "is not a host name or an IP address: give one such as db1.example.com, 10.0.0.1 or fd00::1".to_owned(),
        },
    };
    Err(Error::new(format!("the host \"{host}\" {why}")))
}

fn files_of(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem")))
}

/// The authority with this key. Two of one name would be taken for each other, and the error would be about a signature.
fn authority_of(key: &KeyPair) -> CertificateParams {
    let public = key.der_bytes();
    let tail: String =
        public[public.len().saturating_sub(4)..].iter().map(|byte| format!("{byte:02x}")).collect();
    let mut params = CertificateParams::default();
    params.distinguished_name = name(&format!("tinykv authority {tail}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn name(common: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common);
    name
}

/// It is the name of a file, too.
fn check_name(name: &str) -> Result<(), Error> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '@');
    let takes = "takes letters, digits and . _ - @";
    match name {
        CA => Err(Error::new("the name ca is that of the authority")),
        _ if name.is_empty() || name.starts_with('.') || !name.chars().all(is_plain) => {
            Err(Error::new(format!("a name {takes}, not \"{name}\"")))
        }
        _ if name.ends_with("-key") => {
            Err(Error::new(format!("{name}.pem would be the name of a key")))
        }
        _ if NAME_MAX < name.len() => {
            Err(Error::new(format!("a name has {NAME_MAX} letters at most")))
        }
        _ => Ok(()),
    }
}

fn dates(valid: Range<Duration>) -> Result<(OffsetDateTime, OffsetDateTime), Error> {
    let date = |at: Duration| {
        let seconds = i64::try_from(at.as_secs()).unwrap_or(i64::MAX);
        OffsetDateTime::from_unix_timestamp(seconds)
            .map_err(|_| Error::new("a certificate can't be good for so long"))
    };
    Ok((date(valid.start)?, date(valid.end)?))
}

/// Writes a file in one step: a server that reads it meanwhile sees the old one or the new one.
fn write(file: &Path, text: &str, mode: u32) -> Result<(), Error> {
    let mut temporary = file.as_os_str().to_owned();
    temporary.push(".tmp");
    let written = || -> io::Result<()> {
        // An earlier attempt may have left one, with other rights.
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut new =
            OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        new.write_all(text.as_bytes())?;
        new.sync_all()?;
        fs::rename(&temporary, file)
    };
    written().map_err(|error| Error::of_file(file, error))
}

fn unexpected(error: rcgen::Error) -> Error {
    Error::new(format!("no certificate could be made: {error}"))
}
