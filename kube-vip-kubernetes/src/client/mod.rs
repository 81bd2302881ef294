//! Finding the API server: `way` decides by what is there (pure), `connect` looks and reads. `deputy` asks for who
//! has no rights yet. `bounded` says how long an answer may be. `transport` sends requests and detects
//! silent servers.

mod access;
mod connect;
mod fallback_credentials;
mod http2;
mod kubeconfig;
mod response_limit;
mod timeouts;
mod transport;

pub use kube::Config;

/// What the API server calls this program where it notes who has written what.
pub(crate) const MANAGER: &str = "kube-vip";

pub use access::Access;
pub(crate) use access::Occasional;
pub use connect::{ConnectError, connect, own_namespace};
pub(crate) use fallback_credentials::NoWayYet;
pub use kubeconfig::{Credentials, KubeContext, NoWay, Server, Surroundings, Wishes};
pub(crate) use response_limit::TooLong;

type Response = http::Response<Box<kube::client::DynBody>>;

fn is_watch(uri: &http::Uri) -> bool {
    uri.query().unwrap_or_default().split('&').any(|it| it == "watch=true")
}
