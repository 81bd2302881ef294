//! A cluster and everything around it.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually, owner, program};

use super::clients::Clients;
use super::node::Node;
use super::release::Release;
use super::{GATEWAY, agent, kubeadm, server, typed};

/// An earlier kubeadm looks for a kubelet of its own release and for crictl, and does without both.
const LENIENT: &str = "kubeadm() { command kubeadm \"$@\" --skip-phases preflight; }\n";

/// The control plane's address.
pub(crate) const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 100));

/// Where the kubelet finds the agent.
const MANIFEST: &str = "/etc/kubernetes/manifests/kube-vip.yaml";

/// What the agents of a control plane elect with.
const LEASE: &str = "plndr-cp-lock";

/// How long agents may take until they are ready.
const PATIENCE: Duration = Duration::from_secs(90);

/// Where the documentation says how a cluster is made, and by which flag that way is known.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Way {
    /// The owner has the Lease.
    Lease,
    /// The nodes agree among themselves.
    Raft,
}

impl Way {
    fn commands(self) -> Result<String> {
        let (document, flag) = match self {
            Self::Lease => ("README.md", "--leaderElection "),
            Self::Raft => ("docs/kubernetes.md", "--leaderElectionType raft"),
        };
        typed::first_node(document, flag, &VIP.to_string())
    }
}

/// Nodes n1, n2 and n3, switched off at first, and a client.
#[derive(Debug)]
pub(crate) struct Site {
    nodes: Vec<Node>,
    client: Host,
    images: Vec<PathBuf>,
    /// kubeadm is of another release than all else.
    is_earlier: bool,
    join: Option<String>,
    manifests: Vec<String>,
    // Last, so that all else has ended before.
    lab: Lab,
}

impl Site {
    /// Wires it, and packs what runs on it.
    pub(crate) fn new() -> Result<Self> {
        Self::with(&Release::find()?)
    }

    /// The same with kubeadm of the oldest release that is supported.
    pub(crate) fn earlier() -> Result<Self> {
        Ok(Self { is_earlier: true, ..Self::with(&Release::earlier()?)? })
    }

    fn with(release: &Release) -> Result<Self> {
        let mut site = Self::wired(release)?;
        let directory = site.lab.directory();
        symlink(program()?, directory.join("programs/kube-vip"))?;
        site.images.push(agent::pack(&directory.join("kube-vip.tar"))?);
        if let Some(go) = agent::go_program() {
            site.images.push(agent::pack_go(&go, &directory.join("go.tar"))?);
        }
        Ok(site)
    }

    fn wired(release: &Release) -> Result<Self> {
        let lab = Lab::new(&lab::Topology::bridge(3, 1)?.untouched())?;
        lab.wire().shell(&format!("ip addr add {GATEWAY}/24 dev br0"))?;
        let programs = lab.directory().join("programs");
        fs::create_dir_all(&programs)?;
        kubeadm::install(release, &programs)?;
        let nodes = ["n1", "n2", "n3"];
        let nodes = nodes.map(|name| Node::new(&lab, name, &programs, release.pause()?));
        let nodes = nodes.into_iter().collect::<Result<_>>()?;
        let kubernetes = lab.directory().join("kubernetes.tar");
        release.pack(&kubernetes)?;
        let images = vec![kubernetes, server::pack(&lab.directory().join("server.tar"))?];
        Ok(Self {
            nodes,
            client: lab.host("c1").clone(),
            images,
            is_earlier: false,
            join: None,
            manifests: Vec::new(),
            lab,
        })
    }

    /// A node; a panic when there is none of that name, for that is a slip in the test.
    #[track_caller]
    pub(crate) fn node(&self, name: &str) -> &Node {
        let found = self.nodes.iter().find(|node| node.name() == name);
        found.unwrap_or_else(|| panic!("there is no node {name}"))
    }

    /// The same, to be switched on and off.
    #[track_caller]
    pub(crate) fn node_mut(&mut self, name: &str) -> &mut Node {
        let found = self.nodes.iter_mut().find(|node| node.name() == name);
        found.unwrap_or_else(|| panic!("there is no node {name}"))
    }

    /// Switches on a node that has never been, and gives it what Kubernetes' packages and its registry
    /// would.
    pub(crate) fn install(&mut self, name: &str) -> Result<()> {
        self.node_mut(name).boot()?;
        let node = self.node(name);
        for image in &self.images {
            node.run(&["ctr", "-n", "k8s.io", "images", "import", &image.display().to_string()])?;
        }
        node.shell(
            "mkdir -p /etc/kubernetes/manifests
             # How full this machine is does not concern the node.
             flags='--cgroup-driver=cgroupfs --eviction-hard=memory.available<1Mi --image-gc-high-threshold=100'
             [ ! -e /sys/fs/cgroup/memory ] || flags=\"$flags --fail-cgroupv1=false\"
             echo \"KUBELET_EXTRA_ARGS='$flags'\" >/etc/default/kubelet",
        )?;
        Ok(())
    }

    /// Makes n1 the first node of a cluster, by what people are told to type there.
    pub(crate) fn init(&mut self, way: Way) -> Result<()> {
        let mut commands = way.commands()?;
        if self.is_earlier {
            commands.insert_str(0, LENIENT);
        }
        self.init_by(&commands)
    }

    /// A cluster of n1 alone, with neither an agent nor its image.
    pub(crate) fn without_agent() -> Result<Self> {
        let mut site = Self::wired(&Release::find()?)?;
        let address = site.node("n1").address();
        site.init_by(&format!(
            "kubeadm init --control-plane-endpoint {address} --apiserver-cert-extra-sans {VIP}"
        ))?;
        Ok(site)
    }

    fn init_by(&mut self, commands: &str) -> Result<()> {
        self.install("n1")?;
        let output = self.node("n1").shell(commands)?;
        self.join = Some(kubeadm::join_command(&output)?);
        // The table of connections is the machine's: in a node kube-proxy may not change its size, and ends.
        self.node("n1").shell(
            "kubectl -n kube-system get configmap kube-proxy -o yaml |
                 sed 's/maxPerCore: null/maxPerCore: 0/' | kubectl replace -f -
             kubectl -n kube-system delete pod -l k8s-app=kube-proxy --wait=false",
        )?;
        self.let_pods_in()
    }

    /// Adds a node to the control plane, by what people and `kubeadm init` are told to type there.
    pub(crate) fn join(&mut self, name: &str, way: Way) -> Result<()> {
        self.install(name)?;
        let node = self.node(name);
        if matches!(way, Way::Raft) {
            let secret = self.node("n1").run(&["cat", "/var/lib/kube-vip/secret"])?;
            node.shell(&format!("umask 077; echo '{}' >/var/lib/kube-vip/secret", secret.trim()))?;
        }
        node.shell(&typed::other_manifest(&way.commands()?)?)?;
        node.shell(self.join.as_ref().context("there is no cluster to join")?)?;
        self.let_pods_in()
    }

    /// There are no other nodes for them.
    fn let_pods_in(&self) -> Result<()> {
        let taint = "node-role.kubernetes.io/control-plane:NoSchedule-";
        self.kubectl("n1", &format!("taint nodes --all --overwrite {taint} || true")).map(drop)
    }

    /// Asks a node's own API server, as an administrator.
    pub(crate) fn kubectl(&self, node: &str, words: &str) -> Result<String> {
        let node = self.node(node);
        let server = format!("https://{}:6443", node.address());
        node.shell(&format!("kubectl --request-timeout 5s --server {server} {words}"))
    }

    /// Gives it objects.
    pub(crate) fn apply(&self, node: &str, objects: &str) -> Result<String> {
        self.kubectl(node, &format!("apply -f - <<'END'\n{objects}\nEND"))
    }

    /// Has Services served, and the one called `web` at this address, as the documentation says.
    pub(crate) fn serve_services(&self, node: &str, address: Ipv4Addr) -> Result<()> {
        self.node(node).shell(&typed::services(&address.to_string())?).map(drop)
    }

    /// Has a DaemonSet hold the control plane's address, as the documentation says.
    pub(crate) fn serve_by_daemon_set(&self, node: &str) -> Result<()> {
        self.node(node).shell(&typed::daemon_set(&VIP.to_string())?).map(drop)
    }

    /// What an administrator looks at when an object does not do what it should: all Pods, that object, and what a
    /// DaemonSet's Pods have said last.
    pub(crate) fn state(&self, object: &str, daemon_set: &str) -> String {
        let questions = [
            "get pods -A -o wide".to_owned(),
            format!("describe {object}"),
            format!(
                "-n kube-system logs -l app.kubernetes.io/name={daemon_set} --prefix --tail 40"
            ),
        ];
        let answers = questions.map(|question| {
            let answer = self.kubectl("n1", &question);
            format!("== {question}\n{}", answer.unwrap_or_else(|error| format!("{error:#}")))
        });
        answers.join("\n")
    }

    /// On which nodes a DaemonSet's Pods are ready.
    pub(crate) fn ready_pods(&self, node: &str, daemon_set: &str) -> Result<Vec<String>> {
        let path = "jsonpath={range .items[?(@.status.containerStatuses[0].ready==true)]}\
                    {.spec.nodeName} {end}";
        let label = format!("app.kubernetes.io/name={daemon_set}");
        let ask = format!("-n kube-system get pods -l {label} -o '{path}'");
        Ok(self.kubectl(node, &ask)?.split_whitespace().map(str::to_owned).collect())
    }

    /// A host that is no node.
    pub(crate) fn client(&self) -> &Host {
        &self.client
    }

    /// Who has the Lease, as a node's API server has it. Between two holders there may be nobody.
    pub(crate) fn holder(&self, node: &str) -> Result<String> {
        let path = "jsonpath={.spec.holderIdentity}";
        let ask = format!("-n kube-system get lease {LEASE} -o {path}");
        eventually(PATIENCE, "somebody has the Lease", || {
            let holder = self.kubectl(node, &ask)?;
            ensure!(!holder.is_empty(), "nobody has it");
            Ok(holder)
        })
    }

    /// What a node's kubelet is to run as the agent.
    pub(crate) fn manifest(&self, node: &str) -> Result<String> {
        self.node(node).run(&["cat", MANIFEST])
    }

    /// Gives it another one, as an editor would, and waits until that agent runs.
    pub(crate) fn set_manifest(&self, node: &str, text: &str) -> Result<()> {
        let old = self.agent(node).ok();
        // The kubelet leaves files alone whose names begin with a dot, until this one is whole.
        let new = "/etc/kubernetes/manifests/.new";
        let write = format!("cat >{new} <<'END'\n{text}\nEND\nmv {new} {MANIFEST}");
        self.node(node).shell(&write)?;
        eventually(PATIENCE, "the kubelet starts the changed Pod", || {
            let now = self.agent(node)?;
            ensure!(Some(now) != old, "the old one runs");
            Ok(())
        })
    }

    /// The process that is a node's agent, by its number there.
    pub(crate) fn agent(&self, node: &str) -> Result<u32> {
        let found = self.node(node).run(&["pgrep", "-fx", "/kube-vip manager"])?;
        found.trim().parse().with_context(|| format!("{node} runs these agents: {found:?}"))
    }

    /// Keeps what the nodes are like now.
    pub(crate) fn remember(&mut self) -> Result<()> {
        let names = self.nodes.iter().map(Node::name);
        self.manifests = names.map(|name| self.manifest(name)).collect::<Result<_>>()?;
        Ok(())
    }

    /// Makes them like that again.
    pub(crate) fn restore(&mut self) -> Result<()> {
        for node in self.nodes.iter_mut().filter(|node| !node.is_up()) {
            node.boot()?;
        }
        let names = self.nodes.iter().map(Node::name).collect::<Vec<_>>();
        eventually(PATIENCE, "no DaemonSet has agents", || {
            self.kubectl(names[0], "-n kube-system delete daemonset --ignore-not-found kube-vip-ds")
        })?;
        for (name, manifest) in names.iter().zip(&self.manifests) {
            if self.manifest(name).ok().as_ref() != Some(manifest) {
                self.set_manifest(name, manifest)?;
            }
        }
        self.wait_ready(&names)
    }

    /// Takes it away.
    pub(crate) fn remove_manifest(&self, node: &str) -> Result<()> {
        self.node(node).run(&["rm", MANIFEST]).map(drop)
    }

    /// What `kube-vip kubeadm join` prints there for the documented flags and some more.
    pub(crate) fn other_manifest(&self, node: &str, more: &str) -> Result<String> {
        let command = typed::other_manifest(&Way::Lease.commands()?)?;
        let (command, _) = command.split_once(" >").context("it writes no file")?;
        self.node(node).shell(&format!("{command} {more}"))
    }

    /// What the Go program prints for the same purpose, and the image that has it there.
    pub(crate) fn go_manifest(&self) -> Result<(String, &'static str)> {
        let go = agent::go_program().context("KUBE_VIP_GO names no program")?;
        let words = "manifest pod --interface eth0 --controlplane --arp --leaderElection --address";
        let words = words.split(' ').map(str::to_owned).chain([VIP.to_string()]);
        let output = Command::new(go).args(words).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let manifest = String::from_utf8(output.stdout)?;
        let line = manifest.lines().find(|line| line.trim().starts_with("image: "));
        let line = line.context("it names no image")?;
        let indent = &line[..line.len() - line.trim_start().len()];
        Ok((manifest.replace(line, &format!("{indent}image: {}", agent::GO)), agent::GO))
    }

    /// An error where a node's own programs do not get an answer at the address.
    pub(crate) fn reaches_address(&self, node: &str) -> Result<()> {
        let ask =
            format!("kubectl --request-timeout 3s --server https://{VIP}:6443 get --raw /livez");
        let asked = || self.node(node).shell(&ask);
        eventually(Duration::from_secs(30), "the node reaches the address", asked).map(drop)
    }

    /// Waits until an agent runs on each of these nodes, ready by their Pods' conditions, and one of them
    /// answers for the address.
    pub(crate) fn wait_ready(&self, nodes: &[&str]) -> Result<()> {
        let path =
            "jsonpath={range .items[*]}{.metadata.name}={.status.containerStatuses[0].ready} {end}";
        eventually(PATIENCE, "agents are ready", || {
            // What the API says of a node that was just switched on is old news.
            nodes.iter().try_for_each(|node| self.agent(node).map(drop))?;
            let ready = self.kubectl(nodes[0], &format!("-n kube-system get pods -o '{path}'"))?;
            let missing =
                nodes.iter().find(|node| !ready.contains(&format!("kube-vip-{node}=true")));
            ensure!(missing.is_none(), "not on {missing:?}: {ready}");
            owner(&self.client, VIP).map(drop)
        })?;
        self.reaches_address(nodes[0])
    }

    /// Begins to use the address from the client, and to ask whose it is.
    pub(crate) fn watch(&self) -> Result<Clients> {
        Clients::start(&self.client, VIP, &self.node("n1").file("/etc/kubernetes/pki/ca.crt"))
    }
}
