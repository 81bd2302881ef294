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
    failed_servers: Vec<Arc<Server>>,
    /// Pauses and timeouts count as retries. A refusal costs no time, so the next server is tried for free.
    retries: u8,
    /// The client has session affinity, but has not reached the server of the last attempt before.
    is_new_client: bool,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(session: &'a Session, settings: &'a Settings) -> Self {
        Self { session, settings, failed_servers: Vec::new(), retries: 0, is_new_client: false }
    }

    /// Picks a server and connects to it with `open`, retrying as the settings allow. Each attempt is noted in the
    /// access log `record`.
    ///
    /// Returns the connection with its reservation, which counts against the server's connection limit, or the reason
    /// for giving up.
    pub(super) async fn connect<T, F: Future<Output = io::Result<T>>>(
        &mut self,
        record: &mut Record,
        open: impl Fn(Arc<Server>) -> F,
    ) -> Result<(T, ServerReservation), End> {
        let client = self.client();
        let selector = &self.session.selector;

        loop {
            let reservation = selector.assign(client, &self.failed_servers).await?;
            // With session affinity, a client may move to another server until it has connected once. A parallel
            // connection of the client may have succeeded meanwhile, so check this for each attempt.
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
                        // Bind the client to this server.
                        selector.confirm(client, &server);
                    }
                    return Ok((connection, reservation));
                }
                Ok(Err(error)) => {
                    tracing::debug!(%error, backend = %server.target.address, "failed to connect");
                    End::ConnectFailed
                }
                Err(_elapsed) => {
                    server.mark_unresponsive();
                    End::ConnectTimeout
                }
            };

            // Release the reservation before any pause.
            drop(reservation);
            self.prepare_retry(server, failure, started).await?;
        }
    }

    /// Notes that the attempt on `server`, begun at `started`, has ended with `failure`, and waits until the next is
    /// due. Returns `failure` as the error if no attempt is left.
    ///
    /// An attempt on another server follows at once. One that may go to the same server again comes after a pause.
    pub(super) async fn prepare_retry(
        &mut self,
        server: Arc<Server>,
        failure: End,
        started: Instant,
    ) -> Result<(), End> {
        // Session affinity binds a client only once it has connected. Until then, reassign it to the next server.
        if self.is_new_client {
            self.session.selector.move_new_client(self.client(), &server);
        }
        self.failed_servers.push(server);

        // Without the `retries` option, there are no pauses, and no server is tried twice.
        let Some(max_retries) = self.settings.options.proxy.retries else {
            return if self.may_retry_by_default() { Ok(()) } else { Err(failure) };
        };
        let changes_server = self.should_change_server(max_retries);

        // A failure such as a refusal costs no time, so going on to the next server does not count as a retry, unless
        // the client is bound to its server (sticky).
        let failed_without_timeout = failure != End::ConnectTimeout;
        let is_free_attempt = changes_server && failed_without_timeout && !self.is_sticky();
        // `retries: 0` forbids any further attempt, even a free one.
        if is_free_attempt && max_retries > 0 {
            return Ok(());
        }

        if self.retries == max_retries {
            return Err(failure);
        }
        self.retries += 1;

        // After a pause, the servers that have failed may be tried again.
        if !changes_server {
            self.failed_servers.clear();
            let pause = RETRY_PAUSE.min(self.settings.connect_timeout());
            sleep_until(started + pause).await;
        }
        Ok(())
    }

    /// Whether the next attempt should go to a server that has not failed yet.
    ///
    /// Up to [`SERVERS_PER_ROUND`] different servers are tried in a row. A client that is bound to its server (sticky)
    /// leaves it only on the last of its `max_retries` retries.
    fn should_change_server(&self, max_retries: u8) -> bool {
        let is_last_retry = self.retries + 1 >= max_retries;
        let may_leave_server = !self.is_sticky() || is_last_retry;
        let is_round_over = self.failed_servers.len() >= SERVERS_PER_ROUND;
        may_leave_server && !is_round_over && self.can_try_other_server()
    }

    /// Whether another attempt is allowed when the `retries` option is not set. There are no pauses then, and no server
    /// is tried twice.
    fn may_retry_by_default(&self) -> bool {
        let tries_all_servers = self.settings.mode == Mode::Gateway;
        let has_attempts_left = tries_all_servers || self.failed_servers.len() < SERVERS_PER_ROUND;
        has_attempts_left && self.can_try_other_server()
    }

    /// Whether the next attempt would go to another server, if `server` failed now.
    pub(super) fn would_retry_elsewhere(&self, server: &Arc<Server>) -> bool {
        let options = &self.settings.options;
        options.algorithm != Algorithm::Single
            && options.proxy.retries != Some(0)
            && !self.is_sticky()
            && self.session.selector.has_other_server(slice::from_ref(server))
    }

    fn client(&self) -> IpAddr {
        self.session.client.address.ip().to_canonical()
    }

    /// Whether the client is bound to one server, by the algorithm or by session affinity.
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

        // A client that is bound to its server (sticky) may be configured to fail rather than move to another.
        let must_stay_with_server = options.proxy.never_redispatches && self.is_sticky();
        !must_stay_with_server && self.session.selector.has_other_server(&self.failed_servers)
    }
}
