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
pub(super) fn pack(repository: Option<&str>, time: i64) -> Result<[(String, Vec<u8>); 3]> {
    let root = paths::root();
    let chart = archive(&root.join("manifests/helm"), &["kube-vip"], repository, time)?;
    let kustomize = archive(&root.join("manifests"), &KUSTOMIZE, repository, time)?;
    Ok([
        ("kube-vip.service".to_owned(), fs::read(root.join(UNIT)).context(UNIT)?),
        // The name that `helm package` gives.
        (format!("kube-vip-{VERSION}.tgz"), chart),
        (format!("kube-vip-{VERSION}-kustomize.tar.gz"), kustomize),
    ])
}

fn archive(
    root: &Path,
    directories: &[&str],
    repository: Option<&str>,
    time: i64,
) -> Result<Vec<u8>> {
    let mut files = BTreeMap::new();
    for directory in directories {
        collect(root, directory, &mut files)
            .with_context(|| format!("failed to read {directory}"))?;
    }

    if let Some(repository) = repository {
        for text in files.values_mut() {
            *text = name_image(text, repository);
        }
    }

    let entries: Vec<_> =
        files.iter().map(|(name, content)| Entry::file(name, content.as_bytes())).collect();
    zipped(&tar(&entries, time)?)
}

/// Replaces the unpublished image in the chart's values, in the bases and in the example overlay.
fn name_image(text: &str, repository: &str) -> String {
    text.replace("repository: kube-vip\n", &format!("repository: {repository}\n"))
        .replace("image: kube-vip:", &format!("image: {repository}:"))
        .replace("images:\n- name: kube-vip\n", &format!("images:\n- name: {repository}\n"))
        .replace("newName: registry.local/kube-vip\n", &format!("newName: {repository}\n"))
        .replace("newTag: v1\n", &format!("newTag: {VERSION}\n"))
}

fn collect(root: &Path, directory: &str, files: &mut BTreeMap<String, String>) -> Result<()> {
    for entry in fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let name = format!("{directory}/{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            collect(root, &name, files)?;
        } else {
            files.insert(name, fs::read_to_string(entry.path())?);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::read_to_string;

    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn published_manifests_name_only_the_published_image() {
        let repository = crate::image::name::repository("Registry.Example/Team/VIP").unwrap();
        let [_, chart, bases] = pack(Some(&repository), 0).unwrap();

        for ((name, archive), mentions) in [(chart, 1), (bases, 4)] {
            let text = read_to_string(GzDecoder::new(&archive[..])).unwrap();
            assert_eq!(text.matches("registry.example/team/vip").count(), mentions, "{name}");
            assert!(!text.contains(&format!(" kube-vip:{VERSION}")), "{name}");
        }
    }
}
