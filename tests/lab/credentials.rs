//! Certificates, keys and kubeconfigs for a test control plane.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use rcgen::{CertificateParams, DnType, KeyPair};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::build::{SIDE_VIP, VIPS};
use crate::host::Host;
use crate::https::Https;
use crate::web::Authority;

/// The cluster IP of the `kubernetes` Service.
const SERVICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 1));

/// The identity in a kubeconfig.
#[derive(Clone, Debug)]
pub enum User {
    Admin,
    /// The path of a bearer token file.
    Token(PathBuf),
}

/// A CA and the certificates that it issued.
#[derive(Debug)]
pub struct Credentials {
    directory: PathBuf,
    authority: Authority,
    /// Maps API server certificates to host names.
    servers: Arc<BTreeMap<Vec<u8>, String>>,
    admin: (CertificateDer<'static>, Vec<u8>),
}

impl Credentials {
    /// Generates the certificates and keys for API servers on these hosts.
    pub fn new(directory: &Path, hosts: &[&Host]) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let authority = Authority::new()?;
        let write = |name: &str, text: String| {
            let path = directory.join(name);
            fs::write(&path, text).with_context(|| format!("writing {}", path.display()))
        };
        write("ca.crt", authority.pem())?;
        let issue = |name: &str, parameters: &CertificateParams| -> Result<_> {
            let key = KeyPair::generate()?;
            let certificate = authority.sign(parameters, &key)?;
            write(&format!("{name}.crt"), certificate.pem())?;
            write(&format!("{name}.key"), key.serialize_pem())?;
            Ok((certificate.der().clone(), key.serialize_der()))
        };
        let mut servers = BTreeMap::new();
        for host in hosts {
            let (certificate, _) = issue(host.name(), &server(host)?)?;
            servers.insert(certificate.to_vec(), host.name().to_owned());
        }
        let mut admin = CertificateParams::new(Vec::new())?;
        admin.distinguished_name.push(DnType::CommonName, "admin");
        admin.distinguished_name.push(DnType::OrganizationName, "system:masters");
        let admin = issue("admin", &admin)?;
        let accounts = KeyPair::generate()?;
        write("accounts.key", accounts.serialize_pem())?;
        write("accounts.pub", accounts.public_key_pem())?;
        Ok(Self { directory: directory.to_owned(), authority, servers: Arc::new(servers), admin })
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Writes a kubeconfig and returns its path.
    pub fn kubeconfig(&self, name: &str, server: SocketAddr, user: &User) -> Result<PathBuf> {
        let directory = self.directory.display();
        let user = match user {
            User::Admin => format!(
                "client-certificate: {directory}/admin.crt\n    client-key: {directory}/admin.key"
            ),
            User::Token(path) => format!("tokenFile: {}", path.display()),
        };
        let text = format!(
            "apiVersion: v1
kind: Config
current-context: lab
contexts:
- name: lab
  context:
    cluster: lab
    user: lab
clusters:
- name: lab
  cluster:
    server: https://{server}
    certificate-authority: {directory}/ca.crt
users:
- name: lab
  user:
    {user}
"
        );
        let path = self.file(name);
        fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
        Ok(path)
    }

    /// A TLS acceptor with a certificate for 127.0.0.1.
    pub(crate) fn loopback(&self) -> Result<TlsAcceptor> {
        self.authority.server(&[(Ipv4Addr::LOCALHOST, 0).into()])
    }

    /// A client that trusts the CA. Unless `as_admin` is set, requests must carry their own credentials.
    pub(crate) fn https(&self, as_admin: bool) -> Result<Https> {
        let mut roots = RootCertStore::empty();
        roots.add(self.authority.der())?;
        #[expect(deprecated, reason = "the agent's provider")]
        let provider = Arc::new(ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = if as_admin {
            let (certificate, key) = self.admin.clone();
            config.with_client_auth_cert(vec![certificate], PrivatePkcs8KeyDer::from(key).into())?
        } else {
            config.with_no_client_auth()
        };
        Ok(Https::new(config, Arc::clone(&self.servers)))
    }
}

/// Certificate parameters that cover every name and address of an API server.
fn server(host: &Host) -> Result<CertificateParams> {
    let own: [IpAddr; 5] = [
        host.v4().into(),
        host.v6().into(),
        Ipv4Addr::LOCALHOST.into(),
        Ipv6Addr::LOCALHOST.into(),
        SERVICE,
    ];
    let addresses = own.iter().chain(&VIPS).chain(&[SIDE_VIP]).map(ToString::to_string);
    let names = ["kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(str::to_owned);
    let mut parameters =
        CertificateParams::new(names.into_iter().chain(addresses).collect::<Vec<_>>())?;
    parameters.distinguished_name.push(DnType::CommonName, host.name());
    Ok(parameters)
}
