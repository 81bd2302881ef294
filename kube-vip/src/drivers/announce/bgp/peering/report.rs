//! The status of a BGP session, and how the router's task updates it.

use std::net::IpAddr;
use std::time::Duration;

use kube_vip_bgp::{ANY_EXTERNAL_AS, Session, State, bfd};
use tokio::time::Instant;
use tracing::{info, warn};

use super::Task;
use crate::config::{Router, RouterAddress};

/// The status of one BGP session.
#[derive(Clone, Debug)]
pub(crate) struct SessionReport {
    /// The router's configured address or interface.
    pub router: String,
    /// The router's IP address, if known, and the BGP port.
    pub address: (Option<IpAddr>, u16),
    /// The router's AS number, if known.
    pub remote_as: Option<u32>,
    /// The session's FSM state (RFC 4271).
    pub state: State,
    /// When the session last entered or left `Established`.
    pub since: Instant,
    /// Why the last attempt or session has failed.
    pub error: Option<String>,
    /// `None` if BFD is disabled.
    pub bfd: Option<bfd::State>,
    /// The number of routes announced to the router.
    pub announced: usize,
    /// Reasons why routes are withheld or BFD is not running.
    pub obstacles: Vec<String>,
}

impl SessionReport {
    /// The status before the first connection to `router`.
    pub(super) fn idle(router: &Router) -> Self {
        let address = match router.address {
            RouterAddress::Numbered(address) => Some(address),
            RouterAddress::Unnumbered(_) => None,
        };
        Self {
            router: router.address.to_string(),
            address: (address, router.port),
            remote_as: router.remote_as.filter(|number| *number != ANY_EXTERNAL_AS),
            state: State::Idle,
            since: Instant::now(),
            error: None,
            bfd: router.bfd.map(|_| bfd::State::Down),
            announced: 0,
            obstacles: Vec::new(),
        }
    }
}

impl Task {
    /// Copies the BGP session's state to the status report. If the session has just been established, this also logs
    /// that, and forgets how earlier sessions have failed.
    pub(super) fn report_session(&mut self, session: &Session) {
        let is_newly_established = session.state() == State::Established
            && self.report_sender.borrow().state != State::Established;
        if is_newly_established {
            info!(router = %self.peering.router.address, "BGP session established");
            self.has_been_established = true;
            self.hold_down = Duration::ZERO;
            self.last_notification = None;
        }

        self.report_state(session.state());
        self.report_sender.send_modify(|report| {
            report.remote_as = session.remote_as().or(report.remote_as);
            report.announced = session.announced();
            report.obstacles =
                session.obstacles().into_iter().chain(self.bfd_error.clone()).collect();
        });
    }

    /// Reports that there is no session, and logs `error` unless it repeats the last one.
    pub(super) fn report_failure(&self, error: String) {
        let is_repeat = {
            let report = self.report_sender.borrow();
            report.state != State::Established && report.error.as_ref() == Some(&error)
        };
        if !is_repeat {
            warn!(router = %self.peering.router.address, %error, "no BGP session");
        }

        self.report_sender.send_modify(|report| {
            report.error = Some(error);
            report.announced = 0;
            report.obstacles = Vec::new();
        });
        self.report_state(State::Idle);
    }

    /// Reports the session's new FSM `state`, along with the current BFD state. The report's `since` changes only when
    /// the session enters or leaves `Established`.
    pub(super) fn report_state(&self, state: State) {
        self.report_sender.send_modify(|report| {
            let was_established = report.state == State::Established;
            let is_established = state == State::Established;
            if was_established != is_established {
                report.since = Instant::now();
            }
            report.state = state;
            if let Some(monitor) = &self.bfd_monitor {
                report.bfd = Some(monitor.health().state);
            }
        });
    }
}
