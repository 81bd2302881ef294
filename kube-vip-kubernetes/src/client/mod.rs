//! The Kubernetes API client. `kubeconfig` selects credentials (pure), `connect` loads them, and
//! `fallback_credentials` covers kubeadm's bootstrap. `transport` sends requests and detects unresponsive servers;
//! `response_limit` caps response sizes.

mod access;
mod certificate;
mod connect;
mod fallback_credentials;
mod http2;
mod kubeconfig;
mod readiness;
mod response_limit;
mod shared;
mod timeouts;
mod transport;

pub use kube::Config;

/// This program's field manager name in `managedFields`.
pub(crate) const MANAGER: &str = "kube-vip";

pub use access::Access;
pub(crate) use access::LazyClient;
pub use certificate::is_ca_certificate_error;
pub use connect::{ConnectError, connect, own_namespace};
pub(crate) use fallback_credentials::NotConfigured;
pub use kubeconfig::{
    ClientOptions, CredentialSources, Credentials, KubeContext, NoCredentials, Server,
};
pub use readiness::Readiness;
pub(crate) use response_limit::ResponseTooLarge;

type Response = http::Response<Box<kube::client::DynBody>>;

fn is_watch(uri: &http::Uri) -> bool {
    uri.query().unwrap_or_default().split('&').any(|parameter| parameter == "watch=true")
}
