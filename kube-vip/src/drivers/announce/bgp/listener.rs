//! Accepts incoming connections for passive BGP sessions.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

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
pub(super) type AcceptResult = Result<TcpStream, String>;

/// A passive session: the router opens the connection.
pub(super) struct Passive {
    pub(super) address: IpAddr,
    pub(super) peering: Peering,
    pub(super) arrivals: mpsc::Sender<AcceptResult>,
}

/// One listener for each port and family.
#[derive(Default)]
pub(super) struct Listeners(JoinSet<()>);

impl Listeners {
    /// Replaces the BGP listeners with one for each port and IP version that these passive `routers` use. Connections
    /// that were already accepted stay open.
    pub(super) fn serve(&mut self, routers: Vec<Passive>) {
        let mut ports: BTreeMap<(u16, bool), Vec<Passive>> = BTreeMap::new();
        for router in routers {
            let port_and_family = (router.peering.router.port, router.address.is_ipv4());
            ports.entry(port_and_family).or_default().push(router);
        }
        self.0 = ports.into_values().map(run).collect();
    }
}

/// Listens for routers that share a port and family. It retries forever, and reports each failure but the first to
/// their sessions.
async fn run(routers: Vec<Passive>) {
    let peerings: Vec<_> = routers.iter().map(|router| (router.address, &router.peering)).collect();
    let mut is_first_failure = true;

    loop {
        let error = match socket::listen(&peerings) {
            Ok(listener) => accept(&listener, &routers).await,
            Err(error) => error,
        };

        // The previous listener may be about to release the port, so retry quickly and silently once.
        if is_first_failure {
            is_first_failure = false;
            sleep(FIRST_RETRY).await;
            continue;
        }

        let hint = match error.kind() {
            io::ErrorKind::PermissionDenied => {
                "; grant NET_BIND_SERVICE, or use a port of 1024 or above"
            }
            _ => "",
        };
        for router in &routers {
            let _ = router.arrivals.try_send(Err(format!("cannot listen: {error}{hint}")));
        }
        sleep(RETRY).await;
    }
}

/// Passes each connection to its router's task, and closes connections from unknown addresses.
async fn accept(listener: &TcpListener, routers: &[Passive]) -> io::Error {
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(error) => return error,
        };

        if let Some(router) = routers.iter().find(|router| router.address == from.ip())
            && socket::tune(&SockRef::from(&stream), &router.peering, from.ip()).is_ok()
        {
            let _ = router.arrivals.try_send(Ok(stream));
        }
    }
}
