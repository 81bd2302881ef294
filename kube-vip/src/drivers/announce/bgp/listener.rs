//! Accepts incoming connections for passive BGP sessions.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::anyhow;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::socket;
use crate::config::Peering;

/// The first retry comes quickly, because the previous listener may be about to release the port.
const FIRST_RETRY: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(2);

/// An accepted connection, or the listener's error.
pub(super) type AcceptResult = anyhow::Result<TcpStream>;

/// A passive session: the router opens the connection.
pub(super) struct Passive {
    pub(super) address: IpAddr,
    pub(super) peering: Peering,
    pub(super) connection_sender: mpsc::Sender<AcceptResult>,
}

/// One listener for each port and family.
#[derive(Default)]
pub(super) struct Listeners {
    tasks: JoinSet<()>,
}

impl Listeners {
    /// Replaces the BGP listeners with one for each port and IP version that these passive `routers` use. Connections
    /// that were already accepted stay open.
    pub(super) fn serve(&mut self, routers: Vec<Passive>) {
        let mut ports: BTreeMap<(u16, bool), Vec<Passive>> = BTreeMap::new();
        for router in routers {
            let port_and_family = (router.peering.router.port, router.address.is_ipv4());
            ports.entry(port_and_family).or_default().push(router);
        }
        self.tasks = ports.into_values().map(run_listener).collect();
    }
}

/// Accepts BGP connections from `routers`, which share a port and an address family.
///
/// After an error it opens the listener again, for ever. Each error but the first is reported to the routers' sessions.
async fn run_listener(routers: Vec<Passive>) {
    let peerings: Vec<_> = routers.iter().map(|router| (router.address, &router.peering)).collect();
    let mut is_first_failure = true;

    loop {
        let error = match socket::listen(&peerings) {
            Ok(listener) => accept_until_error(&listener, &routers).await,
            Err(error) => error,
        };

        if is_first_failure {
            // The previous listener may be about to release the port, so retry quickly and silently once.
            is_first_failure = false;
            sleep(FIRST_RETRY).await;
        } else {
            report_listen_error(&routers, &error);
            sleep(RETRY).await;
        }
    }
}

/// Passes a listener's `error` to the session of each of its `routers`, which shows it in its status.
fn report_listen_error(routers: &[Passive], error: &io::Error) {
    let hint = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "; grant NET_BIND_SERVICE, or use a port of 1024 or above"
        }
        _ => "",
    };

    for router in routers {
        let _ = router.connection_sender.try_send(Err(anyhow!("cannot listen: {error}{hint}")));
    }
}

/// Accepts connections until the listener fails, and returns that error.
///
/// Each connection goes to the session task of the router that has opened it. It is closed instead if its source is
/// none of the `routers`, or if its socket options cannot be set.
async fn accept_until_error(listener: &TcpListener, routers: &[Passive]) -> io::Error {
    loop {
        let (stream, remote) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(error) => return error,
        };

        let Some(router) = routers.iter().find(|router| router.address == remote.ip()) else {
            continue;
        };
        if socket::set_options(&SockRef::from(&stream), &router.peering, remote.ip()).is_ok() {
            let _ = router.connection_sender.try_send(Ok(stream));
        }
    }
}
