//! Tells systemd which process is the service (`sd_notify(3)`).

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::{env, io, process};

const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// Whether systemd has started this process, and would ignore [`set_main_process`].
pub(crate) fn ignores_notifications() -> bool {
    let is_service = env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == process::id().to_string());
    is_service && env::var_os(SOCKET_VARIABLE).is_none()
}

/// Tells systemd that the process `pid` is now the service's main process (`sd_notify(3)`). Does nothing outside
/// systemd.
pub(crate) fn set_main_process(pid: u32) -> io::Result<()> {
    let Some(socket) = env::var_os(SOCKET_VARIABLE) else { return Ok(()) };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&socket)?,
    };

    UnixDatagram::unbound()?.send_to_addr(format!("MAINPID={pid}").as_bytes(), &address)?;
    Ok(())
}
