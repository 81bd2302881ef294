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
const NODE: u16 = 0x6b6;
const NODE_WITH_QDISC: u16 = 0x6b7;

#[derive(Clone, Copy, PartialEq)]
enum Direction {
    Ingress,
    Egress,
}

const DIRECTIONS: [Direction; 2] = [Direction::Ingress, Direction::Egress];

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
        let is_outdated =
            self.installed != wanted || self.checked != uplinks || (is_audit && self.is_lost());
        if !is_outdated {
            return;
        }

        let mut stale: BTreeSet<u32> = uplinks.difference(&self.checked).copied().collect();
        stale.extend(self.installed.map(|mirror| mirror.source));
        stale.extend(wanted.map(|mirror| mirror.source));
        let result = self.replace(stale, wanted).await;

        let error = result.err().map(|error| format!("mirror_dest_interface: {error:#}"));
        if error != self.error
            && let Some(error) = &error
        {
            tracing::warn!("{error}");
        }

        self.installed = wanted;
        self.checked = uplinks;
        self.error = error;
    }

    fn is_lost(&self) -> bool {
        let Some(Mirror { source, .. }) = self.installed else { return false };
        DIRECTIONS.into_iter().any(|direction| self.find(source, direction).is_none())
    }

    async fn replace(&self, stale: BTreeSet<u32>, wanted: Option<Mirror>) -> Result<()> {
        self.remove(stale).await?;
        if let Some(mirror) = wanted {
            self.add(mirror).await?;
        }
        Ok(())
    }

    /// Removes the filters from these interfaces, and returns whether there were any.
    pub async fn remove(&self, interfaces: BTreeSet<u32>) -> Result<bool> {
        let mut found = false;
        for index in interfaces {
            for direction in DIRECTIONS {
                let Some(node) = self.find(index, direction) else { continue };
                let message = DelTrafficFilter(self.message(index, direction));
                Requests::open()?.change("delete a mirror filter", message, 0).await?;
                let is_qdisc_ours = node == NODE_WITH_QDISC;
                if is_qdisc_ours {
                    delete_clsact(index).await?;
                }
                found = true;
            }
        }
        Ok(found)
    }

    /// Why traffic is not mirrored.
    pub fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }

    /// Adds a filter for each direction of `source`, and the qdisc if there is none.
    async fn add(&self, Mirror { source, target }: Mirror) -> Result<()> {
        let requests = Requests::open()?;
        let is_qdisc_ours = add_clsact(&requests, source).await?;
        let node = if is_qdisc_ours { NODE_WITH_QDISC } else { NODE };

        for direction in DIRECTIONS {
            // An ingress qdisc lists its filters for both directions.
            ensure!(
                self.find(source, direction).is_none(),
                "an ingress qdisc prevents mirroring outgoing traffic; delete it with `tc qdisc del`, and restart the agent"
            );

            let mut filter = self.message(source, direction);
            filter.header.handle.minor = node;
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
    fn find(&self, index: u32, direction: Direction) -> Option<u16> {
        let filters = tc_filters::list(index, direction == Direction::Ingress).ok()?;
        let own = filters.into_iter().filter(|filter| filter.priority == self.priority);
        let mut nodes = own.map(|filter| (filter.handle & 0xfff) as u16);
        nodes.find(|node| [NODE, NODE_WITH_QDISC].contains(node))
    }

    fn message(&self, index: u32, direction: Direction) -> TcMessage {
        let mut message = TcMessage::with_index(index.cast_signed());
        let minor = match direction {
            Direction::Ingress => TcHandle::MIN_INGRESS,
            Direction::Egress => TcHandle::MIN_EGRESS,
        };
        message.header.parent = TcHandle { major: TcHandle::CLSACT.major, minor };
        message.header.info =
            TcHandle { major: self.priority, minor: (libc::ETH_P_ALL as u16).to_be() }.into();
        message
    }
}

/// Adds a clsact qdisc. Returns false if the interface has one already.
async fn add_clsact(requests: &Requests, index: u32) -> Result<bool> {
    let mut qdisc = TcMessage::with_index(index.cast_signed());
    qdisc.header.parent = TcHandle::CLSACT;
    qdisc.header.handle = TcHandle { major: 0xffff, minor: 0 };
    qdisc.attributes.push(TcAttribute::Kind("clsact".to_owned()));

    let message = NewQueueDiscipline(qdisc);
    match requests.change("add a clsact qdisc", message, NLM_F_CREATE | NLM_F_EXCL).await {
        Ok(()) => Ok(true),
        Err(error) if error.errno() == Some(libc::EEXIST) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// `u32 match u32 0 0 action mirred egress mirror dev TARGET continue`: later filters still see the packet.
fn copy_all(target: u32) -> Vec<TcOption> {
    let mut selector = TcU32Selector::default();
    selector.flags = TcU32SelectorFlags::Terminal;
    selector.nkeys = 1;
    selector.keys = vec![TcU32Key::default()];

    let mut mirror = TcMirror::default();
    mirror.generic.action = TcActionType::Unspec;
    mirror.eaction = TcMirrorActionType::EgressMirror;
    mirror.ifindex = target;

    let options = vec![TcActionOption::Mirror(TcActionMirrorOption::Parms(mirror))];
    let mut action = TcAction::default();
    action.attributes =
        vec![TcActionAttribute::Kind("mirred".to_owned()), TcActionAttribute::Options(options)];

    vec![
        TcOption::U32(TcFilterU32Option::Selector(selector)),
        TcOption::U32(TcFilterU32Option::Action(vec![action])),
    ]
}
