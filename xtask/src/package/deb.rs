//! Builds the Debian package: an `ar` archive containing two tarballs (deb(5)).

use std::collections::BTreeSet;

use anyhow::Result;
use ar::{Builder, Header};

use super::VERSION;
use super::content::{Content, KUBECTL_PLUGIN, zipped};
use super::target::Target;
use crate::image::archive::{Entry, tar};

const POSTINST: &str = include_str!("postinst.sh");

/// Stops the service and cleans up on removal, but not on upgrade.
const PRERM: &str = "#!/bin/sh
set -e
if [ \"$1\" = remove ]; then
    if [ -d /run/systemd/system ]; then
        systemctl disable --now kube-vip.service || true
    fi
    kube-vip cleanup --all || true
fi
";

const POSTRM: &str = include_str!("postrm.sh");

pub(super) fn pack(content: &Content, target: Target, time: i64) -> Result<Vec<u8>> {
    let control = format!(
        "Package: kube-vip\nVersion: {VERSION}\nArchitecture: {}\nMaintainer: kube-vip\nInstalled-Size: {}\n\
         Section: net\nPriority: optional\nDescription: virtual IP and load balancer for Kubernetes and plain hosts\n \
         One of several hosts owns a virtual IP and answers for it; all of them balance its\n traffic with eBPF in the \
         kernel.\n",
        target.debian(),
        content.size().div_ceil(1024),
    );
    let scripts = [("./postinst", POSTINST), ("./prerm", PRERM), ("./postrm", POSTRM)];
    let mut entries = vec![Entry::directory("./"), Entry::file("./control", control.as_bytes())];
    entries.extend(scripts.map(|(name, text)| Entry::program(name, text.as_bytes())));
    let control = zipped(&tar(&entries, time)?)?;

    // Debian's zsh does not search /usr/share/zsh/site-functions.
    let location =
        |path: &str| format!("./{}", path.replace("zsh/site-functions", "zsh/vendor-completions"));
    let names: Vec<String> = content.files.iter().map(|file| location(&file.path)).collect();
    // Directories must precede their contents.
    let mut directories = BTreeSet::new();
    for name in &names {
        directories.extend(name.match_indices('/').map(|(at, _)| &name[..=at]));
    }
    let files = names.iter().zip(&content.files).map(|(name, file)| match file.is_program {
        true => Entry::program(name, &file.content),
        false => Entry::file(name, &file.content),
    });
    let plugin = location(KUBECTL_PLUGIN);
    let files = files.chain([Entry::symlink(&plugin, "kube-vip")]);
    let entries: Vec<_> = directories.into_iter().map(Entry::directory).chain(files).collect();
    let data = zipped(&tar(&entries, time)?)?;

    let mut package = Builder::new(Vec::new());
    let parts =
        [("debian-binary", b"2.0\n".to_vec()), ("control.tar.gz", control), ("data.tar.gz", data)];
    for (name, bytes) in parts {
        let mut header = Header::new(name.into(), bytes.len() as u64);
        header.set_mode(0o100_644);
        header.set_mtime(u64::try_from(time)?);
        package.append(&header, &bytes[..])?;
    }
    Ok(package.into_inner()?)
}
