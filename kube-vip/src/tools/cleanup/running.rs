//! The error for an agent that is still running, with a stop command that suits its supervisor.

use std::fmt;
use std::fs;

/// An agent that runs on this host.
#[derive(Debug, thiserror::Error)]
pub(crate) struct Running {
    pub instance: String,
    /// `None` if the process is not visible in this PID namespace.
    pub pid: Option<u32>,
    supervisor: Supervisor,
}

/// The process manager that would restart the agent.
#[derive(Debug, PartialEq, Eq)]
enum Supervisor {
    Kubelet,
    /// A systemd unit name.
    Unit(String),
    /// The runtime (Docker or Podman) and container ID.
    Container(&'static str, String),
    Unknown,
}

impl Running {
    /// Detects the agent's supervisor from its cgroup.
    pub(super) fn new(instance: &str, pid: Option<u32>) -> Self {
        let group = pid.and_then(|pid| fs::read_to_string(format!("/proc/{pid}/cgroup")).ok());
        let supervisor = group.as_deref().map_or(Supervisor::Unknown, supervisor);
        Self { instance: instance.to_owned(), pid, supervisor }
    }
}

impl fmt::Display for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `kube-vip uninstall` recognises this error by its wording.
        write!(f, "instance {:?} is already running on this host", self.instance)?;
        match self.pid {
            Some(pid) => write!(f, " (pid {pid})")?,
            None => f.write_str(" (in another PID namespace)")?,
        }

        f.write_str(", so it cannot be cleaned up; ")?;
        match (&self.supervisor, self.pid) {
            (Supervisor::Kubelet, _) | (Supervisor::Unknown, None) => f.write_str(
                "to stop it, remove its manifest from /etc/kubernetes/manifests, or delete \
                 its DaemonSet",
            ),
            (Supervisor::Unit(unit), _) => write!(f, "to stop it: systemctl stop {unit}"),
            (Supervisor::Container(program, id), _) => write!(f, "to stop it: {program} stop {id}"),
            (Supervisor::Unknown, Some(pid)) => {
                write!(f, "`kill -INT {pid}` stops it and cleans up")
            }
        }
    }
}

/// Identifies what has started a process, from the contents of its `/proc/PID/cgroup`: the kubelet, a container runtime
/// or a systemd unit.
fn supervisor(cgroups: &str) -> Supervisor {
    let components: Vec<&str> = cgroups.lines().flat_map(|line| line.split('/')).collect();
    if components.iter().any(|component| component.starts_with("kubepods")) {
        return Supervisor::Kubelet;
    }
    if let Some(container) = find_container(&components) {
        return container;
    }

    for line in cgroups.lines() {
        let last_component = line.rsplit('/').next().unwrap_or_default();
        if let Some(unit) = last_component.strip_suffix(".service") {
            return Supervisor::Unit(unit.to_owned());
        }
    }
    Supervisor::Unknown
}

/// Recognises a Docker or Podman container by the `components` of its cgroup paths.
fn find_container(components: &[&str]) -> Option<Supervisor> {
    // Under systemd, a container is in `docker-ID.scope` or `libpod-ID.scope`.
    for (program, prefix) in [("docker", "docker-"), ("podman", "libpod-")] {
        let id =
            components.iter().find_map(|name| name.strip_prefix(prefix)?.strip_suffix(".scope"));
        if let Some(id) = id {
            return Some(Supervisor::Container(program, short_id(id)));
        }
    }

    // Without systemd, Docker uses `docker/ID`.
    for pair in components.windows(2) {
        if let ["docker", id] = pair {
            return Some(Supervisor::Container("docker", short_id(id)));
        }
    }
    None
}

fn short_id(id: &str) -> String {
    id.chars().take(12).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_supervisor_of_an_agent_is_detected() {
        let docker = |id: &str| Supervisor::Container("docker", id.to_owned());
        for (groups, expected) in [
            (
                "0::/kubepods.slice/kubepods-pod1.slice/cri-containerd-77.scope\n",
                Supervisor::Kubelet,
            ),
            ("9:memory:/kubepods/besteffort/pod1/77\n0::/\n", Supervisor::Kubelet),
            ("0::/system.slice/kube-vip.service\n", Supervisor::Unit("kube-vip".to_owned())),
            ("0::/system.slice/docker-0123456789abcdef.scope\n", docker("0123456789ab")),
            ("4:cpu:/docker/0123456789abcdef\n", docker("0123456789ab")),
            ("0::/user.slice/user-0.slice/session-3.scope\n", Supervisor::Unknown),
            ("", Supervisor::Unknown),
        ] {
            assert_eq!(supervisor(groups), expected, "{groups}");
        }
    }

    #[test]
    fn the_remedy_is_a_command() {
        let by_hand =
            Running { instance: "a".into(), pid: Some(17), supervisor: Supervisor::Unknown };
        assert!(by_hand.to_string().contains("`kill -INT 17`"), "{by_hand}");
        let unit = Supervisor::Unit("kube-vip".into());
        let unit = Running { supervisor: unit, ..by_hand };
        assert!(unit.to_string().ends_with("systemctl stop kube-vip"), "{unit}");
    }
}
