//! Replacing agents by Go kube-vip or by agents without eBPF programs, and the other way round.

mod cluster;
mod go;
mod rollback;
mod traffic;
