//! The systemd unit, the Helm chart and the kustomize bases, for users without this repository.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::VERSION;
use super::content::{UNIT, zipped};
use crate::image::archive::{Entry, tar};
use crate::paths;

/// Named one by one, because users keep their own overlays beside them.
const KUSTOMIZE: [&str; 3] = ["kustomize/control-plane", "kustomize/example", "kustomize/services"];

/// Returns each file's name and content.
pub(super) fn pack(time: i64) -> Result<[(String, Vec<u8>); 3]> {
    let root = paths::root();
    let chart = archive(&root.join("manifests/helm"), &["kube-vip"], time)?;
    let kustomize = archive(&root.join("manifests"), &KUSTOMIZE, time)?;
    Ok([
        ("kube-vip.service".to_owned(), fs::read(root.join(UNIT)).context(UNIT)?),
        // The name that `helm package` gives.
        (format!("kube-vip-{VERSION}.tgz"), chart),
        (format!("kube-vip-{VERSION}-kustomize.tar.gz"), kustomize),
    ])
}

fn archive(root: &Path, directories: &[&str], time: i64) -> Result<Vec<u8>> {
    let mut files = BTreeMap::new();
    for directory in directories {
        collect(root, directory, &mut files)
            .with_context(|| format!("failed to read {directory}"))?;
    }
    let entries: Vec<_> = files.iter().map(|(name, content)| Entry::file(name, content)).collect();
    zipped(&tar(&entries, time)?)
}

fn collect(root: &Path, directory: &str, files: &mut BTreeMap<String, Vec<u8>>) -> Result<()> {
    for entry in fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let name = format!("{directory}/{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            collect(root, &name, files)?;
        } else {
            files.insert(name, fs::read(entry.path())?);
        }
    }
    Ok(())
}
