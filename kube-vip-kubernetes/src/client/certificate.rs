//! Recognises the certificates that kubectl accepts but rustls rejects.

use std::error::Error;
use std::{io, iter};

use tokio_rustls::rustls::{CertificateError, Error as TlsError};

use super::transport::ConnectFailed;

/// Whether the server has presented a CA certificate as its own.
pub fn is_ca_certificate_error(error: &(dyn Error + 'static)) -> bool {
    matches!(certificate_error(error), Some(webpki::Error::CaUsedAsEndEntity))
}

/// Whether a certificate is older than X.509 version 3.
pub(super) fn is_certificate_version_error(error: &(dyn Error + 'static)) -> bool {
    matches!(certificate_error(error), Some(webpki::Error::UnsupportedCertVersion))
}

fn certificate_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a webpki::Error> {
    iter::successors(Some(error), |error| cause(*error)).find_map(|error| error.downcast_ref())
}

/// Returns the next error in the chain of causes. Unlike [`Error::source`], it does not skip the
/// error directly inside a `ConnectFailed`, an I/O error or a TLS certificate error.
fn cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    if let Some(ConnectFailed(inner)) = error.downcast_ref() {
        return Some(&**inner);
    }
    if let Some(wrapper) = error.downcast_ref::<io::Error>() {
        return Some(wrapper.get_ref()?);
    }
    if let Some(TlsError::InvalidCertificate(CertificateError::Other(inner))) = error.downcast_ref()
    {
        return Some(inner);
    }
    error.source()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::ServerConfig;
    use tokio_rustls::rustls::crypto::ring;

    use super::*;
    use crate::client::{Access, Config};

    #[tokio::test]
    async fn a_server_with_a_ca_certificate_is_recognised() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap().der().clone();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let mut config = Config::new(url.parse().unwrap());
        config.root_cert = Some(vec![certificate.to_vec()]);

        #[expect(deprecated, reason = "the agent's provider")]
        let provider = Arc::new(ring::default_provider());
        let server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key.serialize_der().try_into().unwrap())
            .unwrap();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let _ = TlsAcceptor::from(Arc::new(server)).accept(stream).await;
        });

        let client = Access::default().client(config).unwrap();
        let error = client.apiserver_version().await.unwrap_err();
        assert!(is_ca_certificate_error(&error), "{error:?}");
        assert!(!is_certificate_version_error(&error));
    }

    #[test]
    fn an_error_is_not_recognised_by_its_text() {
        assert!(!is_ca_certificate_error(&io::Error::other("CaUsedAsEndEntity")));
    }
}
