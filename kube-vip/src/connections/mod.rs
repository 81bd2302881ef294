//! Notices failing connections, finds their cause, and avoids it.
//!
//! ```text
//! HANDSHAKES ─> counts ──┐              ┌─> listener ──────┐
//! peers' alarms ─────────┼─> schedule ──┤                  ├─> report ─> peers ─> verdicts ─> tables, status
//! doctor ────────────────┘              └─> path ─> trace ─┘
//! ```
//!
//! Clients can forge counts, so those only raise a suspicion. A probe by the backend's own host decides.

mod counts;
mod fault;
mod forwarding;
mod inputs;
mod judgement;
mod legacy_forward;
mod listener;
mod monitor;
mod path;
mod refusals;
mod report;
mod schedule;
#[cfg(test)]
mod tests;
mod trace;
mod udp_requests;
mod unrouted;
mod verdicts;

pub(crate) use self::fault::{Fault, Packets};
pub(crate) use self::inputs::{Backend, Frontends, Inputs, Route};
pub(crate) use self::listener::probe_remotely;
pub(crate) use self::monitor::Monitor;
pub(crate) use self::path::trace_servers;
pub(crate) use self::report::{Port, Verdict};
pub(crate) use self::verdicts::Verdicts;
