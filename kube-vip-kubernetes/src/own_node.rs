//! The labels and annotations of the node that the agent runs on.

use std::collections::BTreeMap;

use kube::{Api, ResourceExt as _};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::cache::{self, Cached};
use crate::client::Access;
use crate::objects::Node;
use crate::saved::Spec;
use crate::saved::format::Format;

/// The labels and annotations of this agent's Node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct OwnNode {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
}

/// Watches one Node, and saves it on disk for restarts. The outer option is `None` until the first list, the inner one
/// if the Node does not exist.
pub fn follow(server: Access, name: &str) -> watch::Receiver<Option<Option<OwnNode>>> {
    // It is saved as JSON under "own-node", and is required to start without the API server. The resource "nodes" is
    // then reported as stale.
    let saved_as = (Spec::required("own-node").of("nodes"), Format::json());
    cache::follow_saved::<OwnNode, _>(
        server,
        "this node",
        saved_as,
        Api::all,
        cache::select_by_name(name),
    )
}

impl Cached for OwnNode {
    type Object = Node;
    type Name = ();

    fn name(_: &Node) {}

    fn read(node: &Node) -> Option<Self> {
        Some(Self { labels: node.labels().clone(), annotations: node.annotations().clone() })
    }
}
