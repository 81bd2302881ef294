//! `kube-vip check`: validates the manager's settings, or a plain host's file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kube_vip_base::name_service;
use serde_json::{Map, Value, json};

use super::flags::{enable_flag, file_with_environment};
use super::{output, runtime};
use crate::agent;
use crate::config::{Config, ConfigError};
use crate::settings::{self, Flags, Kind, Origin, Settings};
use crate::status::Style;
use crate::status::columns::{Cell, Table};

/// Validate the settings of `kube-vip manager`, or the file of `kube-vip start`
///
/// Prints each non-default setting with its source, then ignored settings, then errors. Starts nothing. Exits with 0
/// if the settings are valid; `kube-vip doctor` checks them against a node.
#[derive(Debug, clap::Args)]
#[command(mut_args = Flags::hide, after_help = "\
Also takes the settings of `kube-vip manager`; its --help lists them.

Examples:
  kube-vip check -c /etc/kube-vip/config.yaml
  kube-vip check --arp --controlplane --address 192.168.0.40
  kube-vip check --config-file kube-vip.yaml --all          Include defaults
  kube-vip check -o json | jq .settings.vip_leaseduration   For scripts")]
pub(super) struct Check {
    /// Check this plain host's file, also against its interfaces, secret and commands
    #[arg(short = 'c', long = "config", value_name = "FILE")]
    file: Option<PathBuf>,

    /// Output format; json and yaml include defaults
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,

    /// Include settings that have their default value
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    flags: Flags,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum Format {
    #[default]
    Table,
    Json,
    Yaml,
}

/// Placeholder for redacted values.
const SECRET: &str = "(secret)";

/// The manager's settings, and notices about how they were interpreted.
struct LoadedSettings {
    settings: Settings,
    notices: Vec<String>,
}

impl Check {
    /// Runs `kube-vip check`: validates a plain host's file, or else the manager's flags and environment. Prints the
    /// result, and fails if there is a problem.
    pub(super) fn run(self) -> anyhow::Result<()> {
        if let Some(path) = &self.file {
            return check_file(path, self.output);
        }

        let LoadedSettings { settings, mut notices } = self.load_settings();
        notices.extend(settings.notices.iter().cloned());
        notices.extend(settings.without_effect());
        notices.extend(missing_interfaces(&settings));

        let problems = settings.manager().err().unwrap_or_default();
        let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();

        output::print(match self.output {
            Format::Table => {
                let mut text = table(&settings, self.all, output::style());
                for notice in &notices {
                    text.push_str(notice);
                    text.push('\n');
                }
                text
            }
            Format::Json => format!("{:#}\n", report(&settings, &notices, &problems)),
            Format::Yaml => crate::manifest::to_yaml(&[report(&settings, &notices, &problems)]),
        })?;
        ensure_no_problems(problems)
    }

    /// Loads the settings of `kube-vip manager` from the flags and the environment.
    ///
    /// Old manifests of Go kube-vip run `kube-vip start`, which implies the control plane. If the settings look like
    /// theirs, this enables the control plane too, and returns a notice about it.
    fn load_settings(&self) -> LoadedSettings {
        let settings = settings::load(&self.flags);
        let serves_anything = settings.is_on("cp_enable") || settings.is_on("svc_enable");
        let is_old_manifest = settings.is_on("vip_leaderelection") && !serves_anything;
        if !is_old_manifest {
            return LoadedSettings { settings, notices: Vec::new() };
        }

        let mut flags = self.flags.clone();
        enable_flag(&mut flags, "controlplane");
        let notice =
            "cp_enable: is missing, as in manifests with `start`; `kube-vip manager` needs it";
        LoadedSettings { settings: settings::load(&flags), notices: vec![notice.to_owned()] }
    }
}

fn report(settings: &Settings, notices: &[String], problems: &[String]) -> Value {
    json!({ "settings": values(settings), "notices": notices, "problems": problems })
}

fn ensure_no_problems(problems: Vec<String>) -> anyhow::Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(output::print_all_but_last(problems.into_iter().map(anyhow::Error::msg)))
}

/// A notice for each configured interface that this machine lacks.
///
/// A missing interface is no error, because manifests are usually checked on another machine.
fn missing_interfaces(settings: &Settings) -> Vec<String> {
    let mut notices = Vec::new();
    for setting in ["vip_interface", "vip_servicesinterface"] {
        let name = settings.text(setting);
        let names_interface = !matches!(name, "" | "auto");
        if names_interface && nix::net::if_::if_nametoindex(name).is_err() {
            notices.push(format!(
                "{setting}: this machine has no interface {name}, and the nodes were not checked; \
                 run `kube-vip doctor` with these settings on one"
            ));
        }
    }
    notices
}

/// The file's notices, and one for each backend name that does not resolve.
///
/// A name that does not resolve is no error, since the agent goes on trying.
fn file_notices(config: &Config) -> Vec<String> {
    let mut names = BTreeSet::new();
    for balancer in config.features.host.balancers.values() {
        names.extend(balancer.names.iter().map(|backend| &*backend.name));
    }

    let mut notices = config.notices.clone();
    for name in names {
        if let Err(error) = name_service::host_addresses(name) {
            notices.push(format!("backend {name}: {error}; it is not used until it resolves"));
        }
    }
    notices
}

/// Checks the configuration file of a host outside Kubernetes, prints the result, and fails if there is a problem.
fn check_file(path: &Path, format: Format) -> anyhow::Result<()> {
    let source = file_with_environment(path.to_owned());
    let config = source.load();
    let file_name = source.name();

    let mut notices = Vec::new();
    let mut problems = Vec::new();
    match config {
        Ok(config) => {
            notices = file_notices(&config);
            // The file is well-formed, so check it against this host's interfaces, secret and commands.
            match runtime::run(agent::check_file(config)) {
                Ok(warnings) => notices.extend(warnings),
                Err(error) => problems = list_problems(&file_name, error),
            }
        }
        Err(error) => problems = list_problems(&file_name, error.into()),
    }

    print_file_report(&file_name, &notices, &problems, format)?;
    ensure_no_problems(problems)
}

/// Prints the result of checking a file. Only JSON and YAML include the `problems`, which the caller also reports as
/// errors.
fn print_file_report(
    file_name: &str,
    notices: &[String],
    problems: &[String],
    format: Format,
) -> anyhow::Result<()> {
    let report = json!({ "notices": notices, "problems": problems });
    output::print(match format {
        Format::Json => format!("{report:#}\n"),
        Format::Yaml => crate::manifest::to_yaml(&[report]),
        Format::Table => {
            for notice in notices {
                output::warning(notice);
            }
            if problems.is_empty() { format!("{file_name} is valid\n") } else { String::new() }
        }
    })
}

/// One message for each problem in `error`, since a [`ConfigError`] about the file `name` can hold several.
fn list_problems(name: &str, error: anyhow::Error) -> Vec<String> {
    match error.downcast::<ConfigError>() {
        Ok(error) => error
            .problems()
            .iter()
            .map(|problem| ConfigError::new(name, vec![problem.clone()]).to_string())
            .collect(),
        Err(error) => vec![format!("{error:#}")],
    }
}

/// Renders the settings that are set, or `all` of them, with the origin of each value. Secrets are masked.
fn table(settings: &Settings, all: bool, style: Style) -> String {
    let mut table = Table::new(&["SETTING", "VALUE", "FROM"]);
    for value in settings.values() {
        if all || value.origin != Origin::Default {
            let is_masked = value.setting.secret && !value.text.is_empty();
            let text = if is_masked { SECRET } else { &value.text };
            table.row([value.setting.name, text, &value.source()].map(Cell::plain));
        }
    }

    let mut text = String::new();
    table.print(&mut text, style);
    text
}

/// Maps the name of each setting to its value and origin, for JSON and YAML output.
fn values(settings: &Settings) -> Map<String, Value> {
    let mut values = Map::new();
    for value in settings.values() {
        let entry = json!({ "value": typed_value(value), "from": value.source() });
        values.insert(value.setting.name.to_owned(), entry);
    }
    values
}

/// Converts a setting's text to the JSON type of its kind. Secrets are masked.
fn typed_value(value: &settings::Value) -> Value {
    let text = value.text.as_str();
    if value.setting.secret && !text.is_empty() {
        return json!(SECRET);
    }

    match value.setting.kind {
        Kind::Bool | Kind::Number(..) | Kind::Object => {
            serde_json::from_str(text).unwrap_or(Value::Null)
        }
        Kind::List => crate::text::words::list(text).collect(),
        Kind::Text | Kind::Word(_) | Kind::Duration => json!(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_interface_is_mentioned() {
        for (name, notices) in [("lo", 0), ("missing0", 1)] {
            let flags = vec![("interface".to_owned(), name.to_owned())];
            let settings = settings::resolve(&flags, &Vec::new(), None);
            assert_eq!(missing_interfaces(&settings).len(), notices);
        }
    }
}
