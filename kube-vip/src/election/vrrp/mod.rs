//! The VRRP election backend. Each group has a task, so advertisements never wait for the main loop.

mod address_list;
mod inputs;
mod notify;
mod replication;
mod runner;
mod socket;
mod sync_group;
mod trackers;

use std::net::IpAddr;

use futures_util::future::BoxFuture;
use kube_vip_base::Symbol;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::inputs::Inputs;
use self::replication::Replication;
use self::runner::Report;
use super::{Election, Eligibility, LoopIteration, Priority, Summary};
use crate::config::vrrp::{Group, State};
use crate::config::{Config, GroupOptions, Peer, is_link_local};
use crate::drivers::dataplane::{Fence, ReplicationMaps};
use crate::drivers::peers::Peers;
use crate::plan;
use crate::status::{TrackerStatus, VrrpStatus};
use crate::view::{VipRole, VipRoles};

/// This host's VRRP groups.
pub struct Groups {
    handles: Vec<Handle>,
    tasks: JoinSet<()>,
    context: runner::Context,
    changed: watch::Receiver<()>,
    seed: Option<u64>,
    board: sync_group::Board,
    replication: Option<Replication>,
}

/// Dropping this makes the task leave its group.
struct Handle {
    inputs: watch::Sender<Inputs>,
    report: watch::Receiver<Report>,
}

impl Groups {
    /// `heartbeat` is the time of the main loop's last iteration.
    ///
    /// # Errors
    /// A previous agent's leases could not be ended.
    pub fn start(
        config: &Config,
        fence: Fence,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        fence.end_left()?;

        let (wake, changed) = watch::channel(());
        let is_discovered = config.election.vrrp().is_some_and(|vrrp| vrrp.discovered);
        let mut groups = Self {
            handles: Vec::new(),
            tasks: JoinSet::new(),
            context: runner::Context { fence, heartbeat, wake },
            changed,
            seed: is_discovered.then(|| plan::seed(b"vrrp")),
            replication: None,
            board: sync_group::Board::default(),
        };
        groups.configure(config, config);
        Ok(groups)
    }

    /// Starts flow replication to the configured peers, if there is a secret.
    pub(crate) async fn replicate(
        &mut self,
        config: &Config,
        maps: Option<ReplicationMaps>,
    ) -> anyhow::Result<Option<Peers>> {
        let Some(secret) = config.election.secret() else { return Ok(None) };
        let Some(maps) = maps else { return Ok(None) };

        let (replication, peers) = Replication::start(config, secret, maps).await?;
        self.replication = Some(replication);
        Ok(Some(peers))
    }

    pub(crate) fn status(&self, config: &Config) -> Vec<VrrpStatus> {
        self.handles.iter().map(|handle| handle.status(config)).collect()
    }

    fn spawn_group(&mut self, group: &Group, options: &GroupOptions) -> Handle {
        let inputs = watch::Sender::new(Inputs::new(group.clone(), options.clone()));
        let member = sync_group::Member::join(&self.board, options.sync_group.clone());
        let (sender, report) = watch::channel(Report::default());

        self.tasks.spawn(runner::run(self.context.clone(), inputs.subscribe(), sender, member));
        Handle { inputs, report }
    }
}

impl Handle {
    fn status(&self, config: &Config) -> VrrpStatus {
        let report = self.report.borrow().clone();
        let group = &self.inputs.borrow().group;

        let mut track = Vec::new();
        for (tracker, result) in group.track.iter().zip(report.results) {
            track.push(TrackerStatus {
                name: tracker.name.clone(),
                weight: tracker.weight,
                passing: result.as_ref().map(Result::is_ok),
                error: result.and_then(Result::err),
            });
        }

        VrrpStatus {
            name: group.name.clone(),
            id: group.id,
            version: group.advertisement().version as u8,
            interface: group.interface.as_ref().unwrap_or(&config.interface).clone(),
            state: report.state.name().to_owned(),
            priority: report.priority,
            master: report.master,
            vips: group.vips.clone(),
            track,
            fault: report.fault,
            warning: report.warning,
        }
    }

    fn is_master(&self) -> bool {
        self.report.borrow().state == State::Master
    }

    fn role(&self, config: &Config) -> VipRole {
        let report = self.report.borrow();
        if report.state == State::Master {
            return VipRole::Owner { epoch: report.epoch };
        }

        let owner = report.master.and_then(|master| host_id(config, master));
        VipRole::Follower { owner }
    }

    /// Whether `new` is an update of this group. With unrelated VIPs, it must be elected again.
    fn continues_as(&self, new: &Group) -> bool {
        let old = &self.inputs.borrow().group;
        let is_same_router =
            old.id == new.id && old.interface == new.interface && old.is_ipv4() == new.is_ipv4();
        is_same_router && new.vips.iter().any(|vip| old.vips.contains(vip))
    }

    fn update(&self, change: impl FnOnce(&mut Inputs)) {
        self.inputs.send_if_modified(|inputs| {
            let before = inputs.clone();
            change(inputs);
            *inputs != before
        });
    }
}

impl Election for Groups {
    fn configure(&mut self, before: &Config, config: &Config) {
        let mut previous = std::mem::take(&mut self.handles);
        for (index, group) in config.election.vrrp_groups().iter().enumerate() {
            if group.vips.is_empty() {
                continue;
            }

            let options = config.features.host.groups.get(index).cloned().unwrap_or_default();
            let handle = match previous.iter().position(|handle| handle.continues_as(group)) {
                Some(position) => previous.remove(position),
                None => self.spawn_group(group, &options),
            };
            handle.update(|inputs| {
                inputs.group = group.clone();
                inputs.options = options;
            });
            self.handles.push(handle);
        }

        while self.tasks.try_join_next().is_some() {}
        if let Some(replication) = &mut self.replication {
            replication.configure(before, config);
        }
    }

    fn standings(&self, config: &Config) -> VipRoles {
        let mut roles = VipRoles::default();
        for handle in &self.handles {
            let role = handle.role(config);
            let vips = &handle.inputs.borrow().group.vips;
            let configured = vips.iter().filter(|vip| config.vips.contains(vip));
            roles.extend(configured.map(|vip| (*vip, role)));
        }
        roles
    }

    fn summary(&self) -> Summary {
        Summary {
            can_hand_over: self.handles.iter().any(Handle::is_master),
            first_epoch: 1,
            seed: self.seed,
            notice: self.replication.as_ref().and_then(Replication::notice),
            ..Summary::default()
        }
    }

    fn set_eligibility(&mut self, config: &Config, eligibility: Eligibility<'_>) {
        for handle in &self.handles {
            handle.update(|inputs| inputs.observe(config, &eligibility));
        }
    }

    fn set_priority(&mut self, _config: &Config, priority: Priority<'_>) {
        for handle in &self.handles {
            handle.update(|inputs| inputs.catching_up = priority.catching_up);
        }
    }

    fn changed(&mut self, _last: LoopIteration) -> BoxFuture<'_, ()> {
        // `self.context` holds a sender, so this cannot fail.
        Box::pin(async { drop(self.changed.changed().await) })
    }

    fn stop(mut self: Box<Self>) -> BoxFuture<'static, ()> {
        self.handles.clear();
        Box::pin(async move { while self.tasks.join_next().await.is_some() {} })
    }

    fn vrrp(&mut self) -> Option<&mut Self> {
        Some(self)
    }
}

/// The id of the peer that advertises from `source`, or else that address.
fn host_id(config: &Config, source: IpAddr) -> Option<Symbol> {
    let peer = match &config.remote_peers[..] {
        // Link-local addresses are not configured.
        [only] if is_link_local(source) => Some(only),
        peers => peers.iter().find(|peer| has_address(config, peer, source)),
    };

    match peer {
        Some(peer) => Some(Symbol::from(&peer.id)),
        None => Symbol::heard(&source.to_string(), "VRRP"),
    }
}

fn has_address(config: &Config, peer: &Peer, address: IpAddr) -> bool {
    let further = config.link_addresses.get(&peer.id);
    peer.addresses.contains(&address) || further.is_some_and(|further| further.contains(&address))
}
