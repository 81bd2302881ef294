//! The packaged capabilities and maintainer scripts, without a release build.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, BACKEND_PORT, Lab, Launch, Reader, VIPS, Web, eventually};
use serde_json::Value;

const UNIT: &str = include_str!("../../../manifests/kube-vip.service");
const POD: &str = include_str!("../../../manifests/static-pod.yaml");
const PROXY_PAGE: &str = include_str!("../../../docs/proxy.md");
const POSTRM: &str = include_str!("../../../xtask/src/package/postrm.sh");

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn the_documented_http_proxy_listens_with_the_packaged_capabilities() -> Result<()> {
    let line = UNIT.lines().find_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let names = line.context("the unit has no bounding set")?.replace("CAP_", "");
    let pod: Value = serde_saphyr::from_str(POD)?;
    let added = &pod["spec"]["containers"][0]["securityContext"]["capabilities"]["add"];
    // The Pod sees no other processes, and has no program to look for them.
    ensure!(
        *added == names.split(' ').filter(|it| *it != "KILL").collect::<Value>(),
        "the Pod has {added}, the unit {names}"
    );

    let lab = Lab::bridge(2, 1)?;
    let [n1, n2, client] = ["n1", "n2", "c1"].map(|name| lab.host(name));
    let _backends = lab
        .nodes()
        .map(|node| Web::start(node, &[(node.v4(), BACKEND_PORT).into()]))
        .collect::<Result<Vec<_>>>()?;
    let section = PROXY_PAGE.split_once("### Backends with URLs").context("missing section")?.1;
    let config = section
        .split("```")
        .nth(1)
        .context("missing example")?
        .trim_start_matches("yaml")
        .replace("192.168.0.100", &VIPS[0].to_string())
        .replace("192.168.0.1", &n1.v4().to_string())
        .replace("192.168.0.2", &n2.v4().to_string());
    let bounding_set = format!("-all,+{}", names.to_lowercase().replace(' ', ",+"));
    let launch = Launch::default().through(&[
        "setpriv",
        "--inh-caps",
        "-all",
        "--bounding-set",
        &bounding_set,
    ]);
    let agent = Agent::start_as(n1, &config, &launch)?;
    eventually(TIMEOUT, "a response through the proxy", || {
        ensure!(client.page((VIPS[0], 80).into(), "/")?.0 == 200);
        Ok(())
    })
    .with_context(|| agent.log())
}

#[test]
fn purging_the_deb_keeps_the_files_of_static_pods() -> Result<()> {
    const FILES: &str = "/etc/kube-vip/config.yaml /var/lib/kube-vip/secret \
        /var/lib/kube-vip/control-plane/log /var/lib/kube-vip/default/log";
    let lab = Lab::bridge(1, 0)?;
    let node = lab.host("n1");
    // This gives the host a private /etc and /var/lib.
    let shell = Reader::new(node)?;
    let purge = || node.run(&["sh", "-c", POSTRM, "postrm", "purge"]);
    shell.types(&format!("for file in {FILES}; do install -D /dev/null $file; done"))?;
    let output = purge()?;
    shell.types(&format!("ls {FILES}"))?;
    ensure!(output.contains("keeping /var/lib/kube-vip"), "{output}");

    shell.types("find /etc/kube-vip -mindepth 1 -delete")?;
    purge()?;
    shell.types("test ! -e /etc/kube-vip").map(drop)
}
