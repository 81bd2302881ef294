//! Finding the API server: `way` decides by what is there (pure), `connect` looks and reads. `deputy` asks for who
//! has no rights yet. `bounded` says how long an answer may be. `transport` sends requests and detects
//! silent servers.

mod access;
mod bounded;
mod connect;
mod deputy;
mod http2;
mod timeouts;
mod transport;
mod way;

pub use kube::Config;

/// What the API server calls this program where it notes who has written what.
pub(crate) const MANAGER: &str = "kube-vip";

pub use access::Access;
pub(crate) use access::Occasional;
pub(crate) use bounded::TooLong;
pub use connect::{ConnectError, connect, own_namespace};
pub(crate) use deputy::NoWayYet;
pub use way::{Credentials, KubeContext, NoWay, Server, Surroundings, Wishes};

type Response = http::Response<Box<kube::client::DynBody>>;

fn is_watch(uri: &http::Uri) -> bool {
    uri.query().unwrap_or_default().split('&').any(|it| it == "watch=true")
}
