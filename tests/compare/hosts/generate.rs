//! Draws scenarios from a seed, as the text that `--replay` takes.

use anyhow::Result;
use lab::SeededRng;

use super::plan::{Balance, Check, MAX_SERVERS, Scenario, Section};

pub(super) const SECTIONS: usize = 12;

/// No step ends after this second.
const END: usize = 32;

const BALANCES: [&str; 5] = ["roundrobin", "roundrobin", "leastconn", "source", "stick"];
const SERVERS: [&str; 8] = ["1", "1,b", "1,1", "1,1,1", "1,1,1", "1,2,3", "3,1,b", "1,b,b"];

/// A step's start in seconds, and its text.
type Line = (f64, String);

/// The scenarios of a round have the same steps for the hosts.
pub(super) fn round(random: &mut SeededRng) -> Result<Vec<Scenario>> {
    let host_steps = host_steps(random);

    let mut scenarios = Vec::new();
    for _ in 0..SECTIONS {
        let settings = settings(random);
        let section = settings.parse::<Scenario>()?.section;

        let mut steps = edits(random, &section, &host_steps);
        steps.extend(host_steps.clone());
        steps.extend(server_steps(random, &section));
        steps.sort_by(|a, b| a.0.total_cmp(&b.0));

        let mut parts = vec![settings];
        parts.extend(steps.into_iter().map(|(_, text)| text));
        scenarios.push(parts.join("; ").parse()?);
    }
    Ok(scenarios)
}

fn settings(random: &mut SeededRng) -> String {
    let mode = *random.pick(&["tcp", "http"]);
    let balance = *random.pick(&BALANCES);
    let mut words = vec![
        format!("mode={mode}"),
        format!("ip={}", random.pick(&[4, 4, 6])),
        format!("bind={}", random.pick(&["vip", "any"])),
        format!("balance={balance}"),
        format!("servers={}", random.pick(&SERVERS)),
        format!("check={}", random.pick(&["none", "tcp", "http", "http"])),
        format!("retries={}", random.pick(&[0, 1, 3, 3])),
        format!("redispatch={}", random.pick(&["yes", "no"])),
        format!("timeout={}", random.pick(&[4, 4, 30])),
    ];

    if random.below(4) == 0 {
        // Whether a short queue overflows would depend on the hash function.
        let queue = if balance == "source" { 5 } else { *random.pick(&[0, 5, 5]) };
        words.push(format!("maxconn=16 queue={queue}"));
    }
    if random.below(4) == 0 {
        words.push(if mode == "tcp" { "tunnel=30" } else { "keep-alive=1" }.to_owned());
    }
    words.join(" ")
}

/// Two reloads, an upgrade and a fault of the master, in any order.
fn host_steps(random: &mut SeededRng) -> Vec<Line> {
    let fault = *random.pick(&[" kill-master", " stop-master", "+4 stop-master"]);
    let mut actions = vec![" reload", " reload", " upgrade", fault];

    let mut steps = Vec::new();
    for earliest in [5.5, 12.5, 19.5, 26.5] {
        let start = earliest + random.below(2) as f64;
        let action = actions.swap_remove(random.below(actions.len()));
        steps.push((start, format!("{start}{action}")));
    }
    steps
}

fn edits(random: &mut SeededRng, section: &Section, host_steps: &[Line]) -> Vec<Line> {
    let mut steps = Vec::new();
    for (start, text) in host_steps {
        if !text.ends_with("reload") {
            continue;
        }

        let has_short_queue = section.maxconn > 0 && section.queue_timeout == 0;
        let edit = match random.below(12) {
            // An early removal would leave little to compare.
            0 | 8 if *start > 19.0 => "remove".to_owned(),
            1 | 2 => format!("set servers={}", random.pick(&SERVERS)),
            3 => "set servers=-,1,1".to_owned(),
            4 if !has_short_queue => format!("set balance={}", random.pick(&BALANCES)),
            5 => format!("set bind={}", if section.is_wildcard { "vip" } else { "any" }),
            6 => format!("set timeout={}", if section.timeout == 4 { 30 } else { 4 }),
            7 if section.balance != Balance::Source => "set maxconn=16".to_owned(),
            _ => continue,
        };
        steps.push((*start, format!("{start} {edit}")));
    }
    steps
}

fn server_steps(random: &mut SeededRng, section: &Section) -> Vec<Line> {
    let mut actions = vec!["refuse", "refuse", "crash", "power-off", "drain", "disable", "ban"];
    if section.check == Check::Http {
        actions.extend(["fail-check"; 2]);
    }

    let mut steps = Vec::new();
    let mut busy_until = [0; MAX_SERVERS];
    let mut start = 0;
    loop {
        start += 3 + random.below(6);
        let length = 5 + random.below(4);
        if start + length > END {
            return steps;
        }

        let action = *random.pick(&actions);
        let server = random.below(section.servers.len());
        if start <= busy_until[server] {
            continue;
        }

        // A brief fault fails at most one check, and a long one enough. In between, the checks' phase would decide.
        let is_brief = matches!(action, "refuse" | "crash") && random.below(2) == 0;
        let name = format!("s{}", server + 1);
        let text = if action == "ban" {
            actions.retain(|action| *action != "ban");
            format!("{start}+{length} ban")
        } else if is_brief {
            format!("{start}+0.8 {action} {name}")
        } else {
            busy_until[server] = start + length;
            format!("{start}+{length} {action} {name}")
        };
        steps.push((start as f64, text));
    }
}

#[test]
fn generated_scenarios_are_valid() -> Result<()> {
    for seed in 0..100 {
        round(&mut SeededRng::new(seed))?;
    }
    Ok(())
}
