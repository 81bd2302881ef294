//! What a group's task passes to the agent that replaces this one. Agents of different versions exchange it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_vrrp::Position;
use serde::{Deserialize, Serialize};

use super::inputs::Inputs;
use super::socket::Endpoint;
use super::steering::Steering;
use super::sync_group::Readiness;
use super::trackers::TrackResult;
use crate::config::vrrp::{Group, State};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Resumption {
    pub(super) id: u8,
    pub(super) interface: Option<String>,
    pub(super) vips: Vec<IpAddr>,

    // The last inputs, which last until the successor's first plan.
    pub(super) endpoint: Option<Result<Endpoint, String>>,
    pub(super) is_cut_off: bool,
    pub(super) down: BTreeSet<String>,
    pub(super) holds_vips: bool,

    /// `None` while the host does not participate.
    pub(super) position: Option<Position>,
    pub(super) epoch: u64,
    /// The kernel may answer until then.
    pub(super) offered_until: Duration,
    pub(super) readiness: Option<Readiness>,
    pub(super) steering: Steering,
    /// By the trackers' names.
    pub(super) results: BTreeMap<String, TrackResult>,
    /// The name of the state for which the notify commands have run.
    pub(super) notified: String,
}

impl Resumption {
    pub(super) fn is_same_group(&self, group: &Group) -> bool {
        let shares_vip = group.vips.iter().any(|vip| self.vips.contains(vip));
        self.id == group.id && self.interface == group.interface && shares_vip
    }

    /// Copies the old agent's last view of the host into `inputs`. After an upgrade, the new agent uses that view until
    /// it has made its own.
    pub(super) fn restore(&self, inputs: &mut Inputs) {
        inputs.endpoint.clone_from(&self.endpoint);
        // `is_cut_off` says that the group's interface is down, and that the group tolerates this.
        inputs.ignores_send_errors = self.is_cut_off;
        inputs.down_interfaces.clone_from(&self.down);
        inputs.holds_vips = self.holds_vips;
        // `steering` has the effect of the commands `kube-vip move` and `drain`.
        inputs.is_drained = self.steering.is_drained();
    }

    /// The VRRP state in which the old agent has left the group. It is reported until the new task has made its first
    /// step.
    pub(super) fn state(&self) -> State {
        match self.position {
            Some(Position::Master { .. }) => State::Master,
            Some(_) => State::Backup,
            None => State::Init,
        }
    }

    /// The state for which the old agent last ran the notify commands; `Init` if it ran none.
    pub(super) fn notified_state(&self) -> State {
        let states = [State::Backup, State::Master, State::Fault, State::Stop];
        let state_name = self.notified.as_str();
        states.into_iter().find(|state| state.name() == state_name).unwrap_or(State::Init)
    }
}
