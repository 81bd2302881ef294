//! Measures the total agent CPU time per Service change, among many unchanged Services.

use std::time::{Duration, Instant};

use anyhow::Result;
use lab::{Admin, Agent};
use serde_json::json;

use crate::failover::milliseconds;
use crate::progress;
use crate::report::Row;
use crate::services::object;

/// A multiple of the agents' timer periods, so that each window includes the same idle work.
const WINDOW: Duration = Duration::from_secs(10);

/// Sequential changes per window.
const CHANGES: u32 = 50;

/// CPU milliseconds per change.
const TARGET: f64 = 10.0;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// Applies the nth change.
type Change<'a> = &'a dyn Fn(usize) -> Result<()>;

/// The number of `services` is the same before and after. `name` prefixes the row labels.
pub(crate) fn measure(
    name: &str,
    admin: &Admin,
    agents: &mut [Agent],
    services: usize,
) -> Result<Vec<Row>> {
    let port = |number| {
        let ports = json!({"spec": {"ports": [{"port": 81, "targetPort": 8080}]}});
        admin.merge(&format!("{SERVICES}/s{}", number * services / CHANGES as usize), &ports)
    };
    let create = |number| admin.apply(&object(services + number).join("\n---\n"));
    let delete = |number| {
        let paths = [SERVICES, SLICES].map(|kind| format!("{kind}/s{}", services + number));
        paths.iter().try_for_each(|path| admin.delete(path))
    };
    let kinds: [(&str, Change<'_>); 3] =
        [("a changed port", &port), ("a new Service", &create), ("a deleted Service", &delete)];
    let idle =
        |agents: &mut [Agent]| window(agents, &|_| Ok(())).map(|(time, seconds)| time / seconds);
    let before = idle(agents)?;
    let mut spent = Vec::new();
    for (what, change) in kinds {
        progress(&format!("{name}: {what}, {CHANGES} times"));
        spent.push((what, window(agents, change)?));
    }
    let rest = f64::midpoint(before, idle(agents)?);
    let row = |(what, (time, seconds)): (&str, (f64, f64))| {
        let each = (time - rest * seconds) / f64::from(CHANGES);
        Row::single(format!("{name}: CPU of all agents for {what}"), "ms", each).at_most(TARGET)
    };
    let at_rest = Row::single(format!("{name}: CPU of all agents at rest"), "ms/s", rest);
    Ok(spent.into_iter().map(row).chain([at_rest]).collect())
}

/// Applies the changes. Returns the agents' CPU milliseconds and the elapsed seconds.
fn window(agents: &mut [Agent], change: Change<'_>) -> Result<(f64, f64)> {
    let mut spent =
        || agents.iter_mut().map(|it| it.process().cpu_time()).sum::<Result<Duration>>();
    let (began, before) = (Instant::now(), spent()?);
    for number in 0..CHANGES {
        change(number as usize)?;
        std::thread::sleep((WINDOW * (number + 1) / CHANGES).saturating_sub(began.elapsed()));
    }
    Ok((milliseconds(spent()? - before), began.elapsed().as_secs_f64()))
}
