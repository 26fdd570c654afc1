//! Wraps the rustls certificate verifiers to give more precise errors. A wrapper accepts exactly
//! the certificates that the inner verifier accepts.

use std::{iter, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use crate::defect::Defect;

/// A verifier that replaces vague rustls errors with a specific [`Defect`].
#[derive(Debug)]
pub(crate) struct ExplainingVerifier<V: ?Sized> {
    pub(crate) inner: Arc<V>,
    pub(crate) cas: Arc<[CertificateDer<'static>]>,
}

impl<V: ?Sized> ExplainingVerifier<V> {
    fn explain(
        &self,
        error: Error,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Error {
        let Error::InvalidCertificate(problem) = &error else { return error };
        let chain = iter::once(leaf).chain(intermediates);
        let chain: Vec<_> = chain.map(|der| CertificateDer::from(der.as_ref())).collect();
        match Defect::diagnose(problem, &chain, &self.cas) {
            Some(defect) => CertificateError::Other(OtherError(Arc::new(defect))).into(),
            None => error,
        }
    }
}

/// Implements the methods that the client and server verifier traits have in common.
macro_rules! handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let verified = self.inner.verify_tls12_signature(message, leaf, signature);
            verified.map_err(|error| self.explain(error, leaf, &[]))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let verified = self.inner.verify_tls13_signature(message, leaf, signature);
            verified.map_err(|error| self.explain(error, leaf, &[]))
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.inner.supported_verify_schemes()
        }
    };
}

impl ServerCertVerifier for ExplainingVerifier<dyn ServerCertVerifier> {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.inner.verify_server_cert(leaf, intermediates, host, ocsp_response, now);
        verified.map_err(|error| self.explain(error, leaf, intermediates))
    }

    handshake_signatures!();
}

impl ClientCertVerifier for ExplainingVerifier<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(leaf, intermediates, now);
        verified.map_err(|error| self.explain(error, leaf, intermediates))
    }

    handshake_signatures!();
}
