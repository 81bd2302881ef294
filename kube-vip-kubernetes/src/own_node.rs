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
    // A start without the API server needs the saved copy. While that copy is in use, the API resource is reported as
    // stale.
    let spec = Spec::required(/* name on disk */ "own-node").of(/* API resource */ "nodes");
    let saved_as = (spec, Format::json());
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
