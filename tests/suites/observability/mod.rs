//! Status, metrics and inspection tools.

mod browser;
pub(crate) mod doctor;
pub(crate) mod explain;
pub(crate) mod inspect;
pub(crate) mod metrics;
mod monitoring;
mod status_page;
mod terminal;
mod without_bpf;
