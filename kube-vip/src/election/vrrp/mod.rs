//! The VRRP election backend. Each group has a task on a separate thread, so advertisements neither wait for the main
//! loop nor end with it.

mod address_list;
mod inputs;
mod notify;
mod replication;
mod resumption;
mod runner;
mod socket;
mod steering;
mod sync_group;
mod trackers;

use std::net::IpAddr;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use kube_vip_base::Symbol;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::inputs::Inputs;
use self::replication::Replication;
pub(crate) use self::resumption::Resumption;
use self::runner::Report;
pub(crate) use self::steering::MoveOrder;
use super::{Election, Eligibility, LoopIteration, Priority, Summary};
use crate::config::vrrp::{Group, State};
use crate::config::{Config, Peer, is_link_local};
use crate::drivers::dataplane::{Fence, ReplicationMaps};
use crate::drivers::peers::Peers;
use crate::linux::runtime_thread::RuntimeThread;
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
    sync_group_states: sync_group::Board,
    replication: Option<Replication>,
    thread: RuntimeThread,
}

/// Dropping this makes the task leave its group.
struct Handle {
    inputs: watch::Sender<Inputs>,
    report: watch::Receiver<Report>,
}

impl Groups {
    /// Joins the configured VRRP groups. `heartbeat` is the time of the main loop's last iteration.
    ///
    /// # Errors
    /// A previous agent's leases could not be ended.
    pub fn start(
        config: &Config,
        fence: Fence,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        // Revoke the ownership that a previous agent has left in the kernel.
        fence.end_left()?;

        let mut groups = Self::prepare(config, fence, heartbeat)?;
        // Start the groups. There is no previous configuration, so the current one stands in for it.
        groups.configure(config, config);
        Ok(groups)
    }

    /// Sets up VRRP for an upgrade, but joins no group until [`Self::resume`], because the old agent still speaks for
    /// this host.
    pub(crate) fn prepare(
        config: &Config,
        fence: Fence,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        let (wake, changed) = watch::channel(());
        // Hosts that discover each other use a fixed seed for their load balancing tables, so that all agree on it.
        let discovers_peers = config.election.vrrp().is_some_and(|vrrp| vrrp.discovered);
        let seed = discovers_peers.then(|| plan::seed(b"vrrp"));

        Ok(Self {
            handles: Vec::new(),
            tasks: JoinSet::new(),
            context: runner::Context { fence, heartbeat, wake },
            changed,
            seed,
            replication: None,
            sync_group_states: sync_group::Board::default(),
            thread: RuntimeThread::spawn("vrrp").context("failed to start the thread for VRRP")?,
        })
    }

    /// In an upgrade, joins the groups in the `previous` states, in which the old agent was [suspended](Self::suspend).
    /// If there are no such states, the groups start afresh.
    pub(crate) fn resume(&mut self, config: &Config, previous: &[Resumption]) {
        // A fresh start first revokes the VIP ownership that the old agent has left in the kernel.
        if previous.is_empty()
            && let Err(error) = self.context.fence.end_left()
        {
            tracing::error!(%error, "failed to end the previous agent's VIP ownership");
        }
        self.update_groups(config, previous);
    }

    /// For an upgrade, stops sending advertisements without resigning, and returns each group's state for the new
    /// agent. After [`Election::stop`], the suspension is final.
    pub(crate) async fn suspend(&mut self) -> Vec<Resumption> {
        for handle in &self.handles {
            handle.update(|inputs| inputs.is_suspended = true);
        }

        // Each task confirms the suspension by adding its state to its report.
        let mut resumptions = Vec::new();
        for handle in &mut self.handles {
            if let Ok(report) = handle.report.wait_for(|report| report.resumption.is_some()).await
                && let Some(resumption) = report.resumption.as_deref()
            {
                resumptions.push(resumption.clone());
            }
        }
        resumptions
    }

    /// Speaks for this host again, because the successor has failed.
    pub(crate) fn end_suspension(&self) {
        for handle in &self.handles {
            handle.update(|inputs| inputs.is_suspended = false);
        }
    }

    /// A drained host has the lowest priority.
    pub(crate) fn set_drained(&self, is_drained: bool) {
        for handle in &self.handles {
            handle.update(|inputs| inputs.is_drained = is_drained);
        }
    }

    /// Tells the VRRP group of `vip` to take or yield the master role. The other groups of its sync group, which must
    /// have the same master, get the order too.
    pub(crate) fn request_move(&self, vip: IpAddr, order: MoveOrder) {
        let target = self.handles.iter().find(|handle| handle.has_vip(vip));
        let sync_group = target.and_then(Handle::sync_group);

        for handle in &self.handles {
            let is_affected = handle.has_vip(vip)
                || sync_group.as_ref().is_some_and(|name| handle.is_in_sync_group(name));
            if is_affected {
                handle.update(|inputs| {
                    // The number lets the task tell a repeated order from the previous one.
                    let number = inputs.move_order.map_or(0, |(number, _)| number + 1);
                    inputs.move_order = Some((number, order));
                });
            }
        }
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

    /// Updates, starts and stops the VRRP groups' tasks to match the configuration. In an upgrade, a new task continues
    /// from the old agent's state in `resumptions`.
    fn update_groups(&mut self, config: &Config, resumptions: &[Resumption]) {
        // The handles that no group reuses are dropped at the end, which ends their tasks.
        let mut old_handles = std::mem::take(&mut self.handles);
        let mut new_tasks = Vec::new();

        for (index, group) in config.election.vrrp_groups().iter().enumerate() {
            if group.vips.is_empty() {
                continue;
            }

            let options = config.features.host.groups.get(index).cloned().unwrap_or_default();
            if let Some(position) = old_handles.iter().position(|old| old.is_same_group(group)) {
                let handle = old_handles.remove(position);
                handle.update(|inputs| {
                    inputs.group = group.clone();
                    inputs.options = options;
                });
                self.handles.push(handle);
            } else {
                let resumption = resumptions.iter().find(|earlier| earlier.is_same_group(group));
                let inputs = Inputs::new(group.clone(), options);
                new_tasks.push(self.add_group(inputs, resumption.cloned().unwrap_or_default()));
            }
        }

        // Spawn the tasks only after all groups have been added: one that resumes acts at once, and must see the other
        // members of its sync group.
        for task in new_tasks {
            self.tasks.spawn_on(task, self.thread.handle());
        }
        // Reap the tasks that have ended.
        while self.tasks.try_join_next().is_some() {}
    }

    /// Adds a VRRP group that starts from the state in `resumption`, and registers it with its sync group. Returns the
    /// group's task, which the caller must spawn.
    fn add_group(
        &mut self,
        mut inputs: Inputs,
        resumption: Resumption,
    ) -> impl Future<Output = ()> + use<> {
        let sync_group = inputs.options.sync_group.clone();
        let member = sync_group::Member::join(&self.sync_group_states, sync_group.clone());
        // The other groups of the sync group must see at once whether this one was ready to be master.
        if let Some(readiness) = resumption.readiness.clone() {
            member.publish(sync_group, readiness);
        }

        // Start with the old agent's last view of the interfaces.
        resumption.restore(&mut inputs);
        let (input_sender, input_receiver) = watch::channel(inputs);
        let first_report =
            Report { state: resumption.state(), epoch: resumption.epoch, ..Report::default() };
        let (report_sender, report_receiver) = watch::channel(first_report);

        self.handles.push(Handle { inputs: input_sender, report: report_receiver });
        runner::run(self.context.clone(), input_receiver, report_sender, member, resumption)
    }
}

impl Handle {
    fn has_vip(&self, vip: IpAddr) -> bool {
        self.inputs.borrow().group.vips.contains(&vip)
    }

    fn sync_group(&self) -> Option<String> {
        self.inputs.borrow().options.sync_group.clone()
    }

    fn is_in_sync_group(&self, name: &str) -> bool {
        self.inputs.borrow().options.sync_group.as_deref() == Some(name)
    }

    /// The group's state for `kube-vip status`, with the latest result of each tracked check.
    fn status(&self, config: &Config) -> VrrpStatus {
        let report = self.report.borrow().clone();
        let Inputs { group, is_drained, .. } = &*self.inputs.borrow();
        let drain_warning =
            is_drained.then(|| "this host is drained; run `kube-vip drain --undo`".to_owned());

        let mut track = Vec::new();
        for (tracker, result) in group.track.iter().zip(report.track_results) {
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
            warning: report.warning.or(drain_warning),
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

    /// Whether `new` is this same group after a reload, so that its task can keep running. If it shares no VIP with
    /// this one, it must be elected again.
    fn is_same_group(&self, new: &Group) -> bool {
        let old = &self.inputs.borrow().group;
        let is_same_router =
            old.id == new.id && old.interface == new.interface && old.is_ipv4() == new.is_ipv4();
        is_same_router && new.vips.iter().any(|vip| old.vips.contains(vip))
    }

    /// Applies `change` to the group's inputs, and wakes its task only if that has made a difference.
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
        // Only an upgrade has states of an old agent to resume.
        let resumptions = &[];
        self.update_groups(config, resumptions);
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
            // The epoch counts how often this host has become master, so it is 1 the first time.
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

/// The name to show for the VRRP master that advertises from `source`: the ID of the matching peer, or else the address
/// itself.
fn host_id(config: &Config, source: IpAddr) -> Option<Symbol> {
    let peer = match &config.remote_peers[..] {
        // The configuration lists no link-local addresses, but if there is only one peer, it must be the sender.
        [only] if is_link_local(source) => Some(only),
        peers => peers.iter().find(|peer| has_address(config, peer, source)),
    };

    match peer {
        Some(peer) => Some(Symbol::from(&peer.id)),
        // Interned strings are never freed, and any host can send from new addresses. So these are charged to a quota
        // named "VRRP". The result is `None` once that is used up.
        None => Symbol::heard(&source.to_string(), "VRRP"),
    }
}

fn has_address(config: &Config, peer: &Peer, address: IpAddr) -> bool {
    let further = config.link_addresses.get(&peer.id);
    peer.addresses.contains(&address) || further.is_some_and(|further| further.contains(&address))
}
