//! Normalises container image references.

/// The image that was published with this build, or else the one that `cargo xtask image` writes.
pub const DEFAULT_IMAGE: &str = match option_env!("KUBE_VIP_PUBLISHED_IMAGE") {
    Some(image) => image,
    None => concat!("kube-vip:", env!("CARGO_PKG_VERSION")),
};

const DOCKER_HUB: &str = "index.docker.io";

/// Completes an image name like Go kube-vip, with the default registry and this version's tag if they are missing:
/// `foo/bar` becomes `index.docker.io/foo/bar:0.1.0`. [`DEFAULT_IMAGE`] is returned unchanged.
///
/// # Errors
/// The image name is invalid.
pub fn image(name: &str) -> anyhow::Result<String> {
    if name == DEFAULT_IMAGE {
        return Ok(name.to_owned());
    }

    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "./:_-@".contains(c);
    anyhow::ensure!(
        !name.is_empty() && name.chars().all(is_allowed) && !name.split('/').any(str::is_empty),
        "--image: {name:?} is invalid: expected an image, e.g. registry.local/kube-vip:v1"
    );

    // Docker Hub keeps its official images, whose names have no user part, under `library/`.
    let (registry, path) = split_registry(name);
    let is_official = registry == DOCKER_HUB && !path.contains('/');
    let library = if is_official { "library/" } else { "" };

    let has_tag_or_digest = path.contains([':', '@']);
    let tag = if has_tag_or_digest { "" } else { concat!(":", env!("CARGO_PKG_VERSION")) };
    Ok(format!("{registry}/{library}{path}{tag}"))
}

/// Splits an image name into its registry, which defaults to Docker Hub, and the rest. The first component names a
/// registry if it has a dot or a port, or is `localhost`.
fn split_registry(name: &str) -> (&str, &str) {
    match name.split_once('/') {
        Some(("docker.io", path)) => (DOCKER_HUB, path),
        Some((first, path)) if first.contains(['.', ':']) || first == "localhost" => (first, path),
        _ => (DOCKER_HUB, name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names_get_a_default_tag() {
        const VERSION: &str = env!("CARGO_PKG_VERSION");
        for (name, expected) in [
            (DEFAULT_IMAGE, DEFAULT_IMAGE.to_owned()),
            ("ghcr.io/kube-vip/kube-vip:v1.2.3", "ghcr.io/kube-vip/kube-vip:v1.2.3".to_owned()),
            ("ghcr.io/kube-vip/kube-vip", format!("ghcr.io/kube-vip/kube-vip:{VERSION}")),
            ("foo/bar", format!("index.docker.io/foo/bar:{VERSION}")),
            ("docker.io/foo/bar:1", "index.docker.io/foo/bar:1".to_owned()),
            ("foo:1", "index.docker.io/library/foo:1".to_owned()),
            ("localhost:5000/foo", format!("localhost:5000/foo:{VERSION}")),
            ("r.local/foo@sha256:ab12", "r.local/foo@sha256:ab12".to_owned()),
        ] {
            assert_eq!(image(name).unwrap(), expected);
        }
        for wrong in ["", "a b", "a//b", "/a", "a/"] {
            assert!(image(wrong).is_err(), "{wrong:?}");
        }
    }
}
