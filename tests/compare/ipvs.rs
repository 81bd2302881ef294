//! The comparison with kube-proxy in IPVS mode, which the kernel that runs the tests may lack.
//!
//! Both labs run in one emulated machine. Its clock is slowed down, so that the verdict's bounds still apply.

use std::env;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::kubernetes_program;
use lab::machine::{self, Kernel, Machine, PROGRAM, fetched};

use crate::comparison::log_directory;
use crate::options::Options;

/// Emulation is about this much slower than the machine.
const SLOWDOWN: u32 = 8;

const TIMEOUT: Duration = Duration::from_hours(3);
const PASSED: &str = "the comparison has passed";

const MODULES: &str = "crc32c_generic virtio_blk veth bridge br_netfilter dummy sch_ingress cls_bpf act_bpf \
    sch_netem tcp_diag udp_diag nf_conntrack_netlink \
    nf_tables nft_ct nft_chain_nat nft_nat nft_masq nft_numgen nft_hash nft_fib_inet nft_reject_inet nft_limit \
    nft_redir nft_meta_bridge nft_compat \
    ip_vs ip_vs_rr ip_set_bitmap_port ip_set_hash_ip ip_set_hash_ipport ip_set_hash_ipportip ip_set_hash_ipportnet \
    ipt_REJECT ip6t_REJECT xt_MASQUERADE xt_addrtype xt_comment xt_conntrack xt_mark xt_set xt_tcpudp";

const TOOLS: &str = "sh ip bridge nft tc ethtool ping mount sleep cat find rm rmdir ipset \
    iptables iptables-restore iptables-save ip6tables ip6tables-restore ip6tables-save";

/// The extensions that iptables loads at run time.
const XTABLES: &str = "/usr/lib/x86_64-linux-gnu/xtables";

/// The disk on which the machine leaves an archive of its logs.
const DISK_BYTES: u64 = 256 << 20;

#[test]
#[ignore = "`cargo xtask compare --mode ipvs` runs it"]
fn in_a_virtual_machine() -> Result<()> {
    let options = Options::from_environment()?;
    let logs = log_directory();
    fs::create_dir_all(&logs)?;

    let archive = logs.join(format!("ipvs-{}.tar", options.seed));
    File::create(&archive)?.set_len(DISK_BYTES)?;

    let mut machine = build_machine()?;
    machine.hardware(&["-drive", &format!("file={},format=raw,if=virtio", archive.display())]);
    let output = machine.run(&arguments("ipvs::first_process"), TIMEOUT)?;

    let unpacked = Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&logs).status()?;
    ensure!(unpacked.success(), "failed to unpack {}", archive.display());
    fs::remove_file(&archive)?;

    ensure!(output.lines().any(|line| line == PASSED), "the comparison failed, see above");
    Ok(())
}

fn build_machine() -> Result<Machine> {
    let modules: Vec<&str> = MODULES.split_whitespace().collect();
    let mut machine = Machine::new(&Kernel::named("6.18")?, &modules, &env::current_exe()?)?;
    machine.memory(8192);
    machine.processors(std::thread::available_parallelism()?.get());
    machine.slow_clock(SLOWDOWN);

    machine.tools(&TOOLS.split_whitespace().collect::<Vec<_>>())?;
    machine.program(&fetched("busybox-amd64")?.join("usr/bin/busybox"), Path::new("/bin/tar"))?;
    machine.program(&lab::program()?, Path::new("/bin/kube-vip"))?;
    for name in ["etcd", "kube-apiserver", "kube-proxy"] {
        machine.program(&kubernetes_program(name)?, &Path::new("/bin").join(name))?;
    }

    machine.file("/etc/hosts", b"127.0.0.1 localhost\n");
    machine.file("/etc/protocols", b"tcp 6 TCP\nudp 17 UDP\nsctp 132 SCTP\n");
    for entry in fs::read_dir(XTABLES).context(XTABLES)? {
        let path = entry?.path();
        machine.file(&path.to_string_lossy(), &fs::read(&path)?);
    }

    // A sequence does not fit on the kernel's command line.
    let variables = env::vars().filter(|(name, _)| name.starts_with("KUBE_VIP_COMPARE_"));
    machine.file("/variables", &serde_json::to_vec(&variables.collect::<Vec<_>>())?);
    Ok(machine)
}

fn arguments(test: &str) -> [&str; 4] {
    ["--include-ignored", "--exact", test, "--nocapture"]
}

#[test]
#[ignore = "a process of another test"]
fn first_process() {
    if !machine::is_here() {
        return;
    }

    match compare_inside() {
        Ok(true) => println!("\n{PASSED}"),
        Ok(false) => {}
        Err(error) => println!("\n{error:?}"),
    }
    machine::end()
}

fn compare_inside() -> Result<bool> {
    machine::first_process()?;
    let variables: Vec<(String, String)> = serde_json::from_slice(&fs::read("/variables")?)?;

    let mut test = Command::new(PROGRAM);
    test.args(arguments("kube_proxy::tc")).envs(variables).envs([
        ("PATH", "/bin"),
        ("KUBE_VIP_BIN", "/bin/kube-vip"),
        ("KUBE_VIP_KUBERNETES", "/bin"),
        ("KUBE_VIP_BRIEF", "1"),
        ("KUBE_VIP_COMPARE_SURROUNDINGS", "ipvs"),
    ]);
    let has_passed = machine::run_to_end(&mut test)?;

    let mut tar = Command::new("/bin/tar");
    tar.args(["-cf", "/dev/vda", "-C"]).arg(log_directory()).arg(".");
    ensure!(machine::run_to_end(&mut tar)?, "failed to save the logs");
    File::open("/dev/vda")?.sync_all()?;
    Ok(has_passed)
}
