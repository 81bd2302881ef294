//! Loads the embedded eBPF object.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

use aya::maps::MapError;
use aya::programs::{CgroupSockAddr, Program, ProgramError, ProgramType, SchedClassifier, Xdp};
use aya::sys::{BpfHelper, SyscallError, is_helper_supported};
use aya::{Ebpf, EbpfLoader};
use kube_vip_base::ipv6_stages;
use kube_vip_common::event::Event;
use tracing::debug;

use super::flow_tables::{FlowTables, sizes};
use super::layout::{Elements, Layout, Types};
use super::maps::{self, Maps, map_fd};
use super::signal_mask::with_signals_blocked;
use super::sys::{self, MapInfo, map_info};
use super::trace;
use super::verified::{self, Originals, Variant};
use super::{capture, context_tags};
use crate::config::Limits;
use crate::linux::memory;

/// Compression saves three quarters of a megabyte.
static COMPRESSED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/programs.deflate"));

pub(crate) const XDP: &str = "kube_vip_xdp";
/// A small XDP program that needs the same kernel features as the balancer.
const XDP_FEATURE_PROBE: &str = "kube_vip_check";
pub(super) const TC: &str = "kube_vip_tc";
pub(super) const EGRESS: &str = "kube_vip_egress";
const BRIDGE_PORT: &str = "kube_vip_port";

/// The hook whose balancer is verified at once. The other one is loaded when it is first used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Native or generic XDP.
    Xdp,
    /// TC ingress.
    Tc,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    fn program(self) -> &'static str {
        if self == Self::Ingress { TC } else { EGRESS }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("this kube-vip was built without its eBPF programs; build it with `cargo xtask build`")]
    Empty,
    #[error("failed to load the eBPF programs")]
    Aya(#[from] aya::EbpfError),
    #[error("failed to load program {name}: {said}")]
    Program {
        name: &'static str,
        /// The kernel's error, with the verifier's conclusion.
        said: String,
    },
    #[error("failed to load program {XDP}: the kernel lacks multi-buffer XDP (xdp.frags)")]
    Frames,
    #[error("failed to load program {XDP}: the kernel cannot combine tail calls and subprograms")]
    TailCalls,
    /// The kernel cannot verify global functions.
    #[error(
        "failed to load program {0}: the kernel has no BTF; use one with \
         CONFIG_DEBUG_INFO_BTF=y, or a 64-bit Linux 6.8 or later"
    )]
    NoBtf(&'static str),
    /// The object is from another version.
    #[error("the eBPF object has no {0}")]
    Missing(&'static str),
    #[error("failed to prepare the eBPF maps")]
    Mirror(#[source] crate::drivers::dataplane::SyncError),
    #[error("map {name} has an unexpected type")]
    Map { name: &'static str, source: MapError },
}

impl From<sys::SysError> for LoadError {
    fn from(error: sys::SysError) -> Self {
        Self::Mirror(error.into())
    }
}

/// The loaded programs with their maps. Dropping it detaches what is not pinned.
pub struct Object {
    /// The programs; the maps have been taken out.
    pub programs: Ebpf,
    pub maps: Maps,
    /// Whether the XDP program can tail-call the next instance's program.
    pub(crate) has_tail_calls: bool,
    unloaded_originals: Originals,
}

impl Object {
    /// Loads the programs, reusing the maps that are pinned in `pins`.
    ///
    /// Needs Linux 5.10, for inner maps of different sizes.
    ///
    /// # Errors
    ///
    /// The kernel rejected a map or program. The caller must remove any new pins.
    pub fn load(limits: &Limits, pins: Option<&PathBuf>) -> Result<Self, LoadError> {
        Self::load_for(Hook::Xdp, limits, pins)
    }

    /// Loads the programs, reusing the maps that are pinned in `pins`. Only the balancer for `hook` (XDP or TC) is
    /// verified now, and the other on first use. If the kernel lacks multi-buffer XDP, tries again without that.
    pub fn load_for(
        hook: Hook,
        limits: &Limits,
        pins: Option<&PathBuf>,
    ) -> Result<Self, LoadError> {
        match Self::load_object(&embedded_elf()?, hook, limits, pins) {
            // `Frames` means that the kernel lacks multi-buffer XDP (`xdp.frags`).
            Err(LoadError::Frames) => {
                Self::load_object(&without_frags(&embedded_elf()?), hook, limits, pins)
            }
            result => result,
        }
    }

    /// Like [`load`](Self::load), for kernels before 5.18, which lack multi-buffer XDP.
    pub fn load_without_frags(limits: &Limits, pins: Option<&PathBuf>) -> Result<Self, LoadError> {
        Self::load_from(&without_frags(&embedded_elf()?), limits, pins)
    }

    /// Like [`load`](Self::load), from another ELF object with the same programs and maps.
    pub fn load_from(
        object: &[u8],
        limits: &Limits,
        pins: Option<&PathBuf>,
    ) -> Result<Self, LoadError> {
        Self::load_object(object, Hook::Xdp, limits, pins)
    }

    /// Loads the programs of an ELF `object`. If the kernel cannot combine tail calls and subprograms, tries again
    /// without tail calls, which only serve to chain the XDP programs of several kube-vip instances.
    fn load_object(
        object: &[u8],
        hook: Hook,
        limits: &Limits,
        pins: Option<&PathBuf>,
    ) -> Result<Self, LoadError> {
        let variant = Variant { has_ipv6: limits.ipv6, has_tail_calls: true };
        match Self::load_variant(object, limits, pins, hook, variant) {
            Err(LoadError::TailCalls) => {
                let without_tail_calls = Variant { has_tail_calls: false, ..variant };
                Self::load_variant(object, limits, pins, hook, without_tail_calls)
            }
            result => result,
        }
    }

    /// Creates the maps of an ELF `object`, or reopens those in the directory `pins`. Then loads the ingress program
    /// for `hook` and the egress program into the kernel, with the features that `variant` selects.
    fn load_variant(
        object: &[u8],
        limits: &Limits,
        pins: Option<&PathBuf>,
        hook: Hook,
        variant: Variant,
    ) -> Result<Self, LoadError> {
        let Variant { has_ipv6, has_tail_calls } = variant;
        let mut loader = loader(limits);
        set_flag(&mut loader, "HAS_TAIL_CALLS", has_tail_calls);
        if let Some(pins) = pins {
            set_map_pin_paths(&mut loader, pins);
        }
        let mut programs = loader.load(&strip_unused_ipv6(object, has_ipv6))?;

        // Skip the verifier by swapping in the programs that a previous agent of this build has pinned. Keep the
        // originals, because reordering a TC hook needs a fresh copy, which cannot be loaded from a pin.
        let unloaded_originals = match pins {
            Some(pins) => verified::swap_in_pinned(&mut programs, hook, variant, pins),
            None => Originals::new(),
        };

        let flow_tables = Arc::new(FlowTables::new(&programs, limits, pins)?);
        load_programs_and_install_tables(&mut programs, hook, &flow_tables)?;

        // If tracing is on, pass the programs' trace records to the log.
        trace::forward(&mut programs);
        let maps = Maps::take(&mut programs, flow_tables)?;

        // A table grows by moving to a new map. Open descriptors would keep the first map allocated.
        if limits.grows {
            close_initial_flow_tables(&mut programs);
        }

        // Loading has left freed heap memory behind. Give it back to the operating system.
        memory::return_freed();
        Ok(Self { maps, programs, has_tail_calls, unloaded_originals })
    }

    /// Lets the next agent reuse the programs, which were loaded with `limits` and the maps in `maps`.
    pub(crate) fn pin_programs(&self, limits: &Limits, maps: &Path) {
        let variant = Variant { has_ipv6: limits.ipv6, has_tail_calls: self.has_tail_calls };
        verified::pin(&self.programs, variant, maps);
    }

    /// Loads the XDP program on first use.
    pub fn xdp(&mut self) -> Result<&mut Xdp, LoadError> {
        let program = xdp(&mut self.programs)?;
        if program.fd().is_err() {
            with_signals_blocked(|| load_xdp(program))?;
        }
        Ok(program)
    }

    pub(crate) fn is_xdp_loaded(&self) -> bool {
        self.programs.program(XDP).is_some_and(|program| program.fd().is_ok())
    }

    /// Loads a socket program on first use, since a host without cgroups needs none.
    pub(crate) fn socket(&mut self, name: &'static str) -> Result<&mut CgroupSockAddr, LoadError> {
        let program = self.programs.program_mut(name).ok_or(LoadError::Missing(name))?;
        let program: &mut CgroupSockAddr =
            program.try_into().map_err(|error| load_error(name, &error))?;

        match with_signals_blocked(|| program.load()) {
            Ok(()) | Err(ProgramError::AlreadyLoaded) => Ok(program),
            Err(error) => Err(load_error(name, &error)),
        }
    }

    /// The TC egress program.
    pub fn egress(&mut self) -> Result<&mut SchedClassifier, LoadError> {
        self.classifier(Direction::Egress)
    }

    /// The TC ingress program.
    pub fn tc(&mut self) -> Result<&mut SchedClassifier, LoadError> {
        self.classifier(Direction::Ingress)
    }

    /// Returns the TC program for ingress or egress, loading it on first use.
    pub(crate) fn classifier(
        &mut self,
        direction: Direction,
    ) -> Result<&mut SchedClassifier, LoadError> {
        self.load_classifier(direction.program())
    }

    /// Makes the next use of the TC program for `direction` load a new copy of it into the kernel. Existing links keep
    /// running the present copy.
    pub(crate) fn unload_classifier(&mut self, direction: Direction) -> Result<(), LoadError> {
        let name = direction.program();
        // The present copy may have been opened from a previous agent's pin, and then has no instructions to load. In
        // that case, `unloaded_originals` has the same program as it was parsed from the ELF object.
        if let Some(original) = self.unloaded_originals.remove(name)
            && let Some(program) = self.programs.program_mut(name)
        {
            *program = original;
            return Ok(());
        }

        self.classifier(direction)?.unload().map_err(|error| load_error(name, &error))
    }

    pub(crate) fn bridge_port(&mut self) -> Result<&mut SchedClassifier, LoadError> {
        self.load_classifier(BRIDGE_PORT)
    }

    /// Returns the TC program with this name, loading it on first use.
    fn load_classifier(&mut self, name: &'static str) -> Result<&mut SchedClassifier, LoadError> {
        let program = self.programs.program_mut(name).ok_or(LoadError::Missing(name))?;
        let program: &mut SchedClassifier =
            program.try_into().map_err(|error| load_error(name, &error))?;
        if program.fd().is_err() {
            with_signals_blocked(|| load_tc(name, program))?;
        }
        Ok(program)
    }
}

/// The verifier's error if it cannot combine tail calls and subprograms.
const NO_TAIL_CALLS: &str = "tail_calls are not allowed";

/// The verifier's error if the kernel has no BTF (kernel/bpf/btf.c, `btf_is_prog_ctx_type`).
const NO_BTF: &str = "btf_vmlinux is malformed";

/// Makes the loader pin the maps in `directory`, or reopen those that are pinned there already.
fn set_map_pin_paths(loader: &mut EbpfLoader<'_>, directory: &Path) {
    loader.map_pin_path(capture::SECTION, directory.join(capture::PIN));
    for name in maps::names() {
        share_map(loader, name, directory.join(name));
    }
}

/// Makes the loader pin a map at `pin`, or reopen the one that is there. aya refuses that unless it expects its size.
pub(super) fn share_map(loader: &mut EbpfLoader<'_>, name: &'static str, pin: PathBuf) {
    if let Ok(pinned) = sys::RawMap::open_pinned(&pin, name) {
        loader.map_max_entries(name, pinned.info.max_entries);
    }
    loader.map_pin_path(name, pin);
}

/// Loads the ingress program for `hook` and the egress program into the kernel. Installing the flow tables mostly waits
/// for the kernel, so another thread does that while the verifier works.
fn load_programs_and_install_tables(
    programs: &mut Ebpf,
    hook: Hook,
    flow_tables: &FlowTables,
) -> Result<(), LoadError> {
    thread::scope(|scope| {
        let installer = scope.spawn(|| flow_tables.install());
        with_signals_blocked(|| load_ingress_and_egress(programs, hook))?;

        let installed = installer.join().unwrap_or_else(|panic| resume_unwind(panic));
        installed.map_err(LoadError::from)
    })
}

/// Closes the object's descriptors of the flow tables. A table grows by moving to a new map, and these descriptors
/// would keep the first map allocated.
fn close_initial_flow_tables(programs: &mut Ebpf) {
    for (_, spec) in sizes::all() {
        drop(programs.take_map(spec.name));
    }
}

/// The programs that are verified at startup.
struct StartupPrograms<'a> {
    xdp: &'a mut Xdp,
    /// Only for [`Hook::Tc`].
    tc_ingress: Option<&'a mut SchedClassifier>,
    egress: &'a mut SchedClassifier,
}

impl<'a> StartupPrograms<'a> {
    /// Borrows the programs that are loaded at startup: the egress program, and the load-balancing program for `hook`.
    ///
    /// If `hook` is TC, a small probe takes the place of the XDP program. Loading it shows which XDP features the
    /// kernel has.
    fn borrow_from(programs: &'a mut Ebpf, hook: Hook) -> Result<Self, LoadError> {
        let xdp_name = if hook == Hook::Xdp { XDP } else { XDP_FEATURE_PROBE };

        // Only this iterator can borrow several programs mutably at once.
        let mut xdp = None;
        let mut tc_ingress = None;
        let mut egress = None;
        for (name, program) in programs.programs_mut() {
            match program {
                Program::Xdp(program) if name == xdp_name => xdp = Some(program),
                Program::SchedClassifier(program) => match name {
                    EGRESS => egress = Some(program),
                    TC if hook == Hook::Tc => tc_ingress = Some(program),
                    _ => {}
                },
                _ => {}
            }
        }

        Ok(Self {
            xdp: xdp.ok_or(LoadError::Missing(xdp_name))?,
            tc_ingress,
            egress: egress.ok_or(LoadError::Missing(EGRESS))?,
        })
    }
}

/// Loads the ingress programs for `hook` and the egress program into the kernel. The egress program is loaded in
/// another thread, so that the verifier checks it in parallel.
fn load_ingress_and_egress(programs: &mut Ebpf, hook: Hook) -> Result<(), LoadError> {
    let StartupPrograms { xdp, tc_ingress, egress } = StartupPrograms::borrow_from(programs, hook)?;

    thread::scope(|scope| {
        let egress_thread = scope.spawn(|| load_tc(EGRESS, egress));

        let mut ingress_result = load_xdp(xdp);
        if ingress_result.is_ok()
            && let Some(tc_ingress) = tc_ingress
        {
            ingress_result = load_tc(TC, tc_ingress);
        }

        let egress_result = egress_thread.join().unwrap_or_else(|panic| resume_unwind(panic));
        ingress_result.and(egress_result)
    })
}

/// Loads a TC program into the kernel, unless it is loaded already.
fn load_tc(name: &'static str, program: &mut SchedClassifier) -> Result<(), LoadError> {
    if program.fd().is_ok() {
        return Ok(());
    }
    program.load().map_err(|error| load_error(name, &error))
}

/// Loads an XDP program into the kernel, unless it is loaded already. A kernel that lacks multi-buffer XDP yields
/// [`LoadError::Frames`], and one that cannot combine tail calls and subprograms [`LoadError::TailCalls`], so that the
/// caller can try again without that feature.
fn load_xdp(program: &mut Xdp) -> Result<(), LoadError> {
    if program.fd().is_ok() {
        return Ok(());
    }
    let Err(error) = program.load() else { return Ok(()) };

    if let ProgramError::LoadError { io_error, verifier_log } = &error {
        let log = verifier_log.to_string();
        // A kernel that does not know the multi-buffer flag rejects it before the verifier runs, and so writes no log.
        if io_error.raw_os_error() == Some(libc::EINVAL) && log.is_empty() {
            return Err(LoadError::Frames);
        }
        if log.contains(NO_TAIL_CALLS) {
            return Err(LoadError::TailCalls);
        }
    }
    Err(load_error(XDP, &error))
}

/// Creates the maps with `loader`, installs the flow tables, and loads only the XDP program into the kernel, without
/// multi-buffer support.
pub(crate) fn load_xdp_alone(
    loader: &mut EbpfLoader<'_>,
    has_ipv6: bool,
) -> Result<Ebpf, LoadError> {
    set_flag(loader, "HAS_IPV6", has_ipv6);
    let object = without_frags(&embedded_elf()?);
    let mut programs = loader.load(&strip_unused_ipv6(&object, has_ipv6))?;

    FlowTables::new(&programs, &Limits::default(), None)?.install()?;
    let program = xdp(&mut programs)?;
    with_signals_blocked(|| load_xdp(program))?;
    Ok(programs)
}

/// The object as it is for both IP versions, or else without its IPv6 stages.
fn strip_unused_ipv6(object: &[u8], has_ipv6: bool) -> Cow<'_, [u8]> {
    if has_ipv6 {
        return Cow::Borrowed(object);
    }
    // An invalid object is left to aya, whose error names the cause.
    ipv6_stages::unlink(object).map_or(Cow::Borrowed(object), Cow::Owned)
}

/// Returns a copy of the ELF object without multi-buffer XDP, which aya enables for programs in a section named
/// `xdp.frags`. Each occurrence of that name becomes `xdp`, padded to the same length so that no offset changes.
fn without_frags(object: &[u8]) -> Vec<u8> {
    const NAME: &[u8] = b"xdp.frags\0";
    const PLAIN: &[u8] = b"xdp\0\0\0\0\0\0\0";

    let mut renamed = object.to_vec();
    for (offset, bytes) in object.windows(NAME.len()).enumerate() {
        if bytes == NAME {
            renamed[offset..offset + NAME.len()].copy_from_slice(PLAIN);
        }
    }
    renamed
}

/// The ELF object; empty if the build had none.
pub(super) fn embedded() -> Vec<u8> {
    miniz_oxide::inflate::decompress_to_vec(COMPRESSED).unwrap_or_default()
}

/// The embedded ELF object with the eBPF programs. For a kernel without BTF, its context parameters get the BTF tags
/// that the verifier then needs.
fn embedded_elf() -> Result<Vec<u8>, LoadError> {
    let object = embedded();
    if object.is_empty() {
        return Err(LoadError::Empty);
    }

    if context_tags::are_needed()
        && let Some(tagged) = context_tags::add(&object)
    {
        return Ok(tagged);
    }
    Ok(object)
}

/// Creates an eBPF loader that sizes the maps for `limits`, and tells the programs which optional features to use.
fn loader<'a>(limits: &Limits) -> EbpfLoader<'a> {
    let mut loader = EbpfLoader::new();
    trace::configure(&mut loader);
    for (name, size) in maps::configured_sizes(limits) {
        loader.map_max_entries(name, size);
    }

    // Leaving out IPv6 halves the verifier's work, which saves half a second at startup.
    set_flag(&mut loader, "HAS_IPV6", limits.ipv6);

    // The socket programs may call `bpf_set_retval` only if the kernel has that helper.
    let has_set_retval =
        is_helper_supported(ProgramType::CgroupSockAddr, BpfHelper::BPF_FUNC_set_retval);
    set_flag(&mut loader, "HAS_SET_RETVAL", has_set_retval.unwrap_or(false));
    loader
}

/// Overrides a boolean global variable of the programs.
pub(super) fn set_flag(loader: &mut EbpfLoader<'_>, name: &'static str, is_set: bool) {
    let value = if is_set { &1_u8 } else { &0 };
    let must_exist = false;
    loader.override_global(name, value, must_exist);
}

/// Reads the key and value fields of this build's maps from the embedded object's BTF. `info` looks up a map's
/// properties, which include its BTF type ids, by name.
pub(crate) fn layout_of(info: impl Fn(&str) -> Option<MapInfo>) -> Layout {
    let mut layout = Layout::default();
    let object = embedded();
    let Some(types) = Types::of(&object) else { return layout };

    for name in maps::names() {
        if let Some(info) = info(name)
            && let Some(key) = types.fields(info.btf_key_type_id)
            && let Some(value) = types.fields(info.btf_value_type_id)
        {
            layout.maps.insert(name.to_owned(), Elements { key, value });
        }
    }
    layout
}

/// This build's maps without programs, for comparison with pinned ones. Each has one element, because full-size
/// copies would double the agent's memory.
pub(crate) struct TemplateMaps {
    maps: Ebpf,
    sizes: BTreeMap<&'static str, u32>,
}

impl TemplateMaps {
    /// Creates this build's maps without loading any program, for comparison with pinned ones. To save memory, the maps
    /// that `limits` sizes get only one element, and their real sizes are remembered separately.
    pub(crate) fn create(limits: &Limits) -> Result<Self, LoadError> {
        let sizes: BTreeMap<_, _> = maps::configured_sizes(limits).collect();
        let mut loader = loader(limits);
        for name in sizes.keys() {
            loader.map_max_entries(name, 1);
        }
        Ok(Self { maps: loader.load(&embedded_elf()?)?, sizes })
    }

    /// The map's properties at its configured size.
    pub(crate) fn info(&self, name: &str) -> Option<MapInfo> {
        let mut info = map_info(map_fd(&self.maps, name)?, "a new map").ok()?;
        info.max_entries = self.sizes.get(name).copied().unwrap_or(info.max_entries);
        Some(info)
    }

    pub(crate) fn layout(&self) -> Layout {
        layout_of(|name| self.info(name))
    }
}

/// Converts aya's error for the program `name` to a one-line [`LoadError`]. Missing kernel BTF and missing privileges
/// each get an error of their own. The full verifier log goes to the debug log.
pub(crate) fn load_error(name: &'static str, error: &ProgramError) -> LoadError {
    let ProgramError::LoadError { io_error, verifier_log } = error else {
        let message = error.to_string();
        return LoadError::Program { name, said: message };
    };

    let log = verifier_log.to_string();
    debug!(program = name, %log, "verification failed");
    // Missing kernel BTF is the cause only if the programs have no `arg:ctx` tags, which make up for it.
    if log.contains(NO_BTF) && !context_tags::are_needed() {
        return LoadError::NoBtf(name);
    }

    // Without a log, these errors mean missing privileges. The verifier returns `EACCES` too, but with a log.
    if log.is_empty()
        && let Some(errno @ (libc::EPERM | libc::EACCES)) = io_error.raw_os_error()
    {
        let io_error = io::Error::from_raw_os_error(errno);
        let error = SyscallError { call: "bpf_prog_load", io_error };
        return LoadError::Aya(ProgramError::from(error).into());
    }

    let kernel_message = describe_rejection(io_error, &log);
    LoadError::Program { name, said: kernel_message }
}

/// Describes why the kernel rejected a program: its error, the last message of the `verifier_log`, and advice if a lack
/// of memory is or may be the cause.
fn describe_rejection(io_error: &io::Error, verifier_log: &str) -> String {
    if io_error.raw_os_error() == Some(libc::ENOMEM) {
        let remedy =
            "raise the memory limit, since the kernel's verifier briefly needs more than the agent";
        return format!("{io_error}; {remedy}");
    }

    let conclusion = conclusion(verifier_log).unwrap_or("no verifier log");
    let mut message = format!("{io_error}: {conclusion}");
    // A verifier that is short of memory can also reject a valid program.
    if let Some(limit_bytes) = memory::tight_limit() {
        let mebibytes = limit_bytes >> 20;
        message += &format!("; the memory limit of {mebibytes} MiB may be the cause, so raise it");
    }
    message
}

/// The last line of a verifier log before its statistics.
fn conclusion(log: &str) -> Option<&str> {
    const STATISTICS: [&str; 4] = ["verification time", "stack depth", "subprog ", "processed "];

    let is_statistic = |line: &str| STATISTICS.iter().any(|prefix| line.starts_with(prefix));
    log.lines().rfind(|line| !line.is_empty() && !is_statistic(line))
}

pub(crate) fn xdp(programs: &mut Ebpf) -> Result<&mut Xdp, LoadError> {
    let program = programs.program_mut(XDP).ok_or(LoadError::Missing(XDP))?;
    program.try_into().map_err(|error| load_error(XDP, &error))
}

/// Distinguishes the programs of this build from those of another.
pub(crate) fn fingerprint() -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(COMPRESSED);
    format!("{:016x}", hasher.finish())
}

/// Parses a record of the `EVENTS` ring buffer.
pub fn event(bytes: &[u8]) -> Option<Event> {
    sys::read(bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    /// The instructions that the verifier gets for a program.
    fn linked_instructions(name: &str, has_ipv6: bool) -> usize {
        let mut object = aya_obj::Object::parse(&strip_unused_ipv6(&embedded(), has_ipv6)).unwrap();
        let sections: HashSet<usize> =
            object.functions.keys().map(|(section, _)| *section).collect();
        object.relocate_calls(&sections).unwrap();

        object.functions[&object.programs[name].function_key()].instructions.len()
    }

    #[test]
    fn a_balancer_without_ipv6_has_little_more_than_half_the_instructions() {
        for name in [XDP, TC] {
            let dual_stack = linked_instructions(name, true);
            let ipv4 = linked_instructions(name, false);
            assert!(ipv4 < dual_stack / 10 * 6, "{name}: {ipv4} of {dual_stack}");
        }
    }
}
