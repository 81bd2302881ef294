//! Verification of the paths between peers.
