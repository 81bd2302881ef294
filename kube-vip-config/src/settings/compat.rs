//! The names that version 0.1 exported.

use super::{ElectionBackend, LinkDownPolicy, ObsoleteSetting, State};

#[deprecated = "renamed to `ElectionBackend`"]
pub type Agreement = ElectionBackend;
#[deprecated = "renamed to `LinkDownPolicy`"]
pub type Unlinked = LinkDownPolicy;
#[deprecated = "renamed to `ObsoleteSetting`"]
pub type Old = ObsoleteSetting;

#[expect(
    non_snake_case,
    reason = "former variants; restoring those would break exhaustive matches"
)]
impl State {
    #[deprecated = "use `Replaced`"]
    pub const fn Stops(reason: &'static str) -> Self {
        Self::Replaced(reason)
    }

    #[deprecated = "use `Needless`"]
    pub const fn Warns(reason: &'static str) -> Self {
        Self::Needless(reason)
    }
}
