//! Writes an image archive that is valid as both an OCI archive (`index.json`) and a Docker archive
//! (`manifest.json`), sharing the same blobs.

use anyhow::Result;
use jiff::Timestamp;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use super::layer::Layer;
use super::name::Name;
use super::origin::Origin;

const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// The blobs and index entry of a single-architecture image.
struct Image {
    blobs: [Blob; 3],
    /// The manifest's descriptor, including the platform.
    entry: Value,
}

impl Image {
    fn new((architecture, variant): Platform<'_>, origin: &Origin, layer: &Layer) -> Result<Self> {
        let created = Timestamp::from_second(origin.created)?.to_string();
        let labels = labels(origin, &created);
        let mut config = json!({
            "architecture": architecture,
            "config": {
                "Entrypoint": ["/kube-vip"],
                // So that `kubectl exec POD -- kube-vip status` finds it.
                "Env": ["PATH=/"],
                "Labels": labels,
                "WorkingDir": "/",
            },
            "created": created,
            "history": [{ "created": created, "created_by": "cargo xtask image" }],
            "os": "linux",
            "rootfs": { "diff_ids": [digest(&layer.plain)], "type": "layers" },
        });
        let mut platform = json!({ "architecture": architecture, "os": "linux" });
        if let Some(variant) = variant {
            (config["variant"], platform["variant"]) = (json!(variant), json!(variant));
        }
        let config = Blob::json(&config)?;
        let files = Blob { digest: digest(&layer.stored), content: layer.stored.clone() };
        let manifest = Blob::json(&json!({
            "annotations": labels,
            "config": config.descriptor(CONFIG),
            "layers": [files.descriptor(LAYER)],
            "mediaType": MANIFEST,
            "schemaVersion": 2,
        }))?;
        let mut entry = manifest.descriptor(MANIFEST);
        entry["platform"] = platform;
        Ok(Self { blobs: [files, config, manifest], entry })
    }
}

/// Annotates an index entry with the image name.
fn named(mut entry: Value, name: &Name) -> Value {
    entry["annotations"] = json!({
        // containerd reads the first annotation, podman the second.
        "io.containerd.image.name": name.to_string(),
        "org.opencontainers.image.ref.name": name.to_string(),
    });
    entry
}

/// Builds a single-architecture archive.
pub(super) fn pack(
    name: &Name,
    architecture: &str,
    origin: &Origin,
    layer: &Layer,
) -> Result<Vec<u8>> {
    let Image { blobs, entry } = Image::new((architecture, None), origin, layer)?;
    let [files, config, _] = &blobs;
    let docker = json!([{
        "Config": config.path(),
        "Layers": [files.path()],
        "RepoTags": [name.to_string()],
    }]);
    let docker = docker.to_string();
    write(&named(entry, name), &blobs, Some(&docker), origin)
}

/// An OCI architecture and optional variant.
pub(crate) type Platform<'a> = (&'a str, Option<&'a str>);

/// Builds a multi-architecture archive. Docker before 25 cannot load it.
pub(super) fn pack_all(
    name: &Name,
    all: &[(Platform<'_>, Layer)],
    origin: &Origin,
) -> Result<Vec<u8>> {
    let images = all.iter().map(|(platform, layer)| Image::new(*platform, origin, layer));
    let images: Vec<Image> = images.collect::<Result<_>>()?;
    let entries: Vec<&Value> = images.iter().map(|image| &image.entry).collect();
    let index = json!({ "manifests": entries, "mediaType": INDEX, "schemaVersion": 2 });
    let index = Blob::json(&index)?;
    let entry = named(index.descriptor(INDEX), name);
    let mut blobs: Vec<Blob> = images.into_iter().flat_map(|image| image.blobs).collect();
    blobs.push(index);
    write(&entry, &blobs, None, origin)
}

/// Builds an archive whose index has one entry.
fn write(entry: &Value, blobs: &[Blob], docker: Option<&str>, origin: &Origin) -> Result<Vec<u8>> {
    let index = json!({ "manifests": [entry], "mediaType": INDEX, "schemaVersion": 2 }).to_string();
    let paths: Vec<String> = blobs.iter().map(Blob::path).collect();
    let mut entries = vec![
        Entry::file("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#),
        Entry::file("index.json", index.as_bytes()),
    ];
    entries.extend(docker.map(|list| Entry::file("manifest.json", list.as_bytes())));
    entries.extend([Entry::directory("blobs"), Entry::directory("blobs/sha256")]);
    entries.extend(paths.iter().zip(blobs).map(|(path, blob)| Entry::file(path, &blob.content)));
    tar(&entries, origin.created)
}

fn labels(origin: &Origin, created: &str) -> Value {
    let mut labels = json!({
        "org.opencontainers.image.created": created,
        "org.opencontainers.image.description":
            "A virtual IP and load balancer for Kubernetes and for plain hosts",
        "org.opencontainers.image.licenses": env!("CARGO_PKG_LICENSE"),
        "org.opencontainers.image.title": "kube-vip",
        "org.opencontainers.image.version": env!("CARGO_PKG_VERSION"),
    });
    if let Some(revision) = &origin.revision {
        labels["org.opencontainers.image.revision"] = json!(revision);
    }
    labels
}

/// A content-addressed blob.
struct Blob {
    digest: String,
    content: Vec<u8>,
}

impl Blob {
    fn json(value: &Value) -> Result<Self> {
        let content = serde_json::to_vec(value)?;
        Ok(Self { digest: digest(&content), content })
    }

    fn path(&self) -> String {
        format!("blobs/{}", self.digest.replace(':', "/"))
    }

    fn descriptor(&self, kind: &str) -> Value {
        json!({ "digest": self.digest, "mediaType": kind, "size": self.content.len() })
    }
}

fn digest(content: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(content)))
}

/// A file, directory or symbolic link in an archive.
pub(crate) struct Entry<'a> {
    path: &'a str,
    kind: EntryType,
    mode: u32,
    content: &'a [u8],
    link_target: Option<&'a str>,
}

impl<'a> Entry<'a> {
    pub(crate) fn file(path: &'a str, content: &'a [u8]) -> Self {
        Self { path, kind: EntryType::Regular, mode: 0o644, content, link_target: None }
    }

    pub(crate) fn program(path: &'a str, content: &'a [u8]) -> Self {
        Self { mode: 0o755, ..Self::file(path, content) }
    }

    pub(crate) fn directory(path: &'a str) -> Self {
        Self { kind: EntryType::Directory, ..Self::program(path, &[]) }
    }

    pub(crate) fn symlink(path: &'a str, target: &'a str) -> Self {
        Self {
            kind: EntryType::Symlink,
            mode: 0o777,
            link_target: Some(target),
            ..Self::file(path, &[])
        }
    }
}

/// Builds a tar archive with all entries owned by root and dated `time`.
pub(crate) fn tar(entries: &[Entry<'_>], time: i64) -> Result<Vec<u8>> {
    let mut archive = Builder::new(Vec::new());
    for entry in entries {
        let mut header = Header::new_ustar();
        header.set_entry_type(entry.kind);
        header.set_mode(entry.mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(u64::try_from(time)?);
        header.set_size(entry.content.len() as u64);
        if let Some(target) = entry.link_target {
            header.set_link_name(target)?;
        }
        archive.append_data(&mut header, entry.path, entry.content)?;
    }
    Ok(archive.into_inner()?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Read as _;

    use flate2::read::GzDecoder;
    use tar::Archive;

    use super::super::layer;
    use super::*;

    fn image() -> Vec<u8> {
        let name = Name::parse("registry.local/kube-vip:v1").unwrap();
        let origin = Origin { revision: Some("ab12".to_owned()), created: 1_700_000_000 };
        let layer = layer::pack(b"an agent", origin.created).unwrap();
        pack(&name, "amd64", &origin, &layer).unwrap()
    }

    fn files(archive: &[u8]) -> BTreeMap<String, Vec<u8>> {
        let mut archive = Archive::new(archive);
        let files = archive.entries().unwrap().map(|entry| {
            let mut entry = entry.unwrap();
            let mut content = Vec::new();
            entry.read_to_end(&mut content).unwrap();
            (entry.path().unwrap().display().to_string(), content)
        });
        files.collect()
    }

    #[test]
    fn the_same_source_gives_the_same_bytes() {
        assert!(image() == image());
    }

    #[test]
    fn oci_and_docker_manifests_reference_the_agent_layer() {
        let files = files(&image());
        let json = |path: &str| serde_json::from_slice::<Value>(&files[path]).unwrap();
        let path =
            |it: &Value| format!("blobs/{}", it["digest"].as_str().unwrap().replace(':', "/"));
        for (path, content) in files.iter().filter(|(path, _)| path.starts_with("blobs/sha256/")) {
            if !content.is_empty() {
                assert_eq!(path.replace("blobs/sha256/", "sha256:"), digest(content));
            }
        }
        let here = &json("index.json")["manifests"][0];
        assert_eq!(here["annotations"]["io.containerd.image.name"], "registry.local/kube-vip:v1");
        let manifest = json(&path(here));
        let docker = &json("manifest.json")[0];
        assert_eq!(docker["RepoTags"], json!(["registry.local/kube-vip:v1"]));
        assert_eq!(docker["Config"], path(&manifest["config"]));
        assert_eq!(docker["Layers"], json!([path(&manifest["layers"][0])]));

        let config = json(&path(&manifest["config"]));
        let labels = &config["config"]["Labels"];
        assert_eq!(labels["org.opencontainers.image.created"], "2023-11-14T22:13:20Z");
        assert_eq!(labels["org.opencontainers.image.revision"], "ab12");
        let mut layer = Vec::new();
        let stored = &files[&path(&manifest["layers"][0])];
        GzDecoder::new(&stored[..]).read_to_end(&mut layer).unwrap();
        assert_eq!(config["rootfs"]["diff_ids"], json!([digest(&layer)]));
        let layer = self::files(&layer);
        assert_eq!(layer["kube-vip"], b"an agent");
        let certificates = String::from_utf8_lossy(&layer["etc/ssl/certs/ca-certificates.crt"]);
        assert!(certificates.matches("BEGIN CERTIFICATE").count() > 50);
    }
}
