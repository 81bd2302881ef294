//! Extracts shell commands from the documentation and runs them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};

use crate::agent::program;
use crate::apiserver::{ApiServer, kubernetes_program};
use crate::host::Host;

/// Gives a host a private `/etc` and `/var/lib` for commands to write to.
const OWN_FILES: &str = "
    mkdir -p /run/etc /run/lib/kube-vip
    cp -a /etc/. /run/etc
    mount --bind /run/etc /etc
    mount --bind /var/lib/kube-vip /run/lib/kube-vip
    mount --rbind /run/lib /var/lib";

/// A shell on a lab host, with a copy of `manifests/` and the documented programs in `PATH`.
#[derive(Clone, Debug)]
pub struct Reader {
    host: Host,
    setup: String,
}

impl Reader {
    pub fn new(host: &Host) -> Result<Self> {
        host.shell(OWN_FILES)?;
        let (home, programs) = (host.directory().join("home"), host.directory().join("programs"));
        for directory in [&home, &programs] {
            fs::create_dir_all(directory)?;
        }
        symlink(program()?, programs.join("kube-vip"))?;
        let manifests = root().join("manifests");
        host.run(&["cp", "-r", text(&manifests)?, text(&home)?])?;
        let (home, programs) = (text(&home)?, text(&programs)?);
        // Without a timeout, curl would wait minutes for an address that is not served yet.
        fs::write(format!("{home}/.curlrc"), "noproxy = *\nmax-time = 5\n")?;
        let setup = format!("export HOME={home} PATH={programs}:$PATH; cd {home}\n");
        Ok(Self { host: host.clone(), setup })
    }

    /// Also provides `kubectl`, `helm` and an admin kubeconfig.
    pub fn administrator(host: &Host, server: &ApiServer) -> Result<Self> {
        let mut reader = Self::new(host)?;
        for name in ["kubectl", "helm"] {
            symlink(kubernetes_program(name)?, host.directory().join("programs").join(name))?;
        }
        reader.setup += &format!("export KUBECONFIG={}\n", text(&server.kubeconfig())?);
        Ok(reader)
    }

    /// Makes `helm` the last release of version 3.
    pub fn use_helm_3(&self) -> Result<()> {
        let link = self.host.directory().join("programs/helm");
        fs::remove_file(&link)?;
        Ok(symlink(kubernetes_program("helm3")?, link)?)
    }

    /// Runs the commands and returns their output.
    pub fn types(&self, commands: &str) -> Result<String> {
        self.host.shell(&format!("{}{commands}", self.setup))
    }
}

/// An `sh` code block, and the `text` block after it that shows its output.
#[derive(Debug)]
pub struct GuideStep {
    pub commands: String,
    /// Empty if the page shows none.
    pub output: String,
}

/// The `sh` code blocks in a document's section, including its subsections.
pub fn commands(document: &str, heading: &str) -> Result<Vec<String>> {
    Ok(steps(document, heading)?.into_iter().map(|step| step.commands).collect())
}

/// Like [`commands`], with the output that the page shows.
pub fn steps(document: &str, heading: &str) -> Result<Vec<GuideStep>> {
    let path = root().join(document);
    let page = fs::read_to_string(&path).with_context(|| format!("reading {document}"))?;
    let found = blocks(&page, heading).with_context(|| document.to_owned())?;
    ensure!(!found.is_empty(), "{document} has no commands under {heading:?}");
    Ok(found)
}

fn blocks(page: &str, heading: &str) -> Result<Vec<GuideStep>> {
    let level = heading.split(' ').next().map_or(0, str::len);
    let mut lines = page.lines().skip_while(|line| *line != heading);
    if lines.next().is_none() {
        bail!("there is no {heading:?}");
    }
    let mut found = Vec::new();
    let mut block: Option<(&str, String)> = None;
    for line in lines {
        match (&mut block, line.strip_prefix("```")) {
            (None, Some(kind)) => block = Some((kind, String::new())),
            (Some(_), Some(_)) => match block.take() {
                Some(("sh", commands)) => found.push(GuideStep { commands, output: String::new() }),
                Some(("text", output)) => {
                    found.last_mut().context("output without a command")?.output = output;
                }
                _ => {}
            },
            (Some((_, text)), None) => *text += &format!("{line}\n"),
            (None, None) => {
                let depth = line.len() - line.trim_start_matches('#').len();
                if (1..=level).contains(&depth) {
                    break;
                }
            }
        }
    }
    Ok(found)
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a path that is not UTF-8")
}

#[cfg(test)]
mod tests {
    use super::blocks;

    #[test]
    fn commands_belong_to_the_heading_above_them() {
        let page = "\
## A
```sh
a
# no heading
```
### B
```yaml
b: 1
```
```sh
c
```
## D
```sh
d
```
```text
e
```
";
        let commands = |heading| {
            Vec::from_iter(blocks(page, heading).unwrap().into_iter().map(|step| step.commands))
        };
        assert_eq!(commands("## A"), ["a\n# no heading\n", "c\n"]);
        assert_eq!(commands("### B"), ["c\n"]);
        assert_eq!(commands("## D"), ["d\n"]);
        assert_eq!(blocks(page, "## D").unwrap()[0].output, "e\n");
        assert!(blocks(page, "## E").is_err());
    }
}
