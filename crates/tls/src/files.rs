//! Loads PEM certificates and keys from disk and builds rustls configurations from them.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::{CryptoProvider, ring},
    pki_types::{
        CertificateDer, PrivateKeyDer, UnixTime,
        pem::{self, PemObject},
    },
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
};

use crate::{
    Certificate, Error, Kind,
    certificate::parse,
    defect::{Defect, RSA_SIGN_BITS_MAX, has_issued, is_self_issued},
    node::Node,
    verify::ExplainingVerifier,
};

/// ALPN protocol IDs. gRPC uses HTTP/2, and the HTTP API accepts both HTTP/1.1 and HTTP/2.
pub(crate) const HTTP_2: &[u8] = b"h2";
const HTTP_1: &[u8] = b"http/1.1";

/// The paths of a process's TLS files. An empty path means that the file is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The trusted CA certificates.
    pub ca: PathBuf,
    /// This process's certificate, followed by any intermediate CA certificates. Required for
    /// servers.
    pub cert: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
}

/// The rustls configurations built from one version of the [`Files`].
#[derive(Debug)]
pub(crate) struct Configs {
    pub(crate) client: Arc<ClientConfig>,
    /// The server configuration, or `None` if the process has no certificate.
    pub(crate) server: Option<Arc<ServerConfig>>,
    /// This process's certificate, followed by its intermediates. Empty if the process has no
    /// certificate.
    chain: Vec<CertificateDer<'static>>,
    /// Verifies client certificates.
    verifier: Arc<dyn ClientCertVerifier>,
    /// The expiry times of the chain and the CAs. This process's own certificate always has the
    /// kind `Node` in this list, even if the process is a client.
    pub(crate) expiries: Vec<Certificate>,
}

impl Configs {
    /// Returns the identity in this process's certificate, if it has one.
    pub(crate) fn identity(&self) -> Option<crate::Identity> {
        self.chain.first().map(crate::Identity::of)
    }

    /// Returns the reason why a server with the same CA file would reject this process's client
    /// certificate, if any.
    pub(crate) fn chain_defect(&self, now: UnixTime) -> Option<Defect> {
        let (leaf, intermediates) = self.chain.split_first()?;
        match self.verifier.verify_client_cert(leaf, intermediates, now).err()? {
            rustls::Error::InvalidCertificate(problem) => Some(Defect::from_error(&problem)),
            other => Some(Defect::Other(other.to_string())),
        }
    }

    /// Returns the reasons why peers would reject this process's certificate. `node` is `None` for
    /// a client.
    pub(crate) fn defects(&self, node: Option<&Node>, now: UnixTime) -> Vec<Defect> {
        // A client's CA file only has to verify the servers, so the issuer of the client's own
        // certificate may be missing from that file.
        let applies = |defect: &Defect| node.is_some() || *defect != Defect::UnknownIssuer;
        let mut defects: Vec<Defect> = self.chain_defect(now).into_iter().filter(applies).collect();
        // rustls ignores the validity period of a root CA, but Go and OpenSSL clients enforce it.
        let now = Duration::from_secs(now.as_secs());
        let cas = self.expiries.iter().filter(|certificate| certificate.kind == Kind::Ca);
        defects
            .extend(cas.filter(|ca| now > ca.not_after).map(|ca| Defect::CaExpired(ca.not_after)));
        if let (Some(node), Some(leaf)) = (node, self.chain.first()) {
            defects.extend(node.server_defects(leaf));
        }
        defects
    }

    /// Returns a defect that the certificate in `new` has and the current certificate does not. Any
    /// such defect blocks the reload.
    pub(crate) fn regression(&self, new: &Configs, node: Option<&Node>) -> Option<Defect> {
        let now = UnixTime::now();
        let old = self.defects(node, now);
        // An expired certificate is rejected everywhere, so any new certificate that is within its
        // validity period is an improvement.
        let has_expired = old.iter().any(|defect| matches!(defect, Defect::Expired(_)));
        new.defects(node, now).into_iter().find(|defect| match defect {
            Defect::Expired(_) | Defect::NotYetValid(_) if has_expired => true,
            _ => !has_expired && !old.iter().any(|old| old.is_equivalent(defect)),
        })
    }
}

/// Returns the expiry times of `chain` and `cas`. If several CAs share a name, only the latest
/// expiry is listed.
fn expiries(chain: &[CertificateDer<'_>], cas: &[CertificateDer<'_>]) -> Vec<Certificate> {
    let chain: Vec<_> = chain.iter().filter_map(parse).collect();
    let mut all: Vec<_> =
        chain.first().map(|leaf| Certificate::from_x509(Kind::Node, leaf)).into_iter().collect();
    let intermediates = chain.iter().skip(1).filter(|issuer| !is_self_issued(issuer));
    all.extend(intermediates.map(|issuer| Certificate::from_x509(Kind::Intermediate, issuer)));
    for ca in cas.iter().filter_map(parse) {
        let is_issuer = cas.len() == 1 || chain.iter().any(|signed| has_issued(&ca, signed));
        all.push(Certificate::from_x509(if is_issuer { Kind::Ca } else { Kind::OtherCa }, &ca));
    }
    all.sort_unstable_by(|a, b| {
        (a.kind, &a.name, b.not_after).cmp(&(b.kind, &b.name, a.not_after))
    });
    all.dedup_by(|a, b| (a.kind, &a.name) == (b.kind, &b.name));
    all
}

impl Files {
    /// Loads the files and checks that the private key matches the certificate.
    pub(crate) fn load(&self) -> Result<Configs, Error> {
        let provider = provider();
        let cas: Arc<[_]> = certificates(&self.ca)?.into();
        let roots = Arc::new(roots(&self.ca, &cas)?);

        let failed = |error: rustls::Error| Error::for_file(&self.cert, error);
        let server_verifier: Arc<dyn ServerCertVerifier> =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()
                .map_err(|error| Error::for_file(&self.ca, error))?;
        let client_verifier =
            verifier(roots, &provider).map_err(|reason| Error::for_file(&self.ca, reason))?;
        let verifier: Arc<dyn ClientCertVerifier> =
            Arc::new(ExplainingVerifier { inner: client_verifier, cas: Arc::clone(&cas) });

        // rustls marks every custom verifier as dangerous. `ExplainingVerifier` only rewords the
        // errors of the standard verifier.
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ExplainingVerifier {
                inner: server_verifier,
                cas: Arc::clone(&cas),
            }));

        // Without its own certificate, the process can act only as a client.
        if self.cert.as_os_str().is_empty() && self.key.as_os_str().is_empty() {
            let client = finish_client_config(builder.with_no_client_auth());
            let expiries = expiries(&[], &cas);
            return Ok(Configs { client, server: None, chain: Vec::new(), verifier, expiries });
        }

        let chain = certificates(&self.cert)?;
        let key = private_key(&self.key)?;
        let unusable_pair = |error| self.explain_unusable_pair(&chain, error);
        let client_config = builder.with_client_auth_cert(chain.clone(), key.clone_key());
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_single_cert(chain.clone(), key)
            .map_err(unusable_pair)?;
        server.alpn_protocols = vec![HTTP_2.to_vec(), HTTP_1.to_vec()];
        // Disable session resumption, so that a reconnecting client's certificate is checked for
        // expiry again. Connections are long-lived, so full handshakes are rare.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let client = finish_client_config(client_config.map_err(unusable_pair)?);
        let expiries = expiries(&chain, &cas);
        Ok(Configs { client, server: Some(Arc::new(server)), chain, verifier, expiries })
    }

    /// Explains why rustls cannot use the certificate file together with the key file.
    fn explain_unusable_pair(&self, chain: &[CertificateDer<'_>], error: rustls::Error) -> Error {
        let leaf = chain.first().and_then(parse);
        let defect = leaf.as_ref().and_then(|leaf| Defect::in_leaf(leaf, RSA_SIGN_BITS_MAX));
        let cert = self.cert.display();

        match (defect, error) {
            (Some(defect), _) => Error::for_file(&self.cert, defect),
            (None, rustls::Error::InconsistentKeys(_)) => {
                let fix = if leaf.is_some_and(|leaf| leaf.is_ca()) {
                    "the certificate file starts with a CA certificate, but must start with the \
                     certificate for this key"
                } else {
                    "use the certificate and the key that were issued together"
                };
                Error::for_file(&self.key, format!("does not match the certificate {cert}: {fix}"))
            }
            (None, rustls::Error::InvalidCertificate(problem)) => {
                Error::for_file(&self.cert, Defect::from_error(&problem))
            }
            (None, other) => Error::for_file(
                &self.key,
                format!(
                    "is corrupt or does not match the certificate {cert} ({other}): copy the key \
                     again, or issue a new certificate"
                ),
            ),
        }
    }
}

/// Reads a PEM private key from a file.
fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    let bytes = std::fs::read(file).map_err(|error| Error::for_file(file, error))?;
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| {
        let text = String::from_utf8_lossy(&bytes);
        let reason = if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("4,ENCRYPTED")
        {
            "is encrypted with a passphrase, which is not supported: decrypt it with `openssl \
             pkey -in FILE -out NEW`"
                .to_owned()
        } else if matches!(error, pem::Error::NoItemsFound) {
            "contains no PEM private key: check the key path, or convert a DER key with `openssl \
             pkey -inform der`"
                .to_owned()
        } else {
            malformed(&error)
        };
        Error::for_file(file, reason)
    })
}

fn malformed(error: &pem::Error) -> String {
    let reason = match error {
        pem::Error::MissingSectionEnd { .. } => "the END line is missing",
        pem::Error::IllegalSectionStart { .. } => "a BEGIN line is malformed",
        _ => "it cannot be decoded",
    };
    format!("is not valid PEM ({reason}): copy the file again")
}

fn finish_client_config(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Returns the rustls crypto provider.
#[expect(
    deprecated,
    reason = "aws-lc offers post-quantum key exchange, but its C code takes minutes to compile"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Reads the PEM certificates in a file. Fails if there are none.
pub(crate) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let bytes = std::fs::read(file).map_err(|error| Error::for_file(file, error))?;
    match CertificateDer::pem_slice_iter(&bytes).collect::<Result<Vec<_>, _>>() {
        Ok(found) if !found.is_empty() => Ok(found),
        // A DER file starts with an ASN.1 SEQUENCE tag.
        _ if bytes.starts_with(&[0x30, 0x82]) => Err(Error::for_file(
            file,
            "is in DER or PKCS #12 format, not PEM: convert it with `openssl x509 -inform der` or \
             `openssl pkcs12 -nodes`",
        )),
        Ok(_) => Err(Error::for_file(file, "contains no PEM certificate")),
        Err(error) => Err(Error::for_file(file, malformed(&error))),
    }
}

/// Builds the root store from `cas`. `file` is the path of the CA file, and is used only in error
/// messages.
pub(crate) fn roots(file: &Path, cas: &[CertificateDer<'static>]) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in cas {
        roots.add(certificate.clone()).map_err(|error| {
            Error::for_file(
                file,
                format!("has a malformed CA certificate ({error}): copy the file again"),
            )
        })?;
    }
    Ok(roots)
}

/// Builds the verifier for client certificates.
pub(crate) fn verifier(
    roots: Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider))
        .build()
        .map_err(|error| error.to_string())
}
