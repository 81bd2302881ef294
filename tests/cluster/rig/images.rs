//! Builds container images from local binaries, so that nodes pull nothing.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tar::{Builder, EntryType, Header};

/// The binary directory in images, which is in `PATH`.
const PROGRAMS: &str = "usr/local/bin";

/// A layer, which several images may share.
#[derive(Debug)]
pub(super) struct Layer {
    tar: PathBuf,
    digest: String,
}

/// A layer's files and symlinks, keyed by their path in the image.
#[derive(Debug, Default)]
pub(super) struct Content {
    files: BTreeMap<PathBuf, PathBuf>,
    links: BTreeMap<PathBuf, String>,
}

#[derive(Debug)]
pub(super) struct Image<'a> {
    pub(super) name: String,
    pub(super) entry: Vec<&'a str>,
    pub(super) layers: Vec<&'a Layer>,
}

impl Content {
    /// Adds `file` at the path `place`.
    pub(super) fn file(mut self, place: &str, file: &Path) -> Self {
        self.files.insert(place.into(), file.to_owned());
        self
    }

    /// Adds a program, with a symlink for each other name.
    pub(super) fn program(mut self, file: &Path, names: &[&str]) -> Self {
        let own = file.file_name().unwrap_or_default();
        self.files.insert(Path::new(PROGRAMS).join(own), file.to_owned());
        for name in names.iter().filter(|name| **name != own) {
            let target = own.to_string_lossy().into_owned();
            self.links.insert(Path::new(PROGRAMS).join(name), target);
        }
        self
    }

    /// Adds a program's shared libraries at their original paths.
    pub(super) fn libraries(mut self, program: &Path) -> Result<Self> {
        let listed = Command::new("ldd").arg(program).output().context("running ldd")?;
        let listed = String::from_utf8_lossy(&listed.stdout);
        for path in listed.split_whitespace().filter(|word| word.starts_with('/')) {
            // Skip the header line, which names the program itself.
            let path = Path::new(path.trim_end_matches(':'));
            if path == program {
                continue;
            }

            self.files.insert(path.strip_prefix("/")?.to_owned(), path.canonicalize()?);
            if let Some(copy) = lab::machine::path_without_loader_cache(path) {
                self.files.insert(copy.strip_prefix("/")?.to_owned(), path.canonicalize()?);
            }
        }
        Ok(self)
    }

    /// Adds a directory's files, non-recursively.
    pub(super) fn directory(mut self, path: &Path) -> Result<Self> {
        for entry in path.read_dir().with_context(|| format!("reading {}", path.display()))? {
            let path = entry?.path();
            if path.is_file() {
                self.files.insert(path.strip_prefix("/")?.to_owned(), path.canonicalize()?);
            }
        }
        Ok(self)
    }

    pub(super) fn pack(&self, tar: &Path) -> Result<Layer> {
        let file = File::create(tar).with_context(|| format!("writing {}", tar.display()))?;
        let mut hashed = Hashed { inner: BufWriter::new(file), sum: Sha256::new() };
        let mut archive = Builder::new(&mut hashed);
        for (place, path) in &self.files {
            let mut file =
                File::open(path).with_context(|| format!("packing {}", path.display()))?;
            archive.append_data(&mut header(file.metadata()?.len(), 0o755), place, &mut file)?;
        }
        for (place, target) in &self.links {
            let mut header = header(0, 0o777);
            header.set_entry_type(EntryType::Symlink);
            archive.append_link(&mut header, place, target)?;
        }
        archive.finish()?;
        drop(archive);
        hashed.inner.flush()?;
        Ok(Layer { tar: tar.to_owned(), digest: hex::encode(hashed.sum.finalize()) })
    }
}

/// Writes an archive in `docker save` format, for `ctr images import`.
pub(super) fn save(images: &[Image], to: &Path) -> Result<()> {
    let mut archive = Builder::new(BufWriter::new(File::create(to)?));
    let mut list: Vec<Value> = Vec::new();
    let mut layers = BTreeMap::new();
    for image in images {
        let digests = image.layers.iter().map(|layer| format!("sha256:{}", layer.digest));
        let config = json!({
            "architecture": architecture()?,
            "os": "linux",
            "config": {
                "Entrypoint": image.entry,
                "Env": [format!("PATH=/{PROGRAMS}:/usr/sbin:/usr/bin:/sbin:/bin")],
            },
            "rootfs": { "type": "layers", "diff_ids": digests.collect::<Vec<_>>() },
        });
        let config = config.to_string();
        let name = format!("{}.json", hex::encode(Sha256::digest(config.as_bytes())));
        archive.append_data(&mut header(config.len() as u64, 0o644), &name, config.as_bytes())?;
        let paths = image.layers.iter().map(|layer| format!("{}.tar", layer.digest));
        let paths = paths.collect::<Vec<_>>();
        layers.extend(paths.iter().cloned().zip(image.layers.iter().map(|layer| &layer.tar)));
        list.push(json!({ "Config": name, "RepoTags": [image.name], "Layers": paths }));
    }
    for (name, path) in layers {
        let mut file = File::open(path)?;
        archive.append_data(&mut header(file.metadata()?.len(), 0o644), &name, &mut file)?;
    }
    let list = json!(list).to_string();
    archive.append_data(&mut header(list.len() as u64, 0o644), "manifest.json", list.as_bytes())?;
    archive.into_inner()?.flush()?;
    Ok(())
}

/// Finds a system binary, resolving symlinks.
pub(super) fn machine_program(name: &str) -> Result<PathBuf> {
    let places =
        ["/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(|place| Path::new(place).join(name));
    let found = places.into_iter().find(|path| path.exists());
    let found = found.with_context(|| format!("there is no {name} on this machine"))?;
    Ok(fs::canonicalize(found)?)
}

fn architecture() -> Result<&'static str> {
    let known = [("x86_64", "amd64"), ("aarch64", "arm64")];
    let here = std::env::consts::ARCH;
    let found = known.iter().find(|(name, _)| *name == here).map(|(_, name)| *name);
    ensure!(found.is_some(), "unsupported architecture {here}");
    Ok(found.unwrap_or_default())
}

fn header(size: u64, mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_size(size);
    header.set_mode(mode);
    header
}

/// A writer that hashes its data.
struct Hashed<W> {
    inner: W,
    sum: Sha256,
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.sum.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
