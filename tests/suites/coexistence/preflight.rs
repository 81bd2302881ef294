//! `kube-vip preflight` against an API server, with credentials that can only read.

use anyhow::{Result, ensure};
use serde_json::json;

use super::incumbent::write_status;
use super::site::{POOL, Site};

const READER: &str = "\
kubectl create serviceaccount reader
kubectl create clusterrole reader --verb=get,list,watch --resource='*.*'
kubectl create clusterrolebinding reader --clusterrole=reader --serviceaccount=default:reader
kubectl config view --raw --flatten > reader.conf
kubectl --kubeconfig reader.conf config set-credentials reader --token=$(kubectl create token reader)
kubectl --kubeconfig reader.conf config set-context --current --user=reader
ln -s $(command -v kube-vip) kubectl-vip";

const NOBODY: &str = "\
kubectl create serviceaccount nobody
cp reader.conf nobody.conf
kubectl --kubeconfig nobody.conf config set-credentials reader --token=$(kubectl create token nobody)";

const PROVIDER: &str = "kubectl -n kube-system create configmap kubevip \
    --from-literal range-global=10.77.0.110-10.77.0.119 --dry-run=client -o yaml | kubectl apply -f -";

#[test]
fn harm_is_found_before_installing() -> Result<()> {
    Site::run(|site| {
        site.types(READER)?;
        let named = &format!("--installation main {POOL}");

        site.cluster.serve_with("waiting", "web", "", "ipFamilyPolicy: SingleStack")?;
        site.cluster.serve_with("greedy", "web", "", "loadBalancerIP: 10.77.0.11")?;
        let texts = [
            "No other load balancer",
            "serve at 10.77.0.120",
            "refuse 10.77.0.11 is the address of node n1",
        ];
        expect(site, named, 0, &texts)?;

        let server = site.cluster.server.host().v4();
        let with_server = format!("--installation main --pool {server}");
        expect(site, &with_server, 0, &["belongs to a node or the control plane"])?;

        without_permissions(site)?;
        beside_go(site, named)?;
        beside_own_objects(site, named)?;
        on_unsuitable_nodes(site, named)
    })
}

/// The API server's refusal is shown as its message, not as a dump of its fields.
fn without_permissions(site: &Site) -> Result<()> {
    site.types(NOBODY)?;

    let output = site.types("./kubectl-vip status --kubeconfig nobody.conf 2>&1 || true")?;

    ensure!(output.contains("is forbidden: User"), "{output}");
    ensure!(!output.contains("Status {"), "{output}");
    Ok(())
}

fn beside_go(site: &Site, named: &str) -> Result<()> {
    let admin = &site.cluster.admin;
    site.types(PROVIDER)?;
    site.types("kube-vip manifest pod --services --arp --noBPF | kubectl apply -f -")?;
    site.cluster.serve_with("production", "web", "", "ipFamilyPolicy: SingleStack")?;
    write_status(site, "production", "kube-vip", &["10.77.0.110"])?;

    let texts =
        ["default/production 10.77.0.110 leave it is left to Go kube-vip", "kube-vip.io/main"];
    expect(site, named, 0, &texts)?;
    expect(site, POOL, 1, &["kube-system/kubevip change", "cloud-provider (range-global)"])?;

    let overlapping = "--installation main --pool 10.77.0.100-10.77.0.115";
    expect(site, overlapping, 1, &["in use by default/production", "overlaps the ConfigMap"])?;
    expect(site, &format!("{overlapping} --takeOver"), 0, &[])?;

    admin.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: nodes, namespace: default}, \
         spec: {podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 10.77.0.8/29}}]}]}}",
    )?;
    expect(site, named, 0, &["NetworkPolicy nodes admits"])?;
    expect(site, &format!("{named} --takeOver"), 1, &["NetworkPolicy nodes admits"])?;
    expect(site, &format!("{named} --takeOver --servicesAnnounceOnly"), 0, &[])
}

/// Applying and deleting a named installation leaves the cloud provider's ConfigMap as it is.
fn beside_own_objects(site: &Site, named: &str) -> Result<()> {
    const CONFIG_MAP: &str = "/api/v1/namespaces/kube-system/configmaps/kubevip";
    let before = site.cluster.admin.get(CONFIG_MAP)?;

    site.types(&format!("kube-vip manifest install {named} | kubectl apply -f -"))?;
    expect(site, named, 0, &["DaemonSet kube-system/kube-vip-main keep"])?;
    expect(site, &format!("{named} --image other"), 0, &["kube-vip-main change"])?;
    let second = "--installation second --peerPort 10134 --pool 10.77.0.129";
    expect(site, second, 1, &["already uses port 10134", "ConfigMap kube-system/kube-vip-main"])?;

    site.types(&format!("kube-vip manifest install {named} | kubectl delete -f -"))?;
    ensure!(site.cluster.admin.get(CONFIG_MAP)? == before);
    Ok(())
}

fn on_unsuitable_nodes(site: &Site, named: &str) -> Result<()> {
    let admin = &site.cluster.admin;
    admin
        .set_status("/api/v1/nodes/n2", &json!({ "nodeInfo": { "kernelVersion": "5.4.0-200" } }))?;
    for name in ["calico-node", "kube-proxy"] {
        admin.apply(&format!(
            "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: {name}, namespace: kube-system}}, \
             spec: {{selector: {{matchLabels: {{app: a}}}}, template: {{metadata: {{labels: {{app: a}}}}, \
             spec: {{containers: [{{name: a, image: a}}]}}}}}}}}"
        ))?;
    }
    site.types("kubectl -n kube-system create configmap kube-proxy --from-literal 'config.conf=mode: ipvs'")?;
    expect(
        site,
        named,
        0,
        &["n2 (5.4.0-200)", "plugin: Calico", "kube-proxy (ipvs)", "strictARP"],
    )?;

    site.types("kubectl label namespace kube-system pod-security.kubernetes.io/enforce=baseline")?;
    expect(site, named, 1, &["[PodSecurity]"])
}

/// Runs it as kubectl's plugin. Columns count as separated by one blank.
fn expect(site: &Site, flags: &str, code: u8, texts: &[&str]) -> Result<()> {
    let output = site.types(&format!(
        "PATH=$PWD:$PATH kubectl vip preflight --kubeconfig reader.conf {flags} 2>&1 && echo exit 0 || echo exit $?"
    ))?;
    println!("$ kubectl vip preflight {flags}\n{output}");

    let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(words.ends_with(&format!("exit {code}")), "{flags}: expected exit {code}");
    for text in texts {
        ensure!(words.contains(text), "{flags}: no {text:?}");
    }
    Ok(())
}
