//! The tests behind `cargo xtask compare`.
//!
//! In Kubernetes, one seeded sequence of operations runs on our agents and on plain kube-proxy, and
//! the test fails wherever our clients fare worse: [`plan`] draws the sequence, [`run`] turns it
//! into a [`record`], and [`verdict`] judges that. [`hosts`] does the same with keepalived and
//! HAProxy. A quorum has no reference, so [`quorum`] checks invariants under random faults.

mod comparison;
mod control_plane;
mod hosts;
mod ipvs;
mod kube_proxy;
mod names;
mod options;
mod plan;
mod quorum;
mod record;
mod regressions;
mod report;
mod run;
mod surroundings;
mod time;
mod verdict;
