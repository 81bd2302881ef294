//! Keeps the verified programs pinned, so that a restarted agent of the same build skips the verifier.
//!
//! The verifier takes seconds on a slow or busy host. The election starts after it, so a short Lease would expire
//! meanwhile, and its addresses would move.
//!
//! The pins lie in the directory of the maps that the programs use, and are removed with it.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::programs::{Program, ProgramError, SchedClassifier, Xdp};
use aya_obj::programs::XdpAttachType;
use tracing::debug;

use super::object::{EGRESS, Hook, TC, XDP, fingerprint};
use super::pins::{entries, object_directories, object_directory, remove_tree};
use super::{sys, trace};

/// How the name of a variant's directory begins.
const IPV4: &str = "ipv4";
const DUAL_STACK: &str = "dual_stack";

/// The global variables that differ between loads of one object on one kernel.
#[derive(Clone, Copy)]
pub(super) struct Variant {
    pub(super) has_ipv6: bool,
    pub(super) has_tail_calls: bool,
}

impl Variant {
    /// The directory, below the map directory `maps`, in which this variant of the programs is pinned for the next
    /// agent to reuse. Returns `None` while tracing, because each load then has a log of its own.
    fn directory(self, maps: &Path) -> Option<PathBuf> {
        if trace::is_enabled() {
            return None;
        }

        let family = if self.has_ipv6 { DUAL_STACK } else { IPV4 };
        let suffix = if self.has_tail_calls { "" } else { "_without_tail_calls" };
        Some(object_directory(maps, &fingerprint()).join(format!("{family}{suffix}")))
    }
}

/// Whether a previous agent, of any build, has pinned programs without IPv6 beside the maps in `maps`.
pub(super) fn has_ipv4_only_programs(maps: &Path) -> bool {
    // Each build has a directory, with a subdirectory for the variant of the programs that it has loaded.
    for build in object_directories(maps) {
        for variant in entries(&build) {
            let name = variant.file_name().and_then(|name| name.to_str());
            if name.is_some_and(|name| name.starts_with(IPV4)) {
                return true;
            }
        }
    }
    false
}

/// The unloaded programs for which pinned ones were substituted. Only they can be loaded again.
pub(super) type Originals = BTreeMap<&'static str, Program>;

/// Replaces the unloaded ingress (for `hook`) and egress programs with the copies that a previous agent of this build
/// has pinned, which skips the verifier. Returns the replaced programs. One without a pin stays as it is.
pub(super) fn swap_in_pinned(
    programs: &mut Ebpf,
    hook: Hook,
    variant: Variant,
    maps: &Path,
) -> Originals {
    let mut originals = Originals::new();
    let Some(directory) = variant.directory(maps) else { return originals };

    let ingress = if hook == Hook::Xdp { XDP } else { TC };
    for name in [ingress, EGRESS] {
        let Some(program) = programs.program_mut(name) else { continue };
        match open(name, &directory.join(name)) {
            Ok(pinned) => {
                let original = std::mem::replace(program, pinned);
                originals.insert(name, original);
            }
            Err(error) => debug!(%error, program = name, "found no verified program to reuse"),
        }
    }
    originals
}

/// Opens a pinned program as the type that its `name` implies: XDP or TC.
fn open(name: &str, pin: &Path) -> Result<Program, ProgramError> {
    if name == XDP {
        Xdp::from_pin(pin, XdpAttachType::Interface).map(Program::Xdp)
    } else {
        SchedClassifier::from_pin(pin).map(Program::SchedClassifier)
    }
}

/// Pins the programs that are loaded, in place of any earlier ones.
pub(super) fn pin(programs: &Ebpf, variant: Variant, maps: &Path) {
    if let Err(error) = replace_pins(programs, variant, maps) {
        debug!(%error, "failed to pin the programs; the next agent will verify them again");
    }
}

/// Removes the pinned programs of this build, in all variants, and pins those that are loaded now.
fn replace_pins(programs: &Ebpf, variant: Variant, map_directory: &Path) -> io::Result<()> {
    let all_variants = object_directory(map_directory, &fingerprint());
    remove_tree(&all_variants)?;
    std::fs::create_dir_all(&all_variants)?;

    // There is no directory if the programs' debug tracing is on. Each load then has a log of its own, so the next
    // agent could not reuse them.
    let Some(directory) = variant.directory(map_directory) else { return Ok(()) };
    std::fs::create_dir(&directory)?;

    for name in [XDP, TC, EGRESS] {
        // Only a loaded program has a descriptor.
        if let Some(program) = programs.program(name)
            && let Ok(fd) = program.fd()
        {
            sys::pin(&directory.join(name), fd.as_fd())?;
        }
    }
    Ok(())
}
