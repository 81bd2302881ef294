//! A backend Pod image that runs this test binary.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::Result;
use lab::{Server, Worker};

use super::images::{Content, Image, save};

/// The image's name.
pub(crate) const POD_SERVER: &str = "docker.io/library/pod-server:tests";

const PORT: u16 = 8080;

/// The Pod's main function: serves TCP and UDP on port 8080.
pub(crate) fn serve() -> Result<()> {
    let Some(name) = Worker::role() else { return Ok(()) };
    let addresses = [(Ipv4Addr::UNSPECIFIED, PORT).into(), (Ipv6Addr::UNSPECIFIED, PORT).into()];
    let _server = Server::here(&name, &addresses)?;
    loop {
        thread::park();
    }
}

pub(super) fn pack(to: &Path) -> Result<PathBuf> {
    let program = std::env::current_exe()?;
    let layer = Content::default()
        .file("server", &program)
        .libraries(&program)?
        .pack(&to.with_extension("layer"))?;
    let entry = vec!["/server", "--ignored", "--exact", "pod", "--nocapture"];
    save(&[Image { name: POD_SERVER.to_owned(), entry, layers: vec![&layer] }], to)?;
    Ok(to.to_owned())
}
