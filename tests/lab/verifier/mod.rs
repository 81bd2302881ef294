//! Runs each program of an eBPF object through the kernel's verifier, and reports its complexity and stack usage.

mod calls;
mod elsewhere;
mod system;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::fs;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::str::FromStr;

use anyhow::{Context as _, Result, bail};
use aya_obj::generated::{bpf_attach_type, bpf_map_type, bpf_prog_type};
use aya_obj::{EbpfSectionKind, Object, ProgramSection};
use kube_vip_base::ipv6_stages;
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};

use self::calls::Calls;
pub use self::elsewhere::{first_process, look_elsewhere};

/// The verifier's limit on processed instructions.
pub const MAX_INSTRUCTIONS: u32 = 1_000_000;
/// The stack limit of a call chain, in bytes.
pub const MAX_STACK: u32 = 512;
/// The exclusive limit on stack bytes in use at a tail call.
pub const MAX_TAIL_CALL_STACK: u32 = 256;

/// `BPF_F_XDP_HAS_FRAGS`. Minimum kernel: 5.18.
const HAS_FRAGS: u32 = 1 << 5;
/// `BPF_F_RDONLY_PROG`.
const READ_ONLY: u32 = 1 << 7;
/// More elements than this make no difference to the verifier, and cost memory.
const ELEMENTS: u32 = 1024;

/// The variant that an agent without an IPv6 address loads.
pub const IPV4_ONLY: &str = "IPv4";

/// The agent's load-time configurations: a name and the values of the object's constants.
const VARIANTS: [(&str, &[(&str, u8)]); 3] = [
    ("IPv4+IPv6", &[("HAS_IPV6", 1), ("HAS_TAIL_CALLS", 1)]),
    (IPV4_ONLY, &[("HAS_IPV6", 0), ("HAS_TAIL_CALLS", 1)]),
    ("tracing", &[("HAS_IPV6", 1), ("HAS_TAIL_CALLS", 1), ("TRACES", 1)]),
];

/// The verifier statistics of one program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Figures {
    pub program: String,
    /// `IPv4`, `IPv4+IPv6`, or `tracing` for both with aya-log.
    pub variant: String,
    /// The number of instructions processed.
    pub walked: u32,
    /// Bytes of stack that its deepest chain of calls takes, as this kernel counts them.
    pub stack: u32,
    /// Stack bytes in use at a tail call from a subprogram, or 0 if there is none.
    pub before_tail_call: u32,
    /// The functions of the deepest chain, with their frame sizes.
    pub chain: String,
    /// The verifier's error, if it rejected the program.
    pub refused: Option<String>,
}

/// A single line, for transfer over a VM's console.
impl fmt::Display for Figures {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { program, variant, walked, stack, before_tail_call, chain, refused } = self;
        let refused = refused.as_deref().unwrap_or("accepted");
        write!(out, "{program} {variant} {walked} {stack} {before_tail_call} {chain} {refused}")
    }
}

impl FromStr for Figures {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> Result<Self> {
        let words: Vec<&str> = line.splitn(7, ' ').collect();
        let [program, variant, walked, stack, before, chain, refused] = words[..] else {
            bail!("invalid statistics line: {line}")
        };
        let number = |word: &str| word.parse().with_context(|| format!("{word} in {line}"));
        Ok(Self {
            program: program.to_owned(),
            variant: variant.to_owned(),
            walked: number(walked)?,
            stack: number(stack)?,
            before_tail_call: number(before)?,
            chain: chain.to_owned(),
            refused: (refused != "accepted").then(|| refused.to_owned()),
        })
    }
}

/// Verifies every variant of each program in name order, passing each result to the callback.
pub fn look(object: &[u8], report: &mut dyn FnMut(Figures)) -> Result<()> {
    // Before Linux 5.11 maps count as locked memory.
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY);

    let for_ipv4 = ipv6_stages::unlink(object).context("the object cannot be read")?;
    for (variant, constants) in VARIANTS {
        let object = if variant == IPV4_ONLY { &for_ipv4 } else { object };
        look_as(object, variant, constants, report)?;
    }
    Ok(())
}

/// The functions that the verifier keeps if IPv6 is off, although all are linked. Before Linux 6.8, it keeps every
/// global function.
pub fn reachable_without_ipv6(object: &[u8]) -> Result<BTreeSet<String>> {
    look_as(object, IPV4_ONLY, &[("HAS_IPV6", 0)], &mut |_| {})
}

/// The names of an object's programs.
pub fn programs(object: &[u8]) -> Result<BTreeSet<String>> {
    let object = Object::parse(object).context("the object cannot be read")?;
    Ok(object.programs.keys().cloned().collect())
}

/// Verifies each program of one variant, and returns the names of the functions that the verifier has kept.
fn look_as(
    object: &[u8],
    variant: &str,
    constants: &[(&str, u8)],
    report: &mut dyn FnMut(Figures),
) -> Result<BTreeSet<String>> {
    let mut object = Object::parse(object).context("the object cannot be read")?;
    let constants =
        constants.iter().map(|(name, value)| (*name, (std::slice::from_ref(value), false)));
    object.patch_map_data(constants.collect())?;
    let is_supported = |feature| aya::sys::is_btf_feature_supported(feature).unwrap_or(false);
    let btf = object.fixup_and_sanitize_btf(|| Some(is_supported))?;
    let btf = btf.context("the object has no types (BTF)")?;
    let bytes = btf.to_bytes();
    let types = system::load_types(&bytes).context("the kernel refused the object's types")?;

    let maps = object.maps.iter().map(|(name, map)| {
        let made = make_map(map).with_context(|| format!("making map {name}"))?;
        Ok((name.clone(), made, map.clone()))
    });
    let maps = maps.collect::<Result<Vec<_>>>()?;
    let text: HashSet<usize> = object.functions.keys().map(|(section, _)| *section).collect();
    let known = maps.iter().map(|(name, fd, map)| (name.as_str(), fd.as_raw_fd(), map));
    object.relocate_maps(known, &text)?;
    // Identify functions by BTF type ID, because linking changes their offsets.
    let names = object.functions.values().filter_map(|function| {
        let id = function.func_info.func_info.first()?.type_id;
        Some((id, short(&function.name).to_owned()))
    });
    let names: BTreeMap<u32, String> = names.collect();
    object.relocate_calls(&text)?;
    object.sanitize_functions(|| true);

    let granularity = granularity(&release()?)?;
    let programs: BTreeMap<_, _> = object.programs.iter().collect();
    let mut kept = BTreeSet::new();
    for (name, program) in programs {
        let function = &object.functions[&program.function_key()];
        let (kind, attach_type, flags) = kind(&program.section).with_context(|| name.clone())?;
        let functions = function.func_info.func_info_bytes();
        let lines = function.line_info.line_info_bytes();
        let mut program = system::Program {
            kind,
            attach_type,
            flags,
            license: &program.license,
            instructions: &function.instructions,
            types: types.as_fd(),
            functions: (&functions, function.func_info_rec_size),
            lines: (&lines, function.line_info_rec_size),
        };
        let (mut result, mut log) = system::verify(&program, 4);
        if flags & HAS_FRAGS != 0 && log.is_empty() && is_invalid(&result) {
            // The kernel does not know that flag, and the agent leaves it out then.
            program.flags &= !HAS_FRAGS;
            (result, log) = system::verify(&program, 4);
        }
        let all: Vec<u32> = function.func_info.func_info.iter().map(|info| info.type_id).collect();
        let (left, refused) = match result {
            Ok(program) => (system::functions(program.as_fd(), all.len())?, None),
            Err(error) => {
                // Verify again to get the trace that leads to the error.
                let (_, trace) = system::verify(&program, 1);
                eprintln!("the verifier on {name}, {variant}:\n{}", tail(&trace, 60));
                (all.clone(), Some(format!("{error}: {}", conclusion(&log))))
            }
        };
        // The first function is the program itself.
        kept.extend(left.iter().skip(1).filter_map(|id| names.get(id)).cloned());
        let own: BTreeMap<u32, u32> =
            left.into_iter().zip(depths(&log).unwrap_or_default()).collect();
        let frame = |id: &u32| own.get(id).map_or(0, |depth| granularity.frame(*depth));
        let frames: Vec<u32> = all.iter().map(frame).collect();
        let calls = Calls::of(&function.instructions);
        let deepest = calls.deepest(&frames);
        let chain = deepest.functions.iter().map(|&at| {
            let name = names.get(&all[at]).map_or("?", String::as_str);
            format!("{name}:{}", frames[at])
        });
        let chain: Vec<String> = chain.collect();
        report(Figures {
            program: name.clone(),
            variant: variant.to_owned(),
            walked: walked(&log).unwrap_or(0),
            stack: deepest.bytes,
            before_tail_call: calls.before_tail_call(&frames),
            chain: chain.join(">"),
            refused,
        });
    }
    Ok(kept)
}

/// The release of the running kernel: `6.1.0-50-cloud-amd64`.
pub fn release() -> Result<String> {
    let release =
        fs::read_to_string("/proc/sys/kernel/osrelease").context("the kernel's release")?;
    Ok(release.trim().to_owned())
}

/// The multiple that stack frame sizes are rounded up to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Granularity(u32);

/// The interpreter's 32 bytes before Linux 6.8, and the JIT's 16 bytes since.
fn granularity(release: &str) -> Result<Granularity> {
    let mut numbers = release.split(['.', '-', '+']).map(str::parse::<u32>);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        bail!("invalid kernel release {release}")
    };
    Ok(Granularity(if (major, minor) < (6, 8) { 32 } else { 16 }))
}

impl Granularity {
    fn frame(self, depth: u32) -> u32 {
        let least = if self.0 == 32 { 1 } else { 0 };
        depth.max(least).next_multiple_of(self.0)
    }
}

fn is_invalid(result: &io::Result<OwnedFd>) -> bool {
    result.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL))
}

/// `processed 3417 insns (limit 1000000) …`.
pub fn walked(log: &str) -> Option<u32> {
    behind(log, "processed ")?.parse().ok()
}

/// A number for each function: `stack depth 176+0+24`, or in Linux 7.3 lines like `subprog 1 (arp) … stack 48`.
pub fn depths(log: &str) -> Option<Vec<u32>> {
    match behind(log, "stack depth ")? {
        "max" => {
            let functions = log.lines().filter(|line| line.starts_with("subprog "));
            functions.map(|line| line.rsplit_once(" stack ")?.1.trim().parse().ok()).collect()
        }
        sum => sum.split('+').map(|depth| depth.parse().ok()).collect(),
    }
}

fn behind<'a>(log: &'a str, words: &str) -> Option<&'a str> {
    let line = log.lines().find_map(|line| line.trim().strip_prefix(words))?;
    line.split_whitespace().next()
}

/// The last component of a mangled name. Other names are returned unchanged.
fn short(name: &str) -> &str {
    let Some(mut rest) = name.strip_prefix("_ZN") else { return name };
    let mut last = name;
    loop {
        let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let Ok(length) = rest[..digits].parse::<usize>() else { return last };
        let Some(part) = rest.get(digits..digits + length) else { return last };
        // The last one is a hash.
        if part.len() != 17 || !part.starts_with('h') {
            last = part;
        }
        rest = &rest[digits + length..];
    }
}

/// The last log line, ignoring statistics.
fn conclusion(log: &str) -> &str {
    let statistics = ["verification time", "stack depth", "subprog ", "processed "];
    let output = log.lines().filter(|line| !line.trim().is_empty());
    let mut output = output.filter(|line| !statistics.iter().any(|start| line.starts_with(start)));
    output.next_back().unwrap_or("empty verifier log")
}

fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.trim_end().lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

fn make_map(map: &aya_obj::Map) -> Result<OwnedFd> {
    let inner = map.inner().map(|inner| make_map(&inner)).transpose()?;
    let kind = map.map_type();
    let is_large = [
        bpf_map_type::BPF_MAP_TYPE_HASH,
        bpf_map_type::BPF_MAP_TYPE_LRU_HASH,
        bpf_map_type::BPF_MAP_TYPE_LPM_TRIE,
        bpf_map_type::BPF_MAP_TYPE_PERCPU_HASH,
        bpf_map_type::BPF_MAP_TYPE_LRU_PERCPU_HASH,
    ]
    .iter()
    .any(|large| *large as u32 == kind);
    let read_only = map.section_kind() == EbpfSectionKind::Rodata;
    let made = system::make_map(&system::Map {
        kind,
        key_size: map.key_size(),
        value_size: map.value_size(),
        max_entries: if is_large { map.max_entries().min(ELEMENTS) } else { map.max_entries() },
        flags: map.map_flags() | if read_only { READ_ONLY } else { 0 },
        inner: inner.as_ref().map_or(0, |inner| inner.as_raw_fd() as u32),
    })?;
    if !map.data().is_empty() {
        system::fill(made.as_fd(), map.data(), read_only).context("filling it")?;
    }
    Ok(made)
}

/// The kernel's program type, attach type and flags for a section.
fn kind(section: &ProgramSection) -> Result<(u32, u32, u32)> {
    Ok(match section {
        ProgramSection::Xdp { frags, .. } => {
            let flags = if *frags { HAS_FRAGS } else { 0 };
            (bpf_prog_type::BPF_PROG_TYPE_XDP as u32, bpf_attach_type::BPF_XDP as u32, flags)
        }
        ProgramSection::SchedClassifier => (bpf_prog_type::BPF_PROG_TYPE_SCHED_CLS as u32, 0, 0),
        ProgramSection::CgroupSockAddr { attach_type } => {
            let attach_type = bpf_attach_type::from(*attach_type) as u32;
            (bpf_prog_type::BPF_PROG_TYPE_CGROUP_SOCK_ADDR as u32, attach_type, 0)
        }
        other => bail!("unsupported program type {other:?}"),
    })
}
