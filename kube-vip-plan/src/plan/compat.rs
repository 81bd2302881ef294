//! The names that version 0.1 exported.

pub use super::check_results as sights;
pub use super::peers::peer_obstacles as standings;
use super::{AlternatePath, ForwardingPath, HopKind, NodePaths, PreviousPlan};

#[deprecated = "renamed to `ForwardingPath`"]
pub type Way = ForwardingPath;
#[deprecated = "renamed to `NodePaths`"]
pub type Ways = NodePaths;
#[deprecated = "renamed to `AlternatePath`"]
pub type Detour = AlternatePath;
#[deprecated = "renamed to `HopKind`"]
pub type Through = HopKind;
#[deprecated = "renamed to `PreviousPlan`"]
pub type Last<'a> = PreviousPlan<'a>;
