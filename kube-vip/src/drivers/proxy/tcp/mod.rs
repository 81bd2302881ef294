//! The TCP mode, which relays a whole connection to one backend.

mod relay;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::net::TcpStream;

use self::relay::Relay;
use super::access_log::{End, Record};
use super::attempts::Attempts;
use super::listener::Session;
use super::selector::ServerReservation;
use super::settings::Settings;
use super::socket;

/// Connects a client to a backend, and relays bytes until the connection ends or the backend's connections are ordered
/// to end (revoked). A client that gets no backend is reset.
///
/// The outcome goes into an access log record, which is written when it is dropped.
pub(super) async fn serve(client: TcpStream, session: Session, settings: Arc<Settings>) {
    session.traffic().requests.fetch_add(1, Ordering::Relaxed);
    let mut record = Record::new(Arc::clone(&settings), session.client.address);

    // Boxed, so that an open connection does not keep the memory for its attempts.
    let (server, reservation) = match Box::pin(connect(&session, &settings, &mut record)).await {
        Ok(connected) => connected,
        Err(end) => {
            session.traffic().failed.fetch_add(1, Ordering::Relaxed);
            record.end = end;
            socket::reset_on_close(&client);
            return;
        }
    };

    let mut relay = Relay::new(client, server);
    record.end = tokio::select! {
        biased;
        end = relay.run(settings.timeouts()) => end,
        () = reservation.server.revoked() => End::Revoked,
    };
    record.bytes_in = relay.bytes_from_client();
    record.bytes_out = relay.bytes_from_server();
}

/// Connects to a backend for the session's client, with retries. Fails with `Denied` if the client is outside the
/// allowed source ranges.
async fn connect(
    session: &Session,
    settings: &Settings,
    record: &mut Record,
) -> Result<(TcpStream, ServerReservation), End> {
    if !settings.admits(session.client.address.ip().to_canonical()) {
        return Err(End::Denied);
    }

    let open =
        |server: Arc<_>| async move { socket::connect(&server, session.client, settings).await };
    Attempts::new(session, settings).connect(record, open).await
}
