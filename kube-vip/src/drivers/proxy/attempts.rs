//! Decides where, when and how often a failed connection attempt is repeated.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{io, slice};

use tokio::time::{Instant, sleep_until, timeout};

use super::access_log::{End, Record};
use super::listener::Session;
use super::selector::{Assignment, Server};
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

    /// Calls `open` for one server after another, until it succeeds.
    pub(super) async fn connect<T, F: Future<Output = io::Result<T>>>(
        &mut self,
        record: &mut Record,
        open: impl Fn(Arc<Server>) -> F,
    ) -> Result<(T, Assignment), End> {
        let client = self.client();
        let selector = &self.session.selector;
        loop {
            let assignment = selector.assign(client, &self.failed).await?;
            self.is_new_client = self.settings.sticks_by_table() && selector.is_unconfirmed(client);

            let server = Arc::clone(&assignment.server);
            let started = Instant::now();
            record.begin_attempt(server.address_for(self.session.client, self.settings), started);

            let attempt = timeout(self.settings.connect_timeout(), open(Arc::clone(&server)));
            let end = match attempt.await {
                Ok(Ok(connection)) => {
                    record.connected();
                    if self.is_new_client {
                        selector.confirm(client, &server);
                    }
                    return Ok((connection, assignment));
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

            drop(assignment);
            self.prepare_retry(server, end, started).await?;
        }
    }

    /// Notes that the attempt on `server`, begun at `started`, has failed, and waits until the next is due. Fails with
    /// `end` if none is left.
    pub(super) async fn prepare_retry(
        &mut self,
        server: Arc<Server>,
        end: End,
        started: Instant,
    ) -> Result<(), End> {
        if self.is_new_client {
            self.session.selector.pass_on(self.client(), &server);
        }

        self.failed.push(server);
        let Some(limit) = self.settings.options.proxy.retries else {
            // Without `retries`, other servers are tried for one round, and none twice.
            let tries_all = self.settings.mode == Mode::Gateway;
            let may_go_on = tries_all || self.failed.len() < SERVERS_PER_ROUND;
            return if may_go_on && self.can_move() { Ok(()) } else { Err(end) };
        };

        // A client that belongs to a server leaves it only on the last retry.
        let is_sticky = self.is_sticky();
        let may_move = !is_sticky || self.retries + 1 >= limit;
        let changes_server = may_move && self.failed.len() < SERVERS_PER_ROUND && self.can_move();
        // A refusal costs no time, so trying the next server does not count as a retry.
        let is_free_attempt =
            changes_server && !is_sticky && end != End::ConnectTimeout && limit > 0;
        if is_free_attempt {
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

    fn can_move(&self) -> bool {
        // With `single`, a second backend would get writes beside the first, which has not failed its check.
        let options = &self.settings.options;
        options.algorithm != Algorithm::Single
            && !(options.proxy.never_redispatches && self.is_sticky())
            && self.session.selector.has_other_server(&self.failed)
    }
}
