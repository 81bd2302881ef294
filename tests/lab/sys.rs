//! The few system calls that neither the standard library nor `nix` offer safely.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::mem::{MaybeUninit, size_of};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt;
use std::process::Command;

use socket2::Socket;

/// `ETHTOOL_STXCSUM` (linux/ethtool.h): transmit checksum offload.
pub(crate) const TX_CHECKSUM: u32 = 0x17;
/// `ETHTOOL_SRXCSUM`: receive checksum offload.
pub(crate) const RX_CHECKSUM: u32 = 0x15;
/// `ETHTOOL_SGRO`: generic receive offload.
pub(crate) const GRO: u32 = 0x2c;

#[repr(C)]
struct EthtoolValue {
    command: u32,
    data: u32,
}

/// Runs `step` in the new process, between fork and exec.
///
/// `step` may make system calls, but must not take locks another thread could hold.
pub(crate) fn before_exec(
    command: &mut Command,
    step: impl FnMut() -> io::Result<()> + Send + Sync + 'static,
) {
    // SAFETY: the callers of this crate's only two steps (entering and making a host) do nothing
    // but system calls on descriptors and strings that were prepared before the fork.
    unsafe { command.pre_exec(step) };
}

/// Sets close-on-exec on all descriptors above 2. Those leaked by the test runner would count against limits.
pub(crate) fn inherit_nothing() -> io::Result<()> {
    const FLAGS: libc::c_uint = libc::CLOSE_RANGE_CLOEXEC;
    // SAFETY: no pointers are passed, and descriptors in use stay open until exec.
    let result = unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, FLAGS) };
    let error = (result < 0).then(io::Error::last_os_error);
    // The flag needs Linux 5.11: close_range(2).
    error.filter(|error| error.raw_os_error() != Some(libc::EINVAL)).map_or(Ok(()), Err)
}

/// Loads a module into the running kernel.
pub(crate) fn insert_module(file: &File) -> io::Result<()> {
    // SAFETY: the descriptor is valid, and the options are a static, empty C string.
    let result =
        unsafe { libc::syscall(libc::SYS_finit_module, file.as_raw_fd(), c"".as_ptr(), 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A raw socket that sees every frame of one interface, in both directions.
pub(crate) fn packet_socket(index: u32) -> io::Result<Socket> {
    let everything = (libc::ETH_P_ALL as u16).to_be();
    // Protocol 0 first: nothing is queued from other interfaces before bind.
    // SAFETY: plain system call without pointers.
    let fd = unsafe { libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: socket() just returned this descriptor and nobody else owns it.
    let fd = unsafe { OwnedFd::from_raw_fd(fd) };
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: everything,
        sll_ifindex: index as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: the pointer and the length describe `address`, which outlives the call.
    let result = unsafe {
        libc::bind(
            fd.as_raw_fd(),
            (&raw const address).cast(),
            size_of::<libc::sockaddr_ll>() as libc::socklen_t,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(Socket::from(fd))
}

/// Receives one frame from a packet socket; true when the interface sent it.
pub(crate) fn receive_frame(socket: &Socket, buffer: &mut [u8]) -> io::Result<(usize, bool)> {
    let mut from = MaybeUninit::<libc::sockaddr_ll>::zeroed();
    let mut length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: buffer and address are valid for the lengths given, for the whole call.
    let received = unsafe {
        libc::recvfrom(
            socket.as_raw_fd(),
            buffer.as_mut_ptr().cast(),
            buffer.len(),
            0,
            from.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if received < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: zeroed memory is a valid sockaddr_ll, whatever part of it the kernel filled.
    let from = unsafe { from.assume_init() };
    Ok((received as usize, from.sll_pkttype == libc::PACKET_OUTGOING))
}

/// Switches an offload of an interface of the calling thread's network namespace.
pub(crate) fn set_offload(interface: &str, command: u32, on: bool) -> io::Result<()> {
    let socket = Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)?;
    let mut value = EthtoolValue { command, data: u32::from(on) };
    let mut request = interface_request(interface)?;
    request.ifr_ifru.ifru_data = (&raw mut value).cast();
    // SAFETY: the request and the value it points to outlive the call, and the commands of
    // this module read an ethtool_value.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL, &raw mut request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Creates a tun or tap device, which exists for as long as the file is open.
pub(crate) fn open_tun(name: &str, flags: libc::c_int) -> io::Result<File> {
    let file = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    let mut request = interface_request(name)?;
    request.ifr_ifru.ifru_flags = (flags | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the request outlives the call.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(file) }
}

fn interface_request(interface: &str) -> io::Result<libc::ifreq> {
    // SAFETY: all zeroes is a valid ifreq.
    let mut request: libc::ifreq = unsafe { MaybeUninit::zeroed().assume_init() };
    if interface.len() >= request.ifr_name.len() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "interface name too long"));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(interface.bytes()) {
        *to = from as libc::c_char;
    }
    Ok(request)
}

/// Puts an XDP program on an interface for as long as the result is kept.
///
/// To be called inside the network the interface is in.
pub(crate) fn attach_xdp(index: u32, instructions: &[u64]) -> io::Result<OwnedFd> {
    const PROG_TYPE_XDP: u32 = 6;
    const ATTACH_TYPE_XDP: u64 = 37;
    const HAS_FRAGS: u64 = 1 << 5;
    // Multi-buffer support (Linux 5.18) is needed for large MTUs.
    let program = load(PROG_TYPE_XDP, HAS_FRAGS, instructions)
        .or_else(|_| load(PROG_TYPE_XDP, 0, instructions))?;
    link(&program, index, ATTACH_TYPE_XDP)
}

/// Puts a TC program at the front of an interface's TCX chain for as long as the result is kept.
pub(crate) fn attach_tcx(index: u32, ingress: bool, instructions: &[u64]) -> io::Result<OwnedFd> {
    const PROG_TYPE_SCHED_CLS: u32 = 3;
    const TCX_INGRESS: u64 = 46;
    const TCX_EGRESS: u64 = 47;
    const BEFORE: u64 = 1 << 3;
    let program = load(PROG_TYPE_SCHED_CLS, 0, instructions)?;
    link(&program, index, if ingress { TCX_INGRESS } else { TCX_EGRESS } | BEFORE << 32)
}

fn load(kind: u32, flags: u64, instructions: &[u64]) -> io::Result<OwnedFd> {
    const PROG_LOAD: u32 = 5;
    let mut attributes = [0_u64; 16];
    attributes[0] = u64::from(kind) | (instructions.len() as u64) << 32;
    attributes[1] = instructions.as_ptr() as u64;
    attributes[2] = c"GPL".as_ptr() as u64;
    attributes[5] = flags << 32;
    bpf(PROG_LOAD, &attributes)
}

fn link(program: &OwnedFd, index: u32, type_and_flags: u64) -> io::Result<OwnedFd> {
    const LINK_CREATE: u32 = 28;
    let mut attributes = [0_u64; 16];
    attributes[0] = program.as_raw_fd() as u64 | u64::from(index) << 32;
    attributes[1] = type_and_flags;
    bpf(LINK_CREATE, &attributes)
}

/// Pins a BPF object at a bpffs path.
pub(crate) fn pin(fd: &OwnedFd, path: &CStr) -> io::Result<()> {
    const OBJ_PIN: u32 = 6;
    let mut attributes = [0_u64; 16];
    attributes[0] = path.as_ptr() as u64;
    attributes[1] = fd.as_raw_fd() as u64;
    bpf_call(OBJ_PIN, &attributes).map(drop)
}

/// Runs a `bpf(2)` command that returns a descriptor.
fn bpf(command: u32, attributes: &[u64; 16]) -> io::Result<OwnedFd> {
    let fd = bpf_call(command, attributes)?;
    // SAFETY: the kernel just returned this descriptor and nobody else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Calls `bpf(2)`. The field layout is little-endian, like all supported targets.
fn bpf_call(command: u32, attributes: &[u64; 16]) -> io::Result<i32> {
    // SAFETY: the size matches the attributes, and their pointers outlive the call. None of these commands retains or
    // writes through them.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command, attributes.as_ptr(), size_of_val(attributes))
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}
