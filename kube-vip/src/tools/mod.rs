//! The work behind the commands that inspect or clean a host.

pub(crate) mod capture;
pub(crate) mod cleanup;
pub(crate) mod doctor;
pub(crate) mod explain;
pub(crate) mod preflight;
pub(crate) mod top;
