//! The instructions and calls that one packet costs, found by single steps in a virtual machine.
//!
//! The counts depend on the programs and the guest's kernel alone, so they repeat exactly on any machine.

pub(crate) mod guest;
mod host;
mod symbols;
mod trace;

pub(crate) use self::host::{KERNEL, measure};
