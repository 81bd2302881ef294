//! Implements `mirror_dest_interface` without eBPF, using a `mirred` filter in each direction of a clsact qdisc.

pub(crate) mod check;
mod feature;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use kube_vip_common::device::Mirror;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage::{
    DelTrafficFilter, NewQueueDiscipline, NewTrafficFilter,
};
use rtnetlink::packet_route::tc::{
    TcAction, TcActionAttribute, TcActionMirrorOption, TcActionOption, TcActionType, TcAttribute,
    TcFilterU32Option, TcHandle, TcMessage, TcMirror, TcMirrorActionType, TcOption, TcU32Key,
    TcU32Selector, TcU32SelectorFlags,
};

use super::interface::{Registration, register};
use crate::instance;
use crate::linux::netlink::{Requests, delete_clsact};
use crate::linux::tc_filters;

pub(super) const REGISTRATION: Registration = register::<MirrorFilters>("mirror");

/// The node IDs of our `u32` filters. The second records that the qdisc is ours too.
const NODES: [u16; 2] = [0x6b6, 0x6b7];

/// The mirror filters of one instance.
pub struct MirrorFilters {
    priority: u16,
    installed: Option<Mirror>,
    /// The interfaces that have been checked for an earlier agent's filters.
    checked: BTreeSet<u32>,
    error: Option<String>,
}

impl MirrorFilters {
    /// Does not touch the kernel.
    pub fn new(instance: &str) -> Self {
        // Other products need priority 1, and the default is 49152.
        let priority = 2 + (instance::tag(instance) % 4096) as u16;
        Self { priority, installed: None, checked: BTreeSet::new(), error: None }
    }

    /// Installs the `wanted` mirror, and removes any other from the `uplinks`. An audit restores deleted filters.
    pub async fn apply(&mut self, wanted: Option<Mirror>, uplinks: BTreeSet<u32>, is_audit: bool) {
        let is_lost = |it: Mirror| {
            is_audit && [true, false].iter().any(|ingress| self.find(it.source, *ingress).is_none())
        };
        if self.installed == wanted && self.checked == uplinks && !wanted.is_some_and(is_lost) {
            return;
        }
        let sources = self.installed.into_iter().chain(wanted).map(|it| it.source);
        let stale: BTreeSet<u32> =
            uplinks.difference(&self.checked).copied().chain(sources).collect();
        let mut result = self.remove(stale).await.map(drop);
        if let (Some(mirror), Ok(())) = (wanted, &result) {
            result = self.add(mirror).await;
        }
        let error = result.err().map(|error| format!("mirror_dest_interface: {error:#}"));
        if let Some(error) = error.as_ref().filter(|_| error != self.error) {
            tracing::warn!("{error}");
        }
        (self.installed, self.checked, self.error) = (wanted, uplinks, error);
    }

    /// Removes the filters from these interfaces, and returns whether there were any.
    pub async fn remove(&self, interfaces: BTreeSet<u32>) -> Result<bool> {
        let mut found = false;
        for (index, ingress) in interfaces.into_iter().flat_map(|it| [(it, true), (it, false)]) {
            let Some(node) = self.find(index, ingress) else { continue };
            Requests::open()?
                .change("delete a mirror filter", DelTrafficFilter(self.message(index, ingress)), 0)
                .await?;
            if node == NODES[1] {
                delete_clsact(index).await?;
            }
            found = true;
        }
        Ok(found)
    }

    /// Why traffic is not mirrored.
    pub fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }

    async fn add(&self, Mirror { source, target }: Mirror) -> Result<()> {
        let (requests, mut qdisc) =
            (Requests::open()?, TcMessage::with_index(source.cast_signed()));
        (qdisc.header.parent, qdisc.header.handle) =
            (TcHandle::CLSACT, TcHandle { major: 0xffff, minor: 0 });
        qdisc.attributes.push(TcAttribute::Kind("clsact".to_owned()));
        let is_ours = match requests
            .change("add a clsact qdisc", NewQueueDiscipline(qdisc), NLM_F_CREATE | NLM_F_EXCL)
            .await
        {
            Err(error) if error.errno() == Some(libc::EEXIST) => false,
            result => result.map(|()| true)?,
        };
        for ingress in [true, false] {
            // An ingress qdisc lists its filters for both directions.
            ensure!(
                self.find(source, ingress).is_none(),
                "an ingress qdisc prevents mirroring outgoing traffic; delete it with `tc qdisc del`, and restart the agent"
            );
            let mut filter = self.message(source, ingress);
            filter.header.handle.minor = NODES[usize::from(is_ours)];
            filter.attributes =
                vec![TcAttribute::Kind("u32".to_owned()), TcAttribute::Options(copy_all(target))];
            requests
                .change("add a mirror filter", NewTrafficFilter(filter), NLM_F_CREATE)
                .await
                .context("the kernel needs cls_u32 and act_mirred")?;
        }
        Ok(())
    }

    /// The node ID of the instance's filter.
    fn find(&self, index: u32, ingress: bool) -> Option<u16> {
        let filters = tc_filters::list(index, ingress).ok()?.into_iter();
        filters
            .filter(|it| it.priority == self.priority)
            .map(|it| (it.handle & 0xfff) as u16)
            .find(|it| NODES.contains(it))
    }

    fn message(&self, index: u32, ingress: bool) -> TcMessage {
        let mut message = TcMessage::with_index(index.cast_signed());
        let minor = if ingress { TcHandle::MIN_INGRESS } else { TcHandle::MIN_EGRESS };
        message.header.parent = TcHandle { major: TcHandle::CLSACT.major, minor };
        message.header.info =
            TcHandle { major: self.priority, minor: (libc::ETH_P_ALL as u16).to_be() }.into();
        message
    }
}

/// `u32 match u32 0 0 action mirred egress mirror dev TARGET continue`: later filters still see the packet.
fn copy_all(target: u32) -> Vec<TcOption> {
    let (mut selector, mut mirror, mut action) =
        (TcU32Selector::default(), TcMirror::default(), TcAction::default());
    (selector.flags, selector.nkeys, selector.keys) =
        (TcU32SelectorFlags::Terminal, 1, vec![TcU32Key::default()]);
    (mirror.generic.action, mirror.eaction, mirror.ifindex) =
        (TcActionType::Unspec, TcMirrorActionType::EgressMirror, target);
    let options = vec![TcActionOption::Mirror(TcActionMirrorOption::Parms(mirror))];
    action.attributes =
        vec![TcActionAttribute::Kind("mirred".to_owned()), TcActionAttribute::Options(options)];
    [TcFilterU32Option::Selector(selector), TcFilterU32Option::Action(vec![action])]
        .map(TcOption::U32)
        .into()
}
