//! Builds patched copies of the source, for mutation, chaos and upgrade tests.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use crate::fingerprint::Fingerprint;
use crate::toolchain::{self, BPF_TARGET};
use crate::{build_ebpf, child, paths, setup};

/// A replacement of consecutive lines in one file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mutation {
    pub(crate) name: String,
    pub(crate) what: String,
    pub(crate) file: PathBuf,
    old: Vec<String>,
    new: Vec<String>,
}

impl Mutation {
    fn parse(name: &str, text: &str) -> Result<Self> {
        let (mut what, mut file) = (Vec::new(), None);
        let (mut old, mut new) = (Vec::new(), Vec::new());
        for line in text.lines().filter(|line| !line.is_empty()) {
            match line.split_once(' ') {
                Some(("#", words)) => what.push(words),
                Some(("file", path)) => file = Some(PathBuf::from(path)),
                Some(("-", line)) => old.push(line.trim().to_owned()),
                Some(("+", line)) => new.push(line.to_owned()),
                _ => bail!("{name}: invalid line `{line}`: expected `#`, `file`, `-` or `+`"),
            }
        }
        let file = file.with_context(|| format!("{name} has no `file` line"))?;
        ensure!(!old.is_empty(), "{name} has no `-` line");
        Ok(Self { name: name.to_owned(), what: what.join(" "), file, old, new })
    }

    /// Parses several mutations, each starting at a `file` line.
    fn parse_all(name: &str, text: &str) -> Result<Vec<Self>> {
        let mut parts: Vec<Vec<&str>> = Vec::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            match parts.last_mut() {
                Some(part) if !line.starts_with("file ") => part.push(line),
                _ => parts.push(vec![line]),
            }
        }
        parts.iter().map(|part| Self::parse(name, &part.join("\n"))).collect()
    }

    /// Applies the replacement. The old lines must occur exactly once.
    fn apply(&self, source: &str) -> Result<String> {
        let lines: Vec<&str> = source.lines().collect();
        let is_here = |at: &usize| {
            let here = lines.get(*at..at + self.old.len());
            here.is_some_and(|here| here.iter().zip(&self.old).all(|(a, b)| a.trim() == b))
        };
        let places: Vec<usize> = (0..lines.len()).filter(is_here).collect();
        let [at] = places[..] else {
            bail!(
                "{}: `{}` occurs {} times in {}; update the mutation to match the source",
                self.name,
                self.old.join(" "),
                places.len(),
                self.file.display()
            );
        };
        let new = self.new.iter().map(String::as_str);
        let rest = lines[at + self.old.len()..].iter().copied();
        let all: Vec<&str> = lines[..at].iter().copied().chain(new).chain(rest).collect();
        Ok(all.join("\n") + "\n")
    }

    /// Compiles the mutated eBPF programs and returns the object's directory.
    pub(crate) fn compile(&self, tools: &setup::Tools) -> Result<PathBuf> {
        let (root, tree) = (paths::root(), paths::target().join("mutants/tree"));
        let one = std::slice::from_ref(self);
        for dir in ["kube-vip-ebpf", "kube-vip-common"] {
            copy(&root.join(dir), &tree.join(dir), one, Path::new(dir))?;
        }
        // kube-vip-common inherits from the workspace manifest.
        let manifest = fs::read_to_string(root.join("Cargo.toml"))?;
        let shared = manifest.find("[workspace.package]").context("no [workspace.package]")?;
        write(
            &tree.join("Cargo.toml"),
            format!("[workspace]\n{}", &manifest[shared..]).as_bytes(),
        )?;

        let build = paths::target().join("mutants/build");
        let mut cargo =
            build_ebpf::bpf_cargo_in(tools, "build", &tree.join("kube-vip-ebpf"), &build)?;
        cargo.args(["--release", "--bin", "kube-vip-ebpf"]);
        child::hidden(&mut cargo, &format!("compiling {}", self.name), "mutants")?;
        let objects = paths::target().join("mutants/bpf");
        let object = build.join(BPF_TARGET).join("release/kube-vip-ebpf");
        write(&objects.join("kube-vip-ebpf.o"), &fs::read(object)?)?;
        Ok(objects)
    }

    /// Builds the mutated agent in a separate tree and returns its path.
    pub(crate) fn build_agent(&self, tools: &setup::Tools) -> Result<PathBuf> {
        let tree = paths::target().join("sabotage/tree");
        copy_workspace(&tree, std::slice::from_ref(self))?;
        let object = match self.file.starts_with("kube-vip-ebpf") {
            true => self.compile(tools)?,
            false => paths::target().join("bpf"),
        };
        let build = paths::target().join("sabotage/build");
        let mut cargo = child::cargo();
        cargo
            .args(["build", "--package", "kube-vip", "--target-dir"])
            .arg(&build)
            .current_dir(&tree)
            .env_remove("CARGO_BUILD_TARGET")
            .env("KUBE_VIP_EBPF_OBJECT", object.join("kube-vip-ebpf.o"));
        child::stream(&mut cargo, &format!("building kube-vip with {}", self.name))?;
        Ok(build.join("debug/kube-vip"))
    }
}

/// Builds the agent and eBPF programs with all patches in `file`, unless they are up to date, and returns the agent's
/// path.
///
/// It shares the normal target directory, so only the packages whose version the patch changes are recompiled. The
/// normal agent is overwritten and must be rebuilt afterwards.
pub(crate) fn build_variant(tools: &setup::Tools, file: &str) -> Result<PathBuf> {
    let name = Path::new(file).file_stem().unwrap_or_default().to_string_lossy();
    let directory = paths::target().join("variants").join(&*name);
    let (stamp, program) = (directory.join("stamp"), directory.join("kube-vip"));
    let inputs = variant_inputs(tools, file)?;
    let old = fs::read_to_string(&stamp).map(|text| Fingerprint::from_text(&text));
    let same = old.is_ok_and(|old| inputs.difference(&old).is_none());
    if same && program.is_file() {
        return Ok(program);
    }
    let text = fs::read_to_string(paths::root().join(file));
    let changes = Mutation::parse_all(&name, &text.with_context(|| format!("reading {file}"))?)?;
    let (tree, programs) = (directory.join("tree"), Path::new("kube-vip-ebpf"));
    copy_workspace(&tree, &changes)?;
    copy(&paths::root().join(programs), &tree.join(programs), &changes, programs)?;

    let build = directory.join("bpf-build");
    let mut cargo = build_ebpf::bpf_cargo_in(tools, "build", &tree.join(programs), &build)?;
    cargo.args(["--release", "--bin", "kube-vip-ebpf"]);
    child::hidden(&mut cargo, &format!("compiling the eBPF programs with {name}"), "variant")?;
    let object = directory.join("kube-vip-ebpf.o");
    write(&object, &fs::read(build.join(BPF_TARGET).join("release/kube-vip-ebpf"))?)?;

    let mut cargo = child::cargo();
    cargo
        .arg("build")
        .args(crate::build::AS_TESTS)
        .args(["--bin", "kube-vip", "--target-dir"])
        .arg(paths::target())
        .current_dir(&tree)
        .env_remove("CARGO_BUILD_TARGET")
        .env("KUBE_VIP_EBPF_OBJECT", object);
    child::hidden(&mut cargo, &format!("building kube-vip with {name}"), "variant")?;
    write(&program, &fs::read(paths::target().join("debug/kube-vip"))?)?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    write(&stamp, inputs.to_text().as_bytes())?;
    Ok(program)
}

/// The directories that the agent is compiled from, without its eBPF programs.
const SOURCES: [&str; 13] = [
    "kube-vip",
    "kube-vip-base",
    "kube-vip-bgp",
    "kube-vip-common",
    "kube-vip-config",
    "kube-vip-dhcp",
    "kube-vip-kubernetes",
    "kube-vip-plan",
    "kube-vip-quorum",
    "kube-vip-types",
    "kube-vip-upnp",
    "kube-vip-vrrp",
    "manifests",
];

/// The fingerprint of a variant's inputs.
fn variant_inputs(tools: &setup::Tools, file: &str) -> Result<Fingerprint> {
    let mut inputs = Fingerprint::default();
    inputs.value("rustc", &toolchain::version()?);
    inputs.value("rustc for BPF", &tools.toolchain()?.version);
    inputs.value("bpf-linker", &tools.linker()?.version);
    for name in ["Cargo.toml", "Cargo.lock", file] {
        inputs.file(name, &paths::root().join(name))?;
    }
    SOURCES
        .iter()
        .chain(&["kube-vip-ebpf"])
        .try_for_each(|name| inputs.tree(name, &paths::root().join(name)))?;
    Ok(inputs)
}

/// Copies the user-space workspace and applies `changes`.
fn copy_workspace(tree: &Path, changes: &[Mutation]) -> Result<()> {
    let root = paths::root();
    for part in ["Cargo.toml", "Cargo.lock", "clippy.toml", ".cargo"] {
        let path = root.join(part);
        if path.is_dir() {
            copy(&path, &tree.join(part), changes, Path::new(part))?;
        } else if path.exists() {
            write(&tree.join(part), &fs::read(path)?)?;
        }
    }
    SOURCES
        .iter()
        .chain(&["bench", "demo", "fuzz", "tests", "xtask"])
        .try_for_each(|dir| copy(&root.join(dir), &tree.join(dir), changes, Path::new(dir)))
}

/// Reads all mutations in a directory, sorted by name.
pub(crate) fn all(dir: &str) -> Result<Vec<Mutation>> {
    let dir = paths::root().join(dir);
    let mut all = Vec::new();
    for entry in fs::read_dir(&dir).with_context(|| format!("failed to read {}", dir.display()))? {
        let path = entry?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let text = fs::read_to_string(&path)
            .with_context(|| format!("failed to read {}", path.display()))?;
        all.push(Mutation::parse(&name, &text)?);
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(all)
}

/// Mirrors a directory with the mutations applied. Unchanged files keep their modification times, and stale files are
/// removed.
fn copy(from: &Path, to: &Path, mutations: &[Mutation], name: &Path) -> Result<()> {
    for old in fs::read_dir(to).into_iter().flatten() {
        let old = old?;
        if from.join(old.file_name()).exists() {
            continue;
        }
        let remove = if old.file_type()?.is_dir() { fs::remove_dir_all } else { fs::remove_file };
        remove(&old.path())
            .with_context(|| format!("failed to remove {}", old.path().display()))?;
    }
    for entry in fs::read_dir(from).with_context(|| format!("failed to read {}", from.display()))? {
        let entry = entry?;
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        let name = name.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            if entry.file_name() != "target" {
                copy(&path, &target, mutations, &name)?;
            }
        } else if mutations.iter().any(|mutation| mutation.file == name) {
            let mut own = mutations.iter().filter(|mutation| mutation.file == name);
            let source = fs::read_to_string(&path)?;
            let source = own.try_fold(source, |source, mutation| mutation.apply(&source))?;
            write(&target, source.as_bytes())?;
        } else {
            // Preserve the modification time, so that cargo reuses the original's artefacts.
            write(&target, &fs::read(&path)?)?;
            let times = fs::FileTimes::new().set_modified(fs::metadata(&path)?.modified()?);
            fs::File::options().write(true).open(&target)?.set_times(times)?;
        }
    }
    Ok(())
}

fn write(path: &Path, content: &[u8]) -> Result<()> {
    if fs::read(path).ok().as_deref() == Some(content) {
        return Ok(());
    }
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    }
    fs::write(path, content).with_context(|| format!("failed to write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use super::{Mutation, all};
    use crate::{compare, mutants, paths, test};

    #[test]
    fn a_mutation_replaces_its_unique_match() {
        let text = "# Why.\nfile a/b.rs\n- let a = 1;\n+ let a = 2;\n";
        let mutation = Mutation::parse("m", text).unwrap();
        assert_eq!(mutation.what, "Why.");
        let mutated = mutation.apply("fn f() {\n    let a = 1;\n}\n").unwrap();
        assert_eq!(mutated, "fn f() {\nlet a = 2;\n}\n");
        assert!(mutation.apply("fn f() {}\n").is_err());
        assert!(mutation.apply("let a = 1;\nlet a = 1;\n").is_err());
        assert!(Mutation::parse("m", "file a\n+ b\n").is_err());
    }

    #[test]
    fn mutations_follow_the_source() {
        let (model, chaos) = (all(mutants::MUTATIONS).unwrap(), all(compare::SABOTAGE).unwrap());
        assert!(model.len() >= 10 && chaos.len() >= 2);
        for mutation in model.into_iter().chain(chaos) {
            let source = fs::read_to_string(paths::root().join(&mutation.file)).unwrap();
            mutation.apply(&source).unwrap();
        }
        let text = fs::read_to_string(paths::root().join(test::OTHER_LAYOUT)).unwrap();
        let mut sources = BTreeMap::new();
        for change in Mutation::parse_all("other", &text).unwrap() {
            let read = || fs::read_to_string(paths::root().join(&change.file)).unwrap();
            let source = sources.entry(change.file.clone()).or_insert_with(read);
            *source = change.apply(source).unwrap();
        }
    }
}
