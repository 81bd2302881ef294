//! Resolves kernel module dependencies into a load order.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Module paths by name.
#[derive(Debug)]
pub(super) struct Modules(BTreeMap<String, PathBuf>);

/// A decompressed module.
#[derive(Debug)]
pub(super) struct Module {
    pub(super) name: String,
    pub(super) content: Vec<u8>,
}

impl Modules {
    /// Indexes `directory` recursively.
    pub(super) fn of(directory: &Path) -> Result<Self> {
        let mut modules = BTreeMap::new();
        collect(directory, &mut modules)?;
        ensure!(
            !modules.is_empty() || directory.join("modules.builtin").is_file(),
            "there are no modules in {}",
            directory.display()
        );
        Ok(Self(modules))
    }

    /// Returns the modules and their dependencies in load order, skipping built-in ones.
    pub(super) fn in_order(&self, wanted: &[&str]) -> Result<Vec<Module>> {
        let mut order = Vec::new();
        wanted.iter().try_for_each(|name| self.add(name, &mut order))?;
        Ok(order)
    }

    fn add(&self, name: &str, order: &mut Vec<Module>) -> Result<()> {
        let Some(path) = self.0.get(name) else { return Ok(()) };
        if order.iter().any(|module| module.name == name) {
            return Ok(());
        }
        let content = read(path)?;
        for needed in needs(&content).split(',').filter(|name| !name.is_empty()) {
            self.add(&needed.replace('-', "_"), order)?;
        }
        order.push(Module { name: name.to_owned(), content });
        Ok(())
    }
}

fn collect(directory: &Path, modules: &mut BTreeMap<String, PathBuf>) -> Result<()> {
    let entries = fs::read_dir(directory).with_context(|| directory.display().to_string())?;
    for entry in entries {
        let path = entry?.path();
        if path.is_dir() && !path.is_symlink() {
            collect(&path, modules)?;
        } else if let Some((name, _)) =
            path.file_name().and_then(|name| name.to_str()).and_then(|name| name.split_once(".ko"))
        {
            modules.insert(name.replace('-', "_"), path);
        }
    }
    Ok(())
}

/// Reads a module, decompressing it if needed.
fn read(path: &Path) -> Result<Vec<u8>> {
    if path.extension().is_none_or(|end| end != "xz") {
        return fs::read(path).with_context(|| path.display().to_string());
    }
    let output = Command::new("xz").arg("-dc").arg(path).output();
    let output = output.with_context(|| format!("running xz on {}", path.display()))?;
    ensure!(output.status.success(), "xz cannot read {}", path.display());
    Ok(output.stdout)
}

/// The NUL-terminated `depends=` field of a module's modinfo.
fn needs(module: &[u8]) -> String {
    const WORD: &[u8] = b"\0depends=";
    let found = module.windows(WORD.len()).position(|bytes| bytes == WORD);
    let text = found.map(|at| &module[at + WORD.len()..]).unwrap_or_default();
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_load_first() {
        let directory = std::env::temp_dir().join(format!("modules-{}", std::process::id()));
        fs::create_dir_all(directory.join("net")).unwrap();
        let write = |name: &str, needs: &str| {
            let content = format!("\x7fELF\0license=GPL\0depends={needs}\0name={name}\0");
            fs::write(directory.join(name), content).unwrap();
        };
        write("net/nft_nat.ko", "nf_nat,nf-tables");
        write("nf_nat.ko", "nf_tables");
        write("nf-tables.ko", "");
        let modules = Modules::of(&directory).unwrap();
        let order = modules.in_order(&["nft_nat", "bridge", "nf_tables"]).unwrap();
        fs::remove_dir_all(&directory).unwrap();
        let names: Vec<_> = order.iter().map(|module| module.name.as_str()).collect();
        assert_eq!(names, ["nf_tables", "nf_nat", "nft_nat"]);
    }
}
