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
    let lists = [&status["warnings"], &status["notices"]];
    let messages = lists.into_iter().filter_map(serde_json::Value::as_array).flatten();
    let lacks_only_a_carrier = messages
        .filter(|message| !message.to_string().contains("all backends are unhealthy"))
        .eq(["tap0 has no carrier"]);

    status["ready"] == true || lacks_only_a_carrier
}
