//! TLS client configuration, with either a CA file or no certificate verification.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{anyhow, ensure};
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use crate::config::Trust;

/// A health check's TLS configuration. The CA file is reloaded when it changes.
pub(crate) struct Settings {
    trust: Trust,
    verifies_name: bool,
    /// The configuration, and the modification time of the CA file from which it was built.
    cached: Option<(Option<SystemTime>, Arc<ClientConfig>)>,
}

impl Settings {
    pub(crate) fn new(trust: Trust) -> Self {
        Self { trust, verifies_name: true, cached: None }
    }

    /// Accepts any certificate that the CA has issued.
    pub(crate) fn for_any_name(self) -> Self {
        Self { verifies_name: false, ..self }
    }

    /// Returns the TLS client configuration. It is cached, and rebuilt when the CA file's modification time changes.
    pub(crate) fn get(&mut self) -> anyhow::Result<Arc<ClientConfig>> {
        let modified = match &self.trust {
            Trust::Anybody => None,
            Trust::CaFile(path) => {
                let metadata = std::fs::metadata(path);
                let metadata = metadata.map_err(|error| anyhow!("{}: {error}", path.display()))?;
                metadata.modified().ok()
            }
        };
        if let Some((time, config)) = &self.cached
            && *time == modified
        {
            return Ok(Arc::clone(config));
        }

        let config = Arc::new(build_config(&self.trust, self.verifies_name)?);
        self.cached = Some((modified, Arc::clone(&config)));
        Ok(config)
    }
}

/// Builds a TLS client configuration that verifies servers against a CA file, or not at all, as `trust` says. Without
/// `verifies_name`, a certificate from the CA is accepted for any host name.
fn build_config(trust: &Trust, verifies_name: bool) -> anyhow::Result<ClientConfig> {
    #[expect(deprecated, reason = "the post-quantum provider needs aws-lc, a large C library")]
    let provider = Arc::new(ring::default_provider());
    let verifier: Arc<dyn ServerCertVerifier> = match trust {
        Trust::Anybody => Arc::new(AcceptAnyCertificate(Arc::clone(&provider))),
        Trust::CaFile(path) => {
            let verifier = ca_file_verifier(path, Arc::clone(&provider))?;
            if verifies_name { verifier } else { Arc::new(AcceptAnyName(verifier)) }
        }
    };

    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut config =
        config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    // A resumed session would skip certificate verification.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Builds a verifier that trusts the certificates in a PEM file.
fn ca_file_verifier(
    path: &Path,
    provider: Arc<CryptoProvider>,
) -> anyhow::Result<Arc<WebPkiServerVerifier>> {
    let roots = Arc::new(read_roots(path)?);
    WebPkiServerVerifier::builder_with_provider(roots, provider)
        .build()
        .map_err(|error| anyhow!("{}: {error}", path.display()))
}

/// Checks that a CA file is readable and contains a certificate.
pub(crate) fn check_ca_file(path: &Path) -> anyhow::Result<()> {
    read_roots(path).map(drop)
}

/// The certificates in a PEM file.
fn read_roots(path: &Path) -> anyhow::Result<RootCertStore> {
    let shown = path.display();
    let bytes = std::fs::read(path).map_err(|error| anyhow!("{shown}: {error}"))?;

    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&bytes) {
        let certificate = certificate.map_err(|error| anyhow!("{shown}: {error}"))?;
        roots.add(certificate).map_err(|error| anyhow!("{shown}: {error}"))?;
    }

    ensure!(!roots.is_empty(), "{shown}: no certificate found");
    Ok(roots)
}

/// Accepts any certificate. A signature by an unverified key proves nothing, and checking it would reject X.509
/// version 1 and P-521, which servers do use.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    /// Accepts any certificate. This verifier is used only if verification is turned off (`Trust::Anybody`).
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    /// Accepts any signature. The certificate is not verified, so a signature by its key would prove nothing.
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    /// Accepts any signature, for the same reason as with TLS 1.2.
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    /// Offers the crypto provider's signature schemes, and also P-521, which some servers use. The provider need not
    /// support that, because this verifier checks no signatures.
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let Self(provider) = self;
        let provider_schemes = provider.signature_verification_algorithms.supported_schemes();
        [&provider_schemes[..], &[SignatureScheme::ECDSA_NISTP521_SHA512]].concat()
    }
}

#[derive(Debug)]
struct AcceptAnyName(Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for AcceptAnyName {
    /// Verifies the certificate chain, but accepts a certificate that was issued for another name.
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // rustls compares the name only after it has verified the chain.
        match self.0.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
