//! Decides where, when and how often a failed connection attempt is repeated.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{io, slice};

use tokio::time::{Instant, sleep_until, timeout};

use super::access_log::{End, Record};
use super::listener::Session;
use super::selector::{Server, ServerReservation};
use super::settings::{Mode, Settings};
use crate::config::Algorithm;

/// The servers that are tried without a pause.
const SERVERS_PER_ROUND: usize = 3;

/// The pause before a server that has refused is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The attempts of one connection or request.
pub(super) struct Attempts<'a> {
    session: &'a Session,
    settings: &'a Settings,
    /// The servers that have failed since the last pause.
    failed: Vec<Arc<Server>>,
    /// Pauses and timeouts count as retries. A refusal costs no time, so the next server is tried for free.
    retries: u8,
    /// The client has session affinity, but has not reached the server of the last attempt before.
    is_new_client: bool,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(session: &'a Session, settings: &'a Settings) -> Self {
        Self { session, settings, failed: Vec::new(), retries: 0, is_new_client: false }
    }

    /// Picks a server and connects to it with `open`, retrying as the settings allow. Each attempt is noted in the
    /// access log `record`.
    ///
    /// Returns the connection with its reserved place on the server, or the reason for giving up.
    pub(super) async fn connect<T, F: Future<Output = io::Result<T>>>(
        &mut self,
        record: &mut Record,
        open: impl Fn(Arc<Server>) -> F,
    ) -> Result<(T, ServerReservation), End> {
        let client = self.client();
        let selector = &self.session.selector;
        loop {
            let reservation = selector.assign(client, &self.failed).await?;
            // With session affinity, a client is bound to its server only once a connection has succeeded.
            self.is_new_client =
                self.settings.remembers_client_servers() && selector.is_new_client(client);

            let server = Arc::clone(&reservation.server);
            let started = Instant::now();
            record.begin_attempt(server.address_for(self.session.client, self.settings), started);

            let attempt = timeout(self.settings.connect_timeout(), open(Arc::clone(&server)));
            let failure = match attempt.await {
                Ok(Ok(connection)) => {
                    record.connected();
                    if self.is_new_client {
                        selector.confirm(client, &server);
                    }
                    return Ok((connection, reservation));
                }
                Ok(Err(error)) => {
                    tracing::debug!(%error, backend = %server.target.address, "failed to connect");
                    End::ConnectFailed
                }
                Err(_) => {
                    server.set_silent(true);
                    End::ConnectTimeout
                }
            };

            drop(reservation);
            self.prepare_retry(server, failure, started).await?;
        }
    }

    /// Notes that the attempt on `server`, begun at `started`, has failed, and waits until the next is due. Fails with
    /// `end` if no attempt is left.
    ///
    /// Up to [`SERVERS_PER_ROUND`] different servers are tried in a row. After that, or if the client must stay with
    /// its server, the next attempt comes after a pause.
    pub(super) async fn prepare_retry(
        &mut self,
        server: Arc<Server>,
        end: End,
        started: Instant,
    ) -> Result<(), End> {
        // A client that has never reached its server is not bound to it.
        if self.is_new_client {
            self.session.selector.move_new_client(self.client(), &server);
        }

        self.failed.push(server);
        let Some(limit) = self.settings.options.proxy.retries else {
            return if self.may_retry_by_default() { Ok(()) } else { Err(end) };
        };

        // A client that session affinity binds to a server (a sticky one) leaves it only on the last retry.
        let is_sticky = self.is_sticky();
        let is_last_retry = self.retries + 1 >= limit;
        let may_leave_server = !is_sticky || is_last_retry;
        let changes_server = may_leave_server
            && self.failed.len() < SERVERS_PER_ROUND
            && self.can_try_other_server();

        // A refusal costs no time, so going on to the next server does not count as a retry.
        let has_failed_at_once = end != End::ConnectTimeout;
        let are_retries_enabled = limit > 0;
        if changes_server && !is_sticky && has_failed_at_once && are_retries_enabled {
            return Ok(());
        }

        if self.retries == limit {
            return Err(end);
        }
        self.retries += 1;

        // After a pause, the servers that have failed may be tried again.
        if !changes_server {
            self.failed.clear();
            sleep_until(started + RETRY_PAUSE.min(self.settings.connect_timeout())).await;
        }
        Ok(())
    }

    /// Whether another attempt is allowed when the `retries` option is not set. There are no pauses then, and no server
    /// is tried twice.
    fn may_retry_by_default(&self) -> bool {
        let tries_all_servers = self.settings.mode == Mode::Gateway;
        let has_attempts_left = tries_all_servers || self.failed.len() < SERVERS_PER_ROUND;
        has_attempts_left && self.can_try_other_server()
    }

    /// Whether the next attempt would go to another server, if `server` failed now.
    pub(super) fn would_leave(&self, server: &Arc<Server>) -> bool {
        let options = &self.settings.options;
        options.algorithm != Algorithm::Single
            && options.proxy.retries != Some(0)
            && !self.is_sticky()
            && self.session.selector.has_other_server(slice::from_ref(server))
    }

    fn client(&self) -> IpAddr {
        self.session.client.address.ip().to_canonical()
    }

    fn is_sticky(&self) -> bool {
        self.settings.is_sticky() && !self.is_new_client
    }

    /// Whether the next attempt may go to a server that has not failed yet, and there is one.
    fn can_try_other_server(&self) -> bool {
        let options = &self.settings.options;
        // With `single`, only one server may get clients at a time, as for a database. It is replaced only when its
        // health check fails, or two servers could get writes at once.
        if options.algorithm == Algorithm::Single {
            return false;
        }

        let is_bound_to_server = options.proxy.never_redispatches && self.is_sticky();
        !is_bound_to_server && self.session.selector.has_other_server(&self.failed)
    }
}
