//! The labels and annotations of the node that the agent runs on.

use std::collections::BTreeMap;

use kube::{Api, ResourceExt as _};
use tokio::sync::watch;

use crate::cache::{self, Kept};
use crate::client::Access;
use crate::objects::Node;

/// What administrators and providers have written on a Node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnNode {
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its annotations.
    pub annotations: BTreeMap<String, String>,
}

/// Follows one Node until nobody listens any more: nothing until it has been listed, and nothing inside while there is
/// no such object.
pub fn follow(server: Access, name: &str) -> watch::Receiver<Option<Option<OwnNode>>> {
    cache::follow::<OwnNode, _>(server, "this node", Api::all, cache::named(name))
}

impl Kept for OwnNode {
    type Object = Node;
    type Name = ();

    fn name(_: &Node) {}

    fn read(node: &Node) -> Option<Self> {
        Some(Self { labels: node.labels().clone(), annotations: node.annotations().clone() })
    }
}
