//! Compares the outage after the loss of a VRRP master with keepalived's, at the same timers.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use lab::{Agent, Host, Keepalived, Lab, TIMEOUT, VIPS, eventually};

use crate::failover::{during, milliseconds, other_owner};
use crate::measure::Samples;
use crate::progress;
use crate::report::Row;

pub(crate) fn measure(losses: u32) -> Result<Vec<Row>> {
    let (mut rows, vip) = (Vec::new(), VIPS[0]);
    for (version, interval, losses) in
        [(2, Duration::from_secs(1), 9), (3, Duration::from_millis(100), losses)]
    {
        let what = format!("VRRPv{version} every {interval:?}");
        progress(&what);
        let config = format!(
            "interface: eth0\nvip: {vip}\nvrrp: {{id: 51, version: {version}, interval: {interval:?}}}\n"
        );
        let ours = outages(interval, losses, |host| Agent::start_with(host, &config))?;
        let config = format!(
            "vrrp_instance v {{\nversion {version}\ninterface eth0\nvirtual_router_id 51\nnopreempt\nadvert_int {}\n\
             virtual_ipaddress {{\n{vip}\n}}\n}}\n",
            interval.as_secs_f64()
        );
        let theirs = outages(interval, losses, |host| Keepalived::start(host, &config))?;
        rows.push(Row::of(format!("{what}, keepalived, median"), "ms", &theirs));
        rows.push(
            Row::of(format!("{what}, kube-vip, median"), "ms", &ours)
                .at_most(theirs.quantile(0.5).floor()),
        );
    }
    Ok(rows)
}

fn outages<T>(
    interval: Duration,
    losses: u32,
    start: impl Fn(&Host) -> Result<T>,
) -> Result<Samples> {
    let (lab, vip) = (Lab::bridge(2, 1)?, VIPS[0]);
    let _daemons = lab.nodes().map(start).collect::<Result<Vec<T>>>()?;
    let (client, mut samples) = (lab.host("c1"), Samples::default());
    client.await_advertisement()?;
    for round in 0..losses {
        // Let the backup see the master.
        sleep(Duration::from_secs(1) + 2 * interval);
        let owner = eventually(TIMEOUT, "an owner", || lab.owner_of(vip))?;
        let outage = during(client, vip, || {
            // The outage depends on the time since the last advertisement, so give both programs the same times.
            client.await_advertisement()?;
            sleep(interval * round / (losses + 1));
            lab.unplug(&owner)?;
            other_owner(&lab, vip, &owner)
        })?;
        samples.add(milliseconds(outage));
        lab.plug_in(&owner)?;
    }
    Ok(samples)
}
