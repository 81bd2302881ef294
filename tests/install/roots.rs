//! The packaged binary's commands, among the libraries of three Debian releases and in an empty root.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use lab::machine::fetched;
use lab::release::{self, VERSION};
use lab::{Host, Lab};

/// As Debian's packages configure it.
const NSSWITCH: &str = "passwd: files systemd
group: files systemd
hosts: files myhostname mdns4_minimal [NOTFOUND=return] dns
";

/// Only `myhostname` knows this backend.
const CONFIG: &str = "localPeer: {id: n1, address: 10.77.0.11}
interface: eth0
vip: 10.77.0.100
election: file
loadBalancers: [{port: 80, bindToVip: true, backends: [{address: n1}]}]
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

/// Each command, with a part of its output.
const COMMANDS: [(&str, &str); 7] = [
    ("version", VERSION),
    ("sample config", "loadBalancers"),
    ("sample config --from /keepalived.conf", "/bin/true"),
    ("manifest install --pool 10.0.0.0/28", "kind: DaemonSet"),
    ("completion bash", "uninstall"),
    ("man", ".TH"),
    ("uninstall kube-vip-services", "set KUBECONFIG"),
];

/// Runs arm64 programs through `$1`, in this user namespace only (Linux 6.7). The pattern is ELF's `EM_AARCH64`.
const EMULATE: &str = r#"mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
printf %s ":arm64:M:18:\xb7\x00::$1:F" >/proc/sys/fs/binfmt_misc/register
shift; exec "$@""#;

#[test]
#[ignore = "needs a release build"]
fn amd64() -> Result<()> {
    run_in_all_roots("amd64", &[])
}

#[test]
#[ignore = "needs a release build"]
fn arm64() -> Result<()> {
    let qemu = fetched("qemu-user")?.join("usr/bin/qemu-aarch64");
    run_in_all_roots(
        "arm64",
        &["unshare", "-Urm", "sh", "-ec", EMULATE, "sh", &qemu.to_string_lossy()],
    )
}

fn run_in_all_roots(architecture: &str, wrapper: &[&str]) -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let node = lab.host("n1");

    for debian in [Some(11), Some(12), Some(13), None] {
        let root = make_root(node, architecture, debian)?;
        let run = |words| {
            run_in(node, wrapper, &root, words)
                .with_context(|| format!("`{words}` on Debian {debian:?}"))
        };
        for (words, expected) in COMMANDS {
            let output = run(words)?;
            ensure!(output.contains(expected), "`{words}` on Debian {debian:?}: {output}");
        }

        let output = run("check -c /config.yaml")?;
        ensure!(output.contains("is valid"), "{output}");
        ensure!(
            output.contains("until it resolves") == debian.is_none(),
            "Debian {debian:?}: {output}"
        );
    }
    Ok(())
}

fn make_root(node: &Host, architecture: &str, debian: Option<u8>) -> Result<PathBuf> {
    let root = node.directory().join(format!("root-{}", debian.unwrap_or(0)));
    fs::create_dir(&root)?;

    if let Some(release) = debian {
        // Debian 13's packages leave these links to base-files.
        let packages = fetched(&format!("nss-{release}-{architecture}"))?;
        node.shell(&format!(
            "cd '{}'; cp -a '{}/.' .; mkdir -p dev; cp -a /dev/null dev
             for name in lib lib64; do [ -e $name ] || ln -s usr/$name; done",
            root.display(),
            packages.display()
        ))?;
        fs::write(root.join("etc/nsswitch.conf"), NSSWITCH)?;
    }

    let program = release::directory()?.join(format!("kube-vip-{VERSION}-linux-{architecture}"));
    fs::copy(program, root.join("kube-vip"))?;
    fs::write(root.join("config.yaml"), CONFIG)?;
    fs::write(root.join("keepalived.conf"), KEEPALIVED)?;
    Ok(root)
}

/// Returns the output, and fails if a signal has ended the program.
fn run_in(node: &Host, wrapper: &[&str], root: &Path, words: &str) -> Result<String> {
    let mut command = node.command("env");
    command.args(wrapper).arg("chroot").arg(root).arg("/kube-vip").args(words.split(' '));

    let output = command.output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.code().is_some(), "{}: {text}", output.status);
    Ok(text)
}
