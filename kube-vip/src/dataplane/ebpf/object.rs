//! The kernel programs this agent carries inside, and how they are loaded.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread;

use aya::maps::MapError;
use aya::programs::{CgroupSockAddr, Program, ProgramError, ProgramType, SchedClassifier, Xdp};
use aya::sys::{BpfHelper, is_helper_supported};
use aya::{Ebpf, EbpfLoader};
use kube_vip_common::event::Event;
use tracing::debug;

use super::context_tags;
use super::layout::{Elements, Layout, Types};
use super::maps::{self, MAP_NAMES, Maps, map_fd};
use super::signal_mask::undisturbed;
use super::sys::{self, MapInfo, map_info};
use crate::config::Limits;
use crate::host::memory;

/// The ELF object, aligned as its parser needs.
pub(crate) static OBJECT: &[u8] = aya::include_bytes_aligned!(env!("KUBE_VIP_EBPF_OBJECT"));

/// Name of the XDP program.
pub(crate) const XDP: &str = "kube_vip_xdp";
/// Name of the small one that needs the same kernel features.
const CHECK: &str = "kube_vip_check";
/// Name of the TC ingress program.
const TC: &str = "kube_vip_tc";
/// Name of the TC egress program.
const EGRESS: &str = "kube_vip_egress";

/// The hook whose balancer is verified at once. The other one is loaded when it is first used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Native or generic XDP.
    Xdp,
    /// TC ingress.
    Tc,
}

/// One of the two TC programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

/// Why the programs could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The build had no object to embed.
    #[error(
        "this kube-vip was built without its kernel programs: build it with `cargo xtask build`"
    )]
    Empty,
    /// The kernel, or aya, refused them.
    #[error("loading the kernel programs")]
    Aya(#[from] aya::EbpfError),
    /// The kernel refused one.
    #[error("loading program {name}: {said}")]
    Program {
        /// Which one.
        name: &'static str,
        /// What the kernel said; of the verifier's log, its conclusion.
        said: String,
    },
    /// The kernel does not know programs for frames in several buffers.
    #[error("loading program {XDP}: the kernel knows no frames in several buffers (xdp.frags)")]
    Frames,
    /// The kernel lets no program with functions end in another one.
    #[error("loading program {XDP}: the kernel knows no tail calls in programs with functions")]
    TailCalls,
    /// The kernel cannot verify global functions.
    #[error(
        "loading program {0}: the kernel has no BTF; use one with CONFIG_DEBUG_INFO_BTF=y, or a 64-bit \
         Linux 6.8 or later"
    )]
    NoBtf(&'static str),
    /// The object has no such program or map: it is of another version.
    #[error("the kernel programs have no {0}")]
    Missing(&'static str),
    /// What is in the maps cannot be followed.
    #[error("following the maps")]
    Mirror(#[source] crate::dataplane::SyncError),
    /// A map is of another type.
    #[error("map {name}")]
    Map {
        /// Which one.
        name: &'static str,
        /// What is wrong with it.
        source: MapError,
    },
}

/// The loaded programs with their maps. Dropping it detaches what is not pinned.
pub struct Object {
    /// The programs; the maps have been taken out.
    pub programs: Ebpf,
    /// The maps.
    pub maps: Maps,
    /// Whether the XDP program hands on to the next instance's.
    pub(crate) hands_on: bool,
}

impl Object {
    /// Loads the programs and makes their maps, or takes maps over that are pinned in `pins`.
    ///
    /// Minimum kernel: 5.10 (maps of different length in one outer map).
    ///
    /// # Errors
    ///
    /// Whatever the kernel refuses; nothing stays behind but pins, which the caller removes.
    pub fn load(limits: &Limits, pins: Option<&PathBuf>) -> Result<Self, LoadError> {
        Self::load_for(Hook::Xdp, limits, pins)
    }

    /// As [`load`](Self::load), beginning with the balancer for that hook.
    ///
    /// # Errors
    ///
    /// As [`load`](Self::load).
    pub fn load_for(
        hook: Hook,
        limits: &Limits,
        pins: Option<&PathBuf>,
    ) -> Result<Self, LoadError> {
        match Self::load_object(&object()?, hook, limits, pins) {
            Err(LoadError::Frames) => {
                Self::load_object(&without_frags(&object()?), hook, limits, pins)
            }
            result => result,
        }
    }

    /// As [`load`](Self::load), for kernels before 5.18, which know no frames in several buffers.
    ///
    /// # Errors
    ///
    /// As [`load`](Self::load).
    pub fn load_without_frags(limits: &Limits, pins: Option<&PathBuf>) -> Result<Self, LoadError> {
        Self::load_from(&without_frags(&object()?), limits, pins)
    }

    /// As [`load`](Self::load), out of another ELF object that has the same programs and maps.
    ///
    /// # Errors
    ///
    /// As [`load`](Self::load).
    pub fn load_from(
        object: &[u8],
        limits: &Limits,
        pins: Option<&PathBuf>,
    ) -> Result<Self, LoadError> {
        Self::load_object(object, Hook::Xdp, limits, pins)
    }

    fn load_object(
        object: &[u8],
        hook: Hook,
        limits: &Limits,
        pins: Option<&PathBuf>,
    ) -> Result<Self, LoadError> {
        match Self::load_as(object, limits, pins, hook, true) {
            Err(LoadError::TailCalls) => Self::load_as(object, limits, pins, hook, false),
            result => result,
        }
    }

    fn load_as(
        object: &[u8],
        limits: &Limits,
        pins: Option<&PathBuf>,
        hook: Hook,
        hands_on: bool,
    ) -> Result<Self, LoadError> {
        let mut loader = loader(limits);
        let number = if hands_on { &1_u8 } else { &0 };
        loader.override_global("HAS_TAIL_CALLS", number, false);
        if let Some(pins) = pins {
            for name in MAP_NAMES {
                loader.map_pin_path(name, pins.join(name));
            }
        }
        let mut programs = loader.load(object)?;
        undisturbed(|| load_both(&mut programs, hook))?;
        let maps = Maps::take(&mut programs)?;
        memory::return_freed();
        Ok(Self { maps, programs, hands_on })
    }

    /// The XDP program.
    pub fn xdp(&mut self) -> Result<&mut Xdp, LoadError> {
        let program = xdp(&mut self.programs)?;
        if program.fd().is_err() {
            undisturbed(|| load_xdp(program))?;
        }
        Ok(program)
    }

    /// Whether the XDP program has been loaded.
    pub(crate) fn has_xdp(&self) -> bool {
        self.programs.program(XDP).is_some_and(|program| program.fd().is_ok())
    }

    /// A program for sockets, loaded when it is first asked for: a host without cgroups does without.
    pub(crate) fn socket(&mut self, name: &'static str) -> Result<&mut CgroupSockAddr, LoadError> {
        let program = self.programs.program_mut(name).ok_or(LoadError::Missing(name))?;
        let program: &mut CgroupSockAddr =
            program.try_into().map_err(|error| refused(name, &error))?;
        match undisturbed(|| program.load()) {
            Ok(()) | Err(ProgramError::AlreadyLoaded) => Ok(program),
            Err(error) => Err(refused(name, &error)),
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

    pub(crate) fn classifier(
        &mut self,
        direction: Direction,
    ) -> Result<&mut SchedClassifier, LoadError> {
        let name = if direction == Direction::Ingress { TC } else { EGRESS };
        let program = self.programs.program_mut(name).ok_or(LoadError::Missing(name))?;
        let program: &mut SchedClassifier =
            program.try_into().map_err(|error| refused(name, &error))?;
        if program.fd().is_err() {
            undisturbed(|| program.load()).map_err(|error| refused(name, &error))?;
        }
        Ok(program)
    }
}

/// What the verifier says where it knows no tail calls in programs with functions.
const NO_TAIL_CALLS: &str = "tail_calls are not allowed";

/// What it says where the kernel has no BTF (kernel/bpf/btf.c, `btf_is_prog_ctx_type`).
const NO_BTF: &str = "btf_vmlinux is malformed";

/// Loads the programs for interfaces; the kernel looks at each on a processor of its own.
fn load_both(programs: &mut Ebpf, hook: Hook) -> Result<(), LoadError> {
    let name = if hook == Hook::Xdp { XDP } else { CHECK };
    let (mut xdp, mut tc, mut egress) = (None, None, None);
    for (known, program) in programs.programs_mut() {
        match program {
            Program::Xdp(program) if known == name => xdp = Some(program),
            Program::SchedClassifier(program) => match known {
                EGRESS => egress = Some(program),
                TC if hook == Hook::Tc => tc = Some(program),
                _ => {}
            },
            _ => {}
        }
    }
    let xdp = xdp.ok_or(LoadError::Missing(name))?;
    let egress = egress.ok_or(LoadError::Missing(EGRESS))?;
    thread::scope(|scope| {
        let egress = scope.spawn(|| egress.load().map_err(|error| refused(EGRESS, &error)));
        let load_tc =
            |()| tc.map_or(Ok(()), SchedClassifier::load).map_err(|error| refused(TC, &error));
        let loaded = load_xdp(xdp).and_then(load_tc);
        let egress = egress.join().unwrap_or_else(|panic| resume_unwind(panic));
        loaded.and(egress)
    })
}

/// Loads the XDP program. A flag that the kernel does not know is refused before the verifier has
/// said anything.
fn load_xdp(program: &mut Xdp) -> Result<(), LoadError> {
    program.load().map_err(|error| match &error {
        ProgramError::LoadError { io_error, verifier_log }
            if io_error.raw_os_error() == Some(libc::EINVAL)
                && verifier_log.to_string().is_empty() =>
        {
            LoadError::Frames
        }
        ProgramError::LoadError { verifier_log, .. }
            if verifier_log.to_string().contains(NO_TAIL_CALLS) =>
        {
            LoadError::TailCalls
        }
        _ => refused(XDP, &error),
    })
}

/// Loads the XDP program alone, for frames in one buffer, with the maps that the loader gives it.
pub(crate) fn load_xdp_alone(loader: &mut EbpfLoader<'_>) -> Result<Ebpf, LoadError> {
    let mut programs = loader.load(&without_frags(&object()?))?;
    let program = xdp(&mut programs)?;
    undisturbed(|| load_xdp(program))?;
    Ok(programs)
}

/// The object with its XDP program for frames in one buffer only. The section's name says which, and
/// names end with a zero.
fn without_frags(object: &[u8]) -> Vec<u8> {
    const NAME: &[u8] = b"xdp.frags\0";
    const PLAIN: &[u8] = b"xdp\0\0\0\0\0\0\0";
    let mut object = object.to_vec();
    let found = object.windows(NAME.len()).enumerate().filter(|(_, name)| *name == NAME);
    let places: Vec<_> = found.map(|(at, _)| at).collect();
    places.into_iter().for_each(|at| object[at..at + NAME.len()].copy_from_slice(PLAIN));
    object
}

fn object() -> Result<Cow<'static, [u8]>, LoadError> {
    if OBJECT.is_empty() {
        return Err(LoadError::Empty);
    }
    let tagged = context_tags::are_needed().then(|| context_tags::add(OBJECT)).flatten();
    Ok(tagged.map_or(Cow::Borrowed(OBJECT), Cow::Owned))
}

fn loader<'a>(limits: &Limits) -> EbpfLoader<'a> {
    let mut loader = sys::loader();
    for (name, size) in maps::sizes(limits) {
        loader.map_max_entries(name, size);
    }
    // Without them the verifier has half the work, and the host is ready half a second sooner.
    loader.override_global("HAS_IPV6", if limits.ipv6 { &1_u8 } else { &0 }, false);
    let retval = is_helper_supported(ProgramType::CgroupSockAddr, BpfHelper::BPF_FUNC_set_retval);
    let number = if retval.unwrap_or(false) { &1_u8 } else { &0 };
    loader.override_global("HAS_SET_RETVAL", number, false);
    loader
}

/// What the maps consist of that this agent makes, given what the kernel says of them.
pub(crate) fn layout_of(info: impl Fn(&str) -> Option<MapInfo>) -> Layout {
    let types = Types::of(OBJECT);
    let elements = |name: &&str| {
        let (types, info) = (types.as_ref()?, info(name)?);
        let key = types.fields(info.btf_key_type_id)?;
        let value = types.fields(info.btf_value_type_id)?;
        Some(((*name).to_owned(), Elements { key, value }))
    };
    Layout(MAP_NAMES.iter().filter_map(elements).collect())
}

/// New maps without programs, to compare pinned ones with. Each has room for one element: with as much as
/// they would have they take most of the memory that an agent ever needs.
pub(crate) struct Unloaded {
    maps: Ebpf,
    sizes: BTreeMap<&'static str, u32>,
}

impl Unloaded {
    /// Makes the maps.
    pub(crate) fn make(limits: &Limits) -> Result<Self, LoadError> {
        let sizes: BTreeMap<_, _> = maps::sizes(limits).collect();
        let mut loader = loader(limits);
        for name in sizes.keys() {
            loader.map_max_entries(name, 1);
        }
        Ok(Self { maps: loader.load(&object()?)?, sizes })
    }

    /// What the kernel would say of the map of that name.
    pub(crate) fn info(&self, name: &str) -> Option<MapInfo> {
        let mut info = map_info(map_fd(&self.maps, name)?, "a new map").ok()?;
        info.max_entries = self.sizes.get(name).copied().unwrap_or(info.max_entries);
        Some(info)
    }

    /// What they consist of.
    pub(crate) fn layout(&self) -> Layout {
        layout_of(|name| self.info(name))
    }
}

/// What the kernel said on one line: of a verifier's log, which has thousands, the last that is not
/// statistics, and the whole of it in the debug log.
pub(crate) fn refused(name: &'static str, error: &ProgramError) -> LoadError {
    let said = match error {
        ProgramError::LoadError { io_error, verifier_log } => {
            let log = verifier_log.to_string();
            debug!("the verifier on {name}: {log}");
            if log.contains(NO_BTF) && !context_tags::are_needed() {
                return LoadError::NoBtf(name);
            }
            let statistics = ["verification time", "stack depth", "subprog ", "processed "];
            let conclusion = log
                .lines()
                .rfind(|line| !line.is_empty() && !statistics.iter().any(|s| line.starts_with(s)));
            format!("{io_error}: {}", conclusion.unwrap_or("the verifier said nothing"))
        }
        error => error.to_string(),
    };
    LoadError::Program { name, said }
}

/// The XDP program.
pub(crate) fn xdp(programs: &mut Ebpf) -> Result<&mut Xdp, LoadError> {
    let program = programs.program_mut(XDP).ok_or(LoadError::Missing(XDP))?;
    program.try_into().map_err(|error| refused(XDP, &error))
}

/// Distinguishes the programs of this build from those of another.
pub(crate) fn fingerprint() -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(OBJECT);
    format!("{:016x}", hasher.finish())
}

/// Reads one event out of its bytes.
pub fn event(bytes: &[u8]) -> Option<Event> {
    sys::read(bytes)
}
