//! Parses and normalises image references as container runtimes do.

use std::fmt;

use anyhow::{Result, ensure};

/// The default registry.
const REGISTRY: &str = "docker.io";

/// A fully qualified image reference: registry, path and tag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name(String);

impl Name {
    /// Expands `kube-vip` to `docker.io/library/kube-vip:VERSION`, because the kubelet looks images up by their full
    /// name.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        // The first component is a registry if it has a dot or a port.
        let is_registry = |word: &str| word.contains(['.', ':']) || word == "localhost";
        let (registry, rest) = match text.split_once('/') {
            Some((first, rest)) if is_registry(first) => (first, rest),
            _ => (REGISTRY, text),
        };
        let registry = if registry == "index.docker.io" { REGISTRY } else { registry };
        let (path, tag) = rest.split_once(':').unwrap_or((rest, env!("CARGO_PKG_VERSION")));
        ensure!(
            is_host(registry) && path.split('/').all(is_path_part) && is_tag(tag),
            "invalid image name {text:?}: expected lower case before the tag, e.g. \
             registry.local/kube-vip:v1"
        );
        let library = if registry == REGISTRY && !path.contains('/') { "library/" } else { "" };
        Ok(Self(format!("{registry}/{library}{path}:{tag}")))
    }
}

/// Parses an image name without a tag. Upper case is allowed, because the name may be that of a Git repository.
pub(crate) fn repository(text: &str) -> Result<String> {
    let Name(name) = Name::parse(&text.to_lowercase())?;
    let has_tag = text.rsplit('/').next().is_some_and(|last| last.contains(':'));
    ensure!(!has_tag, "expected an image name without a tag, e.g. registry.local/kube-vip");
    Ok(name.trim_end_matches(concat!(":", env!("CARGO_PKG_VERSION"))).to_owned())
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn is_host(text: &str) -> bool {
    let (host, port) = text.split_once(':').unwrap_or((text, "443"));
    let fits = |c: char| c.is_ascii_alphanumeric() || c == '.' || c == '-';
    !host.is_empty() && host.chars().all(fits) && port.parse::<u16>().is_ok()
}

/// Lower-case letters and digits, with separators only between them.
fn is_path_part(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.starts_with(plain) && text.ends_with(plain) && {
        text.chars().all(|c| plain(c) || "._-".contains(c))
    }
}

fn is_tag(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.len() <= 128
        && text.starts_with(plain)
        && text.chars().all(|c| plain(c) || c == '.' || c == '-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names_are_normalised_like_container_runtimes() {
        const VERSION: &str = env!("CARGO_PKG_VERSION");
        for (text, whole) in [
            ("kube-vip", &*format!("docker.io/library/kube-vip:{VERSION}")),
            ("kube-vip:v1", "docker.io/library/kube-vip:v1"),
            ("me/kube-vip:v1", "docker.io/me/kube-vip:v1"),
            ("index.docker.io/me/kube-vip:v1", "docker.io/me/kube-vip:v1"),
            ("registry.local/kube-vip:v1", "registry.local/kube-vip:v1"),
            ("localhost:5000/a/b", &*format!("localhost:5000/a/b:{VERSION}")),
        ] {
            assert_eq!(Name::parse(text).unwrap().to_string(), whole);
        }
    }

    #[test]
    fn invalid_image_names_are_refused() {
        for text in
            ["", "Kube-vip", "a//b", "/a", "a/", "a:", "a:b:c", "a b", "-a", "r.l:x/a", "a@b"]
        {
            let error = Name::parse(text).unwrap_err().to_string();
            assert!(error.contains(&format!("{text:?}")), "{error}");
        }
    }
}
