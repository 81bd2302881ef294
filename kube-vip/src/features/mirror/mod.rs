//! Implements `mirror_dest_interface` without eBPF, using a `mirred` filter in each direction of a clsact qdisc.

pub(crate) mod check;
mod feature;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use kube_vip_common::device::Mirror;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage::{DelFilter, NewFilter, NewQdisc};
use rtnetlink::packet_route::tc::{
    TcAction, TcActionAttribute, TcActionGeneric, TcActionMirrorOption, TcActionOption,
    TcActionType, TcAttribute, TcFilterU32Option, TcHandle, TcMessage, TcMirror,
    TcMirrorActionType, TcOption, TcU32Key, TcU32Selector, TcU32SelectorFlags,
};

use super::interface::{Registration, register};
use crate::instance;
use crate::linux::netlink::{Requests, delete_clsact};
use crate::linux::tc_filters;

pub(super) const REGISTRATION: Registration = register::<MirrorFilters>("mirror");

/// The IDs (`u32` node IDs) in the handles of our filters. The second records that the qdisc is ours too.
const FILTER_ID: u16 = 0x6b6;
const FILTER_ID_WITH_OWN_QDISC: u16 = 0x6b7;

#[derive(Clone, Copy, PartialEq)]
enum Direction {
    Ingress,
    Egress,
}

const DIRECTIONS: [Direction; 2] = [Direction::Ingress, Direction::Egress];

/// The mirror filters of one instance.
pub(crate) struct MirrorFilters {
    priority: u16,
    installed: Option<Mirror>,
    /// The interfaces that have been checked for an earlier agent's filters.
    cleaned_uplinks: BTreeSet<u32>,
    error: Option<String>,
}

impl MirrorFilters {
    /// Creates the driver for a kube-vip `instance`, without touching the kernel. Each instance recognises its own TC
    /// filters by their priority, which is derived from its name.
    pub(crate) fn new(instance: &str) -> Self {
        // Other products need priority 1, and the default is 49152.
        const FIRST_PRIORITY: u16 = 2;
        const PRIORITY_COUNT: u32 = 4096;

        let priority = FIRST_PRIORITY + (instance::tag(instance) % PRIORITY_COUNT) as u16;
        Self { priority, installed: None, cleaned_uplinks: BTreeSet::new(), error: None }
    }

    /// Installs the TC filters for the `wanted` mirror, and removes any others from the `uplinks`. An audit, the
    /// periodic comparison with the kernel, also restores filters that were deleted. Errors are logged and kept in
    /// `self.error`.
    pub(crate) async fn apply(
        &mut self,
        wanted: Option<Mirror>,
        uplinks: BTreeSet<u32>,
        is_audit: bool,
    ) {
        let is_outdated = self.installed != wanted
            || self.cleaned_uplinks != uplinks
            || (is_audit && self.is_any_filter_missing());
        if !is_outdated {
            return;
        }

        // An earlier agent may have left filters on the uplinks that are new to this one. The mirror's old and new
        // source interfaces may have filters too.
        let mut stale: BTreeSet<u32> = uplinks.difference(&self.cleaned_uplinks).copied().collect();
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
        self.cleaned_uplinks = uplinks;
        self.error = error;
    }

    fn is_any_filter_missing(&self) -> bool {
        let Some(Mirror { source, .. }) = self.installed else { return false };
        DIRECTIONS.into_iter().any(|direction| self.find_filter_id(source, direction).is_none())
    }

    /// Removes the mirror filters from the `stale` interfaces, and then installs those of the `wanted` mirror, if any.
    async fn replace(&self, stale: BTreeSet<u32>, wanted: Option<Mirror>) -> Result<()> {
        self.remove(stale).await?;
        if let Some(mirror) = wanted {
            self.add(mirror).await?;
        }
        Ok(())
    }

    /// Removes this instance's mirror filters from these interfaces, and returns whether there were any. A clsact qdisc
    /// that was created for them is deleted too.
    pub(crate) async fn remove(&self, interfaces: BTreeSet<u32>) -> Result<bool> {
        let mut found = false;
        for index in interfaces {
            for direction in DIRECTIONS {
                let Some(filter_id) = self.find_filter_id(index, direction) else { continue };
                let message = DelFilter(self.filter_message(index, direction));
                Requests::open()?.change("delete a mirror filter", message, 0).await?;

                let is_qdisc_ours = filter_id == FILTER_ID_WITH_OWN_QDISC;
                if is_qdisc_ours {
                    delete_clsact(index).await?;
                }
                found = true;
            }
        }
        Ok(found)
    }

    /// Adds a TC filter in each direction of the interface `source` that copies its packets to `target`. It first adds
    /// the clsact qdisc that holds such filters, if there is none.
    async fn add(&self, Mirror { source, target }: Mirror) -> Result<()> {
        let requests = Requests::open()?;
        let is_qdisc_ours = add_clsact(&requests, source).await?;
        // The ID in a filter's handle tells a later agent whether it must delete the qdisc together with the filter.
        let filter_id = if is_qdisc_ours { FILTER_ID_WITH_OWN_QDISC } else { FILTER_ID };

        for direction in DIRECTIONS {
            // Our earlier filters have been removed, so none should be found. But if the interface has an `ingress`
            // qdisc instead of a clsact, both directions share one list, and the filter just added for ingress shows up
            // here.
            ensure!(
                self.find_filter_id(source, direction).is_none(),
                "an ingress qdisc prevents mirroring outgoing traffic; delete it with `tc qdisc del`, and restart the agent"
            );

            let mut filter = self.filter_message(source, direction);
            filter.header.handle.minor = filter_id;
            filter.attributes = vec![
                TcAttribute::Kind("u32".to_owned()),
                TcAttribute::Options(mirror_filter_options(target)),
            ];
            requests
                .change("add a mirror filter", NewFilter(filter), NLM_F_CREATE)
                .await
                .context("the kernel needs cls_u32 and act_mirred")?;
        }
        Ok(())
    }

    /// Looks for this instance's mirror filter in one direction of the interface `index`. Returns the ID in its
    /// handle, which tells whether the agent has created the qdisc too.
    fn find_filter_id(&self, index: u32, direction: Direction) -> Option<u16> {
        // The low 12 bits of a `u32` filter's handle are its ID, which the kernel calls the node ID.
        const NODE_ID_MASK: u32 = 0xfff;

        let filters = tc_filters::list(index, direction == Direction::Ingress).ok()?;
        for filter in filters {
            let filter_id = (filter.handle & NODE_ID_MASK) as u16;
            let is_mirror_filter = [FILTER_ID, FILTER_ID_WITH_OWN_QDISC].contains(&filter_id);
            if filter.priority == self.priority && is_mirror_filter {
                return Some(filter_id);
            }
        }
        None
    }

    /// The netlink message that identifies this instance's mirror filter in one direction of the interface `index`.
    fn filter_message(&self, index: u32, direction: Direction) -> TcMessage {
        let mut message = TcMessage::with_index(index.cast_signed());
        let minor = match direction {
            Direction::Ingress => TcHandle::MIN_INGRESS,
            Direction::Egress => TcHandle::MIN_EGRESS,
        };
        message.header.parent = TcHandle::new(TcHandle::CLSACT.major, minor);
        // `info` packs the filter's priority and its protocol, the latter in network byte order.
        message.header.info = TcHandle::new(self.priority, (libc::ETH_P_ALL as u16).to_be()).into();
        message
    }
}

/// Adds a clsact qdisc. Returns false if the interface has one already.
async fn add_clsact(requests: &Requests, index: u32) -> Result<bool> {
    let mut qdisc = TcMessage::with_index(index.cast_signed());
    qdisc.header.parent = TcHandle::CLSACT;
    // `tc` shows this handle as `ffff:`, the usual one of a clsact qdisc.
    qdisc.header.handle = TcHandle::new(0xffff, 0);
    qdisc.attributes.push(TcAttribute::Kind("clsact".to_owned()));

    let message = NewQdisc(qdisc);
    match requests.change("add a clsact qdisc", message, NLM_F_CREATE | NLM_F_EXCL).await {
        Ok(()) => Ok(true),
        Err(error) if error.errno() == Some(libc::EEXIST) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The options of a TC filter that copies every packet to the interface `target`, and lets later filters see it too.
///
/// In the syntax of `tc`, that is `u32 match u32 0 0 action mirred egress mirror dev TARGET continue`.
fn mirror_filter_options(target: u32) -> Vec<TcOption> {
    // The default key compares no bits, so it matches every packet.
    let mut selector = TcU32Selector::default();
    selector.flags = TcU32SelectorFlags::Terminal;
    selector.keys = vec![TcU32Key::default()];

    // `Unspec` is what `tc` calls `continue`.
    let mut generic = TcActionGeneric::default();
    generic.action = TcActionType::Unspec;
    let mirror = TcMirror::new(generic, TcMirrorActionType::EgressMirror, target);

    let options = vec![TcActionOption::Mirror(TcActionMirrorOption::Params(mirror))];
    let mut action = TcAction::default();
    action.attributes =
        vec![TcActionAttribute::Kind("mirred".to_owned()), TcActionAttribute::Options(options)];

    vec![
        TcOption::U32(TcFilterU32Option::Selector(selector)),
        TcOption::U32(TcFilterU32Option::Action(vec![action])),
    ]
}
