//! The program loads none of the host's NSS modules, which would crash a static build.

use std::fs;

use anyhow::{Result, ensure};
use lab::{Host, Lab};

const CONFIG: &str = "localPeer: {id: n1, address: 10.77.0.11}
interface: eth0
vip: 10.77.0.100
election: file
loadBalancers: [{port: 80, bindToVip: true, backends: [{address: web.test}]}]
";

const KEEPALIVED: &str = "vrrp_script check {
  script /bin/true
}
vrrp_instance web {
  interface eth0
  virtual_router_id 1
  virtual_ipaddress {
    10.77.0.100
  }
  track_script {
    check
  }
}
";

#[test]
fn names_and_users_follow_nsswitch_without_its_modules() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let node = lab.host("n1");
    fs::write(node.directory().join("config.yaml"), CONFIG)?;
    fs::write(node.directory().join("keepalived.conf"), KEEPALIVED)?;
    replace_file(node, "hosts", "10.77.0.12 web.test\n")?;

    // The module `compat` comes with glibc, and knows no hosts.
    replace_file(node, "nsswitch.conf", "hosts: compat files\npasswd: compat\n")?;
    let output = run(node, &["check", "-c", "config.yaml"])?;
    ensure!(!output.contains("until it resolves"), "{output}");
    let output = run(node, &["sample", "config", "--from", "keepalived.conf"])?;
    ensure!(output.contains("/bin/true"), "{output}");

    replace_file(node, "nsswitch.conf", "hosts: compat\n")?;
    let output = run(node, &["check", "-c", "config.yaml"])?;
    ensure!(output.contains("no address found in compat"), "{output}");
    Ok(())
}

fn replace_file(node: &Host, name: &str, text: &str) -> Result<()> {
    let path = node.directory().join(name);
    fs::write(&path, text)?;
    node.run(&["mount", "--bind", &path.to_string_lossy(), &format!("/etc/{name}")]).map(drop)
}

/// Returns the output, and fails if the dynamic linker has logged a module in it.
fn run(node: &Host, arguments: &[&str]) -> Result<String> {
    let mut command = node.command("env");
    command.arg("--chdir").arg(node.directory()).arg("LD_DEBUG=files");
    let output = command.arg(lab::program()?).args(arguments).output()?;

    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(
        output.status.code().is_some() && !text.contains("libnss_"),
        "{}: {text}",
        output.status
    );
    Ok(text)
}
