//! Manifests, charts, packages and the documented quick starts.

pub(crate) mod charts;
pub(crate) mod documents;
pub(crate) mod manifests;
pub(crate) mod name_service;
mod old_roles;
mod packaging;
pub(crate) mod systemd;
mod uname;
mod versions;
