//! The kinds of those notices that report a fault. The released list holds only their texts.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Config;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeKind {
    UnresolvedBackend,
    UnknownNode,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct KindsByNotice(BTreeMap<String, NoticeKind>);

impl Config {
    /// Adds a warning about the configuration, and records its kind for [`Self::kind_of_notice`].
    pub fn add_notice(&mut self, kind: NoticeKind, text: String) {
        // `notices` is public and holds only texts, so the kinds are kept in `data`, which stores one value per type.
        let KindsByNotice(mut kinds) = self.features.data.get().cloned().unwrap_or_default();
        kinds.insert(text.clone(), kind);
        Arc::make_mut(&mut self.features).data.set(KindsByNotice(kinds));

        self.notices.push(text);
    }

    pub fn kind_of_notice(&self, notice: &str) -> Option<NoticeKind> {
        let KindsByNotice(kinds) = self.features.data.get()?;
        kinds.get(notice).copied()
    }
}
