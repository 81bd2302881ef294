//! Coexistence with the host's interfaces, firewall and other programs.

pub(crate) mod clsact;
pub(crate) mod coexistence;
pub(crate) mod container;
pub(crate) mod devices;
pub(crate) mod fallbacks;
pub(crate) mod firewall;
pub(crate) mod hooks;
pub(crate) mod instances;
pub(crate) mod interference;
pub(crate) mod io_errors;
pub(crate) mod uplinks;

/// Whether the agent is ready, or would be if its tap had a reader and so a carrier.
fn has_applied_its_plan(status: &serde_json::Value) -> bool {
    let mut notices = status["notices"].as_array().into_iter().flatten();
    let lacks_only_a_carrier = status["warnings"] == serde_json::json!(["tap0 has no carrier"])
        && notices.all(|notice| notice.to_string().contains("all backends are unhealthy"));

    status["ready"] == true || lacks_only_a_carrier
}
