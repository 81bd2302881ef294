//! `kube-vip capture` and `kube-vip top` under traffic.

use anyhow::{Result, ensure};
use lab::{Burst, Cluster, Host, Process, TIMEOUT, VIPS, eventually, program, web};
use serde_json::Value;

use crate::balancing::paths::secure_port;

fn start(host: &Host, name: &str, arguments: &str) -> Result<Process> {
    let mut command = host.command(program()?);
    command.args(arguments.split(' '));
    host.spawn(name, command)
}

/// Opens connections until the process has succeeded, and returns its output.
fn under_traffic(cluster: &Cluster, mut process: Process) -> Result<String> {
    let status = eventually(3 * TIMEOUT, "the command to end", || {
        VIPS.iter().try_for_each(|vip| {
            cluster.client.connect(Burst::new((*vip, 80), 10))?.expect_all(10)
        })?;
        process.ended()?.ok_or_else(|| anyhow::anyhow!(process.log()))
    })?;
    ensure!(status.success(), "{}", process.log());
    Ok(process.output())
}

fn capture(cluster: &mut Cluster) -> Result<()> {
    let (n1, c1) = (cluster.host("n1"), cluster.host("c1"));
    let text = under_traffic(cluster, start(n1, "text", "capture fd77::100 -p 80 -c 200")?)?;
    let verdicts = [
        format!("sent to {}", cluster.host("n2").mac()),
        "delivered as tcp".to_owned(),
        ":8080 [S]".to_owned(),
    ];
    ensure!(verdicts.iter().all(|it| text.contains(it)), "{text}");
    ensure!(
        text.lines().count() == 200 && text.lines().all(|it| it.contains("> [fd77::100]:80")),
        "{text}"
    );

    let file = n1.directory().join("vip.pcapng");
    under_traffic(
        cluster,
        start(
            n1,
            "file",
            &format!("capture {} 10.77.0.100 -p 80 -c 200 -w {}", c1.v4(), file.display()),
        )?,
    )?;
    let fields = n1.shell(&format!(
        "tshark -n -r {} -T fields -e ip.dst -e tcp.dstport -e frame.comment",
        file.display()
    ))?;
    ensure!(
        fields.lines().filter(|it| it.starts_with("10.77.0.100\t80\teth0: ")).count() == 200,
        "{fields}"
    );

    let mut process = start(n1, "killed", "capture 10.77.0.100")?;
    let ping = || c1.shell("ip neighbour flush dev eth0; ping -c1 -s1000 10.77.0.100");
    eventually(TIMEOUT, "verdicts with reasons", || {
        let text = ping().map(|_| process.output())?;
        ensure!(
            ["(arp_answered)", "(echo_answered)", "1042 bytes"].iter().all(|it| text.contains(it)),
            "{text}"
        );
        Ok(())
    })?;
    println!("{}", process.output());
    for (wrapper, refusal) in [
        ("", "another capture"),
        ("setpriv --reuid 65534 --regid 65534 --clear-groups", "ermission denied"),
    ] {
        let text = n1.shell(&format!("! {wrapper} {} capture 2>&1", program()?.display()))?;
        ensure!(text.contains(refusal), "{text}");
    }
    process.kill()?;
    eventually(TIMEOUT, "the capture to expire", || {
        ping()?;
        // Global variables have no field names. The deadline comes first.
        n1.shell(
            "bpftool map dump pinned /sys/fs/bpf/kube-vip/default/v1/CAPTURE | grep -E 'value:( 00){8}'",
        )
        .map(drop)
    })
}

#[test]
fn capture_shows_verdicts_at_both_hooks() -> Result<()> {
    Cluster::run(2, web, capture)?;
    Cluster::run_native(2, web, capture)
}

#[test]
fn capture_decodes_both_ends_of_a_tunnel() -> Result<()> {
    Cluster::run(2, web, |cluster| {
        secure_port(&cluster.lab, "n1", &VIPS)?;
        cluster.agents.on("n1").wait_until("tunnels", |it| {
            (0..2).all(|index| it["peers"][index]["way"] == "tunnel")
        })?;
        for (index, vip) in VIPS.into_iter().enumerate() {
            let [from, to] = ["n1", "n2"].map(|name| cluster.host(name).address_like(vip));
            let tunnel = format!("tunnel {from} > {to}, tcp");
            for (name, verdict) in [("n1", "(tunnelled)"), ("n2", "(decapsulated)")] {
                let arguments = format!("capture {vip} -p 80 -c 200");
                let process = start(cluster.host(name), &format!("capture{index}"), &arguments)?;
                let text = under_traffic(cluster, process)?;
                let is_syn =
                    |line: &str| [&tunnel, "[S]", verdict].iter().all(|it| line.contains(it));
                ensure!(text.lines().any(is_syn), "{text}");
            }
        }
        Ok(())
    })
}

#[test]
fn top_shows_rates_in_scripts_and_terminals() -> Result<()> {
    Cluster::run(2, web, |cluster| {
        let n1 = cluster.host("n1");
        let rates: Value = serde_json::from_str(&under_traffic(
            cluster,
            start(n1, "once", "top --once -i 3 -o json")?,
        )?)?;
        for table in ["vips", "services", "backends"] {
            ensure!(rates[table][1]["packets_per_second"].as_u64() > Some(0), "{rates}");
        }
        let log = n1.directory().join("screen");
        let screen = n1.shell(&format!(
            "(timeout 20 sh -c 'until grep -qs 8080/tcp {0}; do sleep 0.1; done'; printf q) | \
             script -qefc 'stty rows 30 cols 100; {1} top' {0}",
            log.display(),
            program()?.display()
        ))?;
        let leave_alternate_screen = "\x1b[?1049l";
        ensure!(
            ["PACKETS/S", "10.77.0.12:8080/tcp", leave_alternate_screen]
                .iter()
                .all(|it| screen.contains(it)),
            "{screen:?}"
        );
        Ok(())
    })
}
