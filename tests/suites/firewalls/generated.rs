//! Under generated rulesets, kube-vip serves exactly the clients whom kube-proxy alone serves.

use std::net::IpAddr;
use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Burst, Client, Rulesets, Services, eventually};

use super::{BANNED4, TIMEOUT, VIP4, annotate, expect_path, on_all_nodes, serve};

const COUNT: usize = 8;

/// Agents read the ruleset once a second.
const REACTION_TIME: Duration = Duration::from_secs(2);

fn rulesets(client: IpAddr) -> Rulesets {
    Rulesets {
        client,
        banned: BANNED4,
        banned_prefix: "10.77.0.64/28".to_owned(),
        vips: vec![VIP4],
        pool: "10.77.0.96/27".to_owned(),
        network: "10.77.0.0/24".to_owned(),
        port: 80,
        target_ports: "8080".to_owned(),
    }
}

pub(super) fn compare(cluster: &mut Services, seeds: Range<u64>) -> Result<()> {
    serve(cluster, &["n1", "n2"])?;
    let client = IpAddr::from(cluster.lab.host("c1").v4());
    let rulesets = rulesets(client);
    let clear = rulesets.clear();

    annotate(cluster, "announce-only", "true")?;
    expect_path(cluster, "proxy", "")?;
    eventually(TIMEOUT, "kube-proxy", || {
        ensure!(answers(cluster, client)? == [COUNT; 4]);
        Ok(())
    })?;

    let mut expected = Vec::new();
    for seed in seeds {
        let ruleset = rulesets.generate(seed);
        on_all_nodes(cluster, &format!("nft '{clear}; {ruleset}'"))?;
        expected.push((ruleset, answers(cluster, client)?));
    }

    on_all_nodes(cluster, &format!("nft '{clear}'"))?;
    annotate(cluster, "announce-only", "false")?;
    cluster.expect_all_pods(VIP4)?;

    let mut differences = Vec::new();
    for (ruleset, expected) in &expected {
        on_all_nodes(cluster, &format!("nft '{clear}; {ruleset}'"))?;
        sleep(REACTION_TIME);

        let found = answers(cluster, client)?;
        println!("{found:?} under {ruleset}");
        if found != *expected {
            differences.push(format!("{found:?} instead of {expected:?} under {ruleset}"));
        }
    }

    on_all_nodes(cluster, &format!("nft '{clear}'"))?;
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

/// The number of answers by TCP and by UDP, for both of the client's addresses.
fn answers(cluster: &Services, usual: IpAddr) -> Result<Vec<usize>> {
    let mut counts = Vec::new();
    for source in [usual, BANNED4] {
        let burst = || {
            Burst::new((VIP4, 80), COUNT)
                .source(source)
                .at_once(COUNT)
                .timeout(Duration::from_millis(500))
        };
        for send in [Client::connect, Client::send] {
            // A stalled machine misses the timeout too, with kube-proxy as with kube-vip.
            let mut count = send(&cluster.client, burst())?.answers();
            if count < COUNT {
                count = count.max(send(&cluster.client, burst())?.answers());
            }
            counts.push(count);
        }
    }
    Ok(counts)
}
