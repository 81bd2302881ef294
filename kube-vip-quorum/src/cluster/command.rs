//! Raft log commands and their effect on the cluster state.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Assignment, Cluster, Host, NodeId, Vip};
use crate::readiness::Verdicts;

/// A change to the replicated cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Command {
    /// Adds or updates a member, replacing any member with the same name but another node ID.
    Host { node: NodeId, host: Host },
    /// Removes a member.
    Forget { node: NodeId },
    /// Allows or forbids a host to join, overriding the configured peer list.
    Admit { name: String, admitted: bool },
    /// Replaces the list of VIPs.
    Vips(BTreeMap<IpAddr, Vip>),
    /// Assigns a VIP to a host.
    Assign {
        vip: IpAddr,
        /// Expected epoch of the current assignment; 0 if the VIP is unassigned.
        after: u64,
        to: NodeId,
    },
    /// Drains or undrains a host. A drained host gets no VIPs.
    Drain { node: NodeId, drained: bool },
    /// Marks backends as ready or unready for all hosts.
    Ready(Verdicts),
}

/// For openraft's log messages.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Reason why a command was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Refused {
    #[error("node {node:x} is not a cluster member; `kube-vip peers list` shows the members")]
    NoSuchHost { node: NodeId },
    #[error("{vip} is not in the cluster's list of VIPs")]
    NoSuchVip { vip: IpAddr },
    /// A concurrent assignment was committed first.
    #[error("{vip} was reassigned concurrently (epoch {epoch})")]
    Overtaken {
        vip: IpAddr,
        /// The VIP's current epoch.
        epoch: u64,
    },
}

impl Cluster {
    /// Applies a committed command.
    ///
    /// # Errors
    ///
    /// Fails without changing the state if the command conflicts with earlier entries. The result is identical on all
    /// hosts.
    pub fn apply(&mut self, command: &Command) -> Result<(), Refused> {
        match command {
            Command::Host { node, host } => {
                // A host may return with a new node ID. Drop any record that has its name under another ID.
                self.hosts.retain(|other, old| other == node || old.name != host.name);
                self.hosts.insert(*node, host.clone());
            }
            Command::Forget { node } => {
                self.check_member(*node)?;
                self.hosts.remove(node);
            }
            Command::Admit { name, admitted } => {
                self.admission.insert(name.clone(), *admitted);
            }
            Command::Vips(vips) => {
                self.assignments.retain(|vip, _| vips.contains_key(vip));
                self.vips.clone_from(vips);
            }
            Command::Assign { vip, after: expected_epoch, to } => {
                self.assign(*vip, *expected_epoch, *to)?;
            }
            Command::Drain { node, drained } => {
                self.check_member(*node)?;
                if let Some(host) = self.hosts.get_mut(node) {
                    host.drained = *drained;
                }
            }
            Command::Ready(verdicts) => {
                for (backend, ready) in verdicts {
                    if *ready {
                        self.unready.remove(backend);
                    } else {
                        self.unready.insert(backend.clone());
                    }
                }
            }
        }
        Ok(())
    }

    fn check_member(&self, node: NodeId) -> Result<(), Refused> {
        if self.hosts.contains_key(&node) { Ok(()) } else { Err(Refused::NoSuchHost { node }) }
    }

    /// Assigns `vip` to the host `to`, as a compare-and-swap. Every assignment gets a new number, its epoch, and this
    /// one fails unless the VIP's current epoch is still `expected_epoch`.
    fn assign(&mut self, vip: IpAddr, expected_epoch: u64, to: NodeId) -> Result<(), Refused> {
        if !self.vips.contains_key(&vip) {
            return Err(Refused::NoSuchVip { vip });
        }
        self.check_member(to)?;

        let epoch = self.assignments.get(&vip).map_or(0, |assignment| assignment.epoch);
        if epoch != expected_epoch {
            // Another assignment was committed first.
            return Err(Refused::Overtaken { vip, epoch });
        }

        self.epoch += 1;
        self.assignments.insert(vip, Assignment { node: to, epoch: self.epoch });
        Ok(())
    }
}
