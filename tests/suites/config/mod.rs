//! Configuration files, flags and reloads.

pub(crate) mod files;
pub(crate) mod flags;
pub(crate) mod invalid;
pub(crate) mod mismatch;
pub(crate) mod reload;
