//! Generates a configuration file from flags, for `kube-vip sample config`.

use serde::{Serialize, Serializer};

use super::overrides::Overrides;
use super::top_level;
use crate::config::{Config, ConfigError};
use crate::manifest::to_yaml;
use crate::text::host_name;
use crate::text::yaml::{Node, Value};

const HEAD: &str = "\
# Start it with: kube-vip start -c /etc/kube-vip/config.yaml
# For an annotated example, run `kube-vip sample config` without flags.
";

/// Refers to a secret file, because generated configurations get shared.
const SECRET: &str = "\
# Run `kube-vip secret /etc/kube-vip/secret` on one host, then copy the file to the others.
secretFile: /etc/kube-vip/secret
";

impl Overrides {
    /// Validates the flags and renders the equivalent configuration file.
    pub fn render(&self) -> Result<String, ConfigError> {
        let empty_file = "";
        let config = top_level::read(empty_file, "the command line", &host_name(), self)?;
        let mut root = Node { line: 0, value: Value::Map(Vec::new()) };
        self.apply_to(&mut root);
        Ok(file(&root, &config))
    }
}

/// Renders a YAML tree as a configuration file with its explanatory comments. `config` is the parsed form of `root`.
pub(super) fn file(root: &Node, config: &Config) -> String {
    let mut text = HEAD.to_owned() + &to_yaml(&[&root.value]);
    if config.election.secret().is_some() {
        text.push_str(SECRET);
    }
    text
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => out.serialize_unit(),
            Self::Bool(value) => value.serialize(out),
            Self::Int(value) => value.serialize(out),
            Self::Float(value) => value.serialize(out),
            Self::Text(text) => text.serialize(out),
            Self::List(nodes) => out.collect_seq(nodes.iter().map(|node| &node.value)),
            Self::Map(entries) => {
                out.collect_map(entries.iter().map(|entry| (&entry.key, &entry.value.value)))
            }
        }
    }
}
