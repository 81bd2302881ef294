//! Processes and Pods of a VIP's owner where no program can lead their sockets, as in a container that does
//! not see the host's cgroups: the VIP is a local address there, and rules lead to a backend who connects to a
//! port where nobody listens.

use std::time::Duration;

use tracing::{info, warn};

use super::balance::{self, Balanced};
use super::expiry;
use super::rules::{Judged, Moment, Terms};
use crate::netfilter::{Batch, Filter};
use crate::plan::DataPlane;

/// The rules for them.
pub(crate) struct OwnClients {
    /// Of the tables.
    name: String,
    written: Balanced,
    /// Why they could not be written.
    trouble: Option<String>,
    /// See [`Judged::lifetime`].
    pub(crate) lifetime: Option<Duration>,
}

impl OwnClients {
    /// Those of an instance; there are none yet.
    pub(crate) fn of(instance: &str) -> Self {
        Self {
            name: balance::name(instance),
            written: Balanced::default(),
            trouble: None,
            lifetime: None,
        }
    }

    /// Has the rules as desired, where these clients are `unled`.
    pub(crate) fn apply(&mut self, desired: &DataPlane, unled: bool) {
        let wanted = if unled { Balanced::for_own_clients(desired) } else { Balanced::default() };
        if wanted == self.written {
            return;
        }
        let mut batch = Batch::new();
        if wanted.is_empty() {
            balance::remove(&mut batch, &self.name);
        } else {
            // No lease ends them: the plan does.
            let what = (&wanted, &Judged { lifetime: self.lifetime, ..Judged::default() });
            balance::whole(&mut batch, &self.name, what, &Terms::new(), false, Moment::now());
        }
        match Filter::open().and_then(|filter| filter.change(batch)) {
            Ok(()) => {
                if wanted.is_empty() != self.written.is_empty() {
                    let ends = if wanted.is_empty() { "no longer " } else { "" };
                    info!("clients on this host are {ends}led to backends by nf_tables");
                }
                (self.written, self.trouble) = (wanted, None);
            }
            Err(error) => {
                let trouble = Some(error.to_string());
                if self.trouble != trouble {
                    warn!("clients on this host reach only what listens at the VIPs: {error}");
                }
                self.trouble = trouble;
            }
        }
    }

    /// Restarts the rules' lifetime.
    pub(crate) fn refresh(&mut self) {
        if self.written.is_empty() || self.lifetime.is_none() {
            return;
        }
        let mut batch = Batch::new();
        for table in balance::tables(&self.name) {
            expiry::refresh(&mut batch, table, self.lifetime);
        }
        if let Err(error) = Filter::open().and_then(|filter| filter.change(batch)) {
            warn!(
                "failed to refresh the nftables rules for local clients; rewriting them: {error}"
            );
            self.written = Balanced::default();
        }
    }

    /// Takes the rules away.
    pub(crate) fn close(&mut self) {
        self.apply(&DataPlane::default(), false);
    }
}
