//! What the API says of nodes and Services, as far as this agent has to know, and DNS of names in there.

use std::pin::pin;
use std::time::Duration;

use kube_vip_kubernetes::client::{Access, own_namespace};
use kube_vip_kubernetes::nodes::{self, Nodes, Which};
use kube_vip_kubernetes::own_node::{self, OwnNode};
use kube_vip_kubernetes::secrets::{self, Values};
use kube_vip_kubernetes::services::{self, Name, Services, Slices};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::settings::{ControlPlane, DnsMode, Manager};
use crate::source::dns::{self, Names, Resolution, Wanted};

/// The control plane's virtual IP waits so long for the first lists: the API server may need it to be up. Who
/// waits longer says so.
const PATIENCE: Duration = Duration::from_secs(1);

/// Something that may not be followed at all.
type Followed<T> = Option<watch::Receiver<Option<T>>>;

/// What is followed.
pub(super) struct Following {
    nodes: Followed<Nodes>,
    services: Followed<Services>,
    slices: Followed<Slices>,
    own_node: Followed<Option<OwnNode>>,
    /// The Secret that names BGP routers.
    secret: Followed<Option<Values>>,
    /// The Services at the last look, and the number of changes of slices by then.
    seen: Option<(Services, u64)>,
    names: watch::Receiver<Names>,
    wanted: watch::Sender<Wanted>,
    /// An API server may need what this agent holds.
    is_needed: bool,
}

/// What is known at one moment.
pub(super) struct Snapshot<'a> {
    /// None where they are not known.
    pub(super) nodes: &'a Nodes,
    /// With what serves them, once both are known.
    pub(super) services: Option<(&'a Services, &'a Slices)>,
    /// Where names lead.
    pub(super) names: &'a Names,
    /// The nodes, or this one, are followed and have yet to be listed.
    pub(super) awaits_nodes: bool,
    /// This node's object, where routers learn of VIPs.
    pub(super) own_node: Option<&'a OwnNode>,
    /// The Secret that names BGP routers, once it is known whether there is one.
    pub(super) secret: Option<Option<&'a Values>>,
}

/// What has changed since the last look, where that is only Services and slices.
pub(super) struct Since<'a> {
    /// The Services as they were then.
    pub(super) services: Services,
    /// Those whose slices are others.
    pub(super) slices: Vec<&'a Name>,
}

impl<'a> Snapshot<'a> {
    /// Of a cluster without routers.
    pub(super) fn new(
        nodes: &'a Nodes,
        services: Option<(&'a Services, &'a Slices)>,
        names: &'a Names,
    ) -> Self {
        Self { nodes, services, names, awaits_nodes: false, own_node: None, secret: None }
    }
}

impl Following {
    /// Begins to follow what these settings need.
    pub(super) fn start(server: &Access, manager: &Manager) -> Self {
        let balances = |plane: &ControlPlane| plane.balancer.is_some();
        let which = match (&manager.services, &manager.control_plane) {
            (Some(_), _) => Some(Which::All),
            (None, Some(plane)) if balances(plane) => Some(Which::ControlPlane),
            _ => None,
        };
        let services = manager.services.as_ref().map(|services| services.namespace.as_deref());
        let (wanted, to_find) = watch::channel(Wanted::new());
        let nodes = which.map(|which| nodes::follow(server.clone(), which));
        let followed = services.map(|namespace| {
            let services = services::follow(server.clone(), namespace);
            let slices = services::follow_slices(server.clone(), namespace, services.clone());
            (services, slices)
        });
        let (services, slices) = followed.unzip();
        let secret = manager.bgp.as_ref().and_then(|bgp| bgp.secret.as_ref()).map(|text| {
            let own = own_namespace().unwrap_or_else(|| "kube-system".to_owned());
            let (namespace, name) = text.split_once('/').unwrap_or((&own, text));
            secrets::follow(server.clone(), namespace, name)
        });
        Self {
            nodes,
            services,
            slices,
            own_node: manager
                .mode
                .is_routed()
                .then(|| own_node::follow(server.clone(), &manager.node)),
            secret,
            seen: None,
            names: dns::follow(dns_mode(manager), to_find),
            wanted,
            is_needed: manager.control_plane.is_some(),
        }
    }

    pub(super) fn nodes(&self) -> Followed<Nodes> {
        self.nodes.clone()
    }

    pub(super) fn services(&self) -> Followed<Services> {
        self.services.clone()
    }

    pub(super) fn names(&self) -> watch::Receiver<Names> {
        self.names.clone()
    }

    /// Has these names looked up, and no others.
    pub(super) fn find(&self, names: Wanted) {
        self.wanted.send_if_modified(|wanted| {
            let changed = *wanted != names;
            *wanted = names;
            changed
        });
    }

    /// Waits a moment for where they lead.
    pub(super) async fn found(&mut self) {
        let wanted = self.wanted.borrow().clone();
        let is_found =
            |names: &Names, name| names.get(name).is_some_and(|it| *it != Resolution::default());
        let all = self.names.wait_for(|names| wanted.keys().all(|name| is_found(names, name)));
        let _ = timeout(PATIENCE, all).await;
    }

    /// Waits for the first lists where Services are followed: the data plane that an agent before this one
    /// has left serves them meanwhile, and would lose them to one that knows of none.
    pub(super) async fn listed(&mut self) {
        if self.services.is_some() {
            let lists = async {
                tokio::join!(
                    listed(&mut self.nodes),
                    listed(&mut self.services),
                    listed(&mut self.slices)
                );
            };
            let mut lists = pin!(lists);
            if timeout(PATIENCE, &mut lists).await.is_err() && !self.is_needed {
                warn!("waiting for the API server: what an earlier agent has left goes on");
                lists.await;
            }
        }
        let services = self.services.as_ref().map(watch::Receiver::borrow);
        if let Some(services) = services.as_ref().and_then(|it| it.as_ref()) {
            info!(services = services.len(), "the API server has listed Services");
        }
    }

    /// Waits until something is known that was not.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            () = changed(&mut self.nodes) => {}
            () = changed(&mut self.services) => {}
            () = changed(&mut self.slices) => {}
            () = changed(&mut self.own_node) => {}
            () = changed(&mut self.secret) => {}
            Ok(()) = self.names.changed() => self.names.mark_changed(),
        }
    }

    /// Looks at all that is known.
    pub(super) fn look<T>(
        &mut self,
        look: impl FnOnce(&Snapshot<'_>, Option<Since<'_>>) -> T,
    ) -> T {
        static NONE: Nodes = Nodes::new();
        let nodes = self.nodes.as_mut().map(watch::Receiver::borrow_and_update);
        let services = self.services.as_mut().map(watch::Receiver::borrow_and_update);
        let slices = self.slices.as_mut().map(watch::Receiver::borrow_and_update);
        let names = self.names.borrow_and_update();
        let own_node = self.own_node.as_mut().map(watch::Receiver::borrow_and_update);
        let secret = self.secret.as_mut().map(watch::Receiver::borrow_and_update);
        let has_same_rest = !names.has_changed()
            && !nodes.as_ref().is_some_and(watch::Ref::has_changed)
            && !own_node.as_ref().is_some_and(watch::Ref::has_changed)
            && !secret.as_ref().is_some_and(watch::Ref::has_changed);
        let services = services.as_ref().and_then(|services| services.as_ref());
        let slices = slices.as_ref().and_then(|slices| slices.as_ref());
        let now = services.zip(slices).map(|(all, slices)| (all.clone(), slices.changes()));
        let before = std::mem::replace(&mut self.seen, now).filter(|_| has_same_rest);
        let since = before.and_then(|(services, changes)| {
            Some(Since { services, slices: slices?.changed_since(changes)?.collect() })
        });
        let listed = nodes.as_ref().and_then(|nodes| nodes.as_ref());
        let known = Snapshot {
            awaits_nodes: nodes.is_some() && listed.is_none()
                // A drained node must not announce for a moment after each start.
                || own_node.as_ref().is_some_and(|node| node.is_none()),
            own_node: own_node.as_ref().and_then(|node| node.as_ref()?.as_ref()),
            secret: secret.as_ref().and_then(|secret| Some(secret.as_ref()?.as_ref())),
            ..Snapshot::new(listed.unwrap_or(&NONE), services.zip(slices), &names)
        };
        look(&known, since)
    }
}

/// With `vip_ddns`, a node without a record must find each leased address in DNS.
fn dns_mode(manager: &Manager) -> DnsMode {
    let has_ddns = manager.control_plane.as_ref().is_some_and(|plane| plane.ddns);
    if has_ddns && manager.services.is_none() && manager.dhcp.families.ipv6 {
        DnsMode::Dual
    } else {
        manager.dns_mode
    }
}

async fn changed<T>(followed: &mut Followed<T>) {
    if let Some(followed) = followed
        && followed.changed().await.is_ok()
    {
        // It has not been looked at yet.
        followed.mark_changed();
        return;
    }
    std::future::pending::<()>().await;
}

async fn listed<T>(followed: &mut Followed<T>) {
    if let Some(followed) = followed {
        let _ = followed.wait_for(Option::is_some).await;
    }
}
