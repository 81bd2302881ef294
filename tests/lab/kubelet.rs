//! Simulates how a kubelet starts a manifest's container: arguments, environment, mounted files and host aliases.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::admin::Admin;
use crate::agent::Launch;
use crate::apiserver::ApiServer;
use crate::host::Host;

const ACCOUNT: &str = "/run/secrets/kubernetes.io/serviceaccount";

/// Gives a program an `/etc` of its own, as a container has one.
const CONTAINER: &str = "mount --bind \"$0\" /etc; exec \"$@\"";

/// Converts a Pod or DaemonSet manifest into launch options for the binary under test.
pub fn container(manifest: &str, node: &Host, server: &ApiServer, admin: &Admin) -> Result<Launch> {
    let object: Value = serde_saphyr::from_str(manifest).context("invalid manifest YAML")?;
    let spec = match object["kind"].as_str() {
        Some("DaemonSet") => &object["spec"]["template"]["spec"],
        _ => &object["spec"],
    };
    let [container] = spec["containers"].as_array().context("no containers")?.as_slice() else {
        anyhow::bail!("more than one container")
    };
    let etc = etc(spec, node, server)?;
    let etc = etc.to_str().context("a path that is not UTF-8")?;
    let mut launch =
        Launch::default().through(&["unshare", "--mount", "sh", "-ec", CONTAINER, etc]);
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or("kube-system");
    let literal = |text: &Value| text.as_str().unwrap_or_default().replace("$$", "$");
    let arguments: Vec<_> =
        container["args"].as_array().context("no args")?.iter().map(literal).collect();
    launch = launch.arguments(arguments.iter().map(String::as_str));
    for variable in container["env"].as_array().into_iter().flatten() {
        let name = variable["name"].as_str().context("a variable without name")?;
        let reference = &variable["valueFrom"]["secretKeyRef"];
        let given = match reference["name"].as_str().zip(reference["key"].as_str()) {
            Some((secret, key)) => {
                let secret =
                    admin.get(&format!("/api/v1/namespaces/{namespace}/secrets/{secret}"))?;
                String::from_utf8(
                    STANDARD.decode(secret["data"][key].as_str().context("no such key")?)?,
                )?
            }
            None => literal(&variable["value"]),
        };
        let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
            Some("spec.nodeName") => node.name(),
            Some("metadata.name") => object["metadata"]["name"].as_str().context("no name")?,
            Some("metadata.namespace") => {
                object["metadata"]["namespace"].as_str().context("no namespace")?
            }
            None => &given,
            Some(other) => anyhow::bail!("{name} is from {other}"),
        };
        launch = launch.environment(name, value);
    }
    if let Some(account) = spec["serviceAccountName"].as_str() {
        give_account(node, server, namespace, &admin.token(namespace, account)?)?;
        let address = server.address();
        launch = launch
            .environment("KUBERNETES_SERVICE_HOST", &address.ip().to_string())
            .environment("KUBERNETES_SERVICE_PORT", &address.port().to_string());
    }
    Ok(launch)
}

/// Builds the container's `/etc` from the Pod's host aliases and mounts.
fn etc(spec: &Value, node: &Host, server: &ApiServer) -> Result<PathBuf> {
    let etc = node.directory().join("etc");
    fs::create_dir_all(etc.join("kubernetes"))?;
    let mut hosts = "127.0.0.1 localhost\n".to_owned();
    for alias in spec["hostAliases"].as_array().into_iter().flatten() {
        let names = alias["hostnames"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let names = names.collect::<Vec<_>>().join(" ");
        hosts += &format!("{} {names}\n", alias["ip"].as_str().context("an alias without ip")?);
    }
    fs::write(etc.join("hosts"), hosts)?;
    fs::write(etc.join("nsswitch.conf"), "hosts: files\n")?;
    for mount in spec["containers"][0]["volumeMounts"].as_array().into_iter().flatten() {
        let path = mount["mountPath"].as_str().context("a mount without path")?;
        if mount["name"] == "pki-mask" {
            continue;
        }
        if let Some(inside) = path.strip_prefix("/etc/") {
            // A manifest may ask for the file or for the directory of kubeadm's files.
            let known = ["kubernetes", "kubernetes/admin.conf"].contains(&inside);
            ensure!(known, "no node has a {path}");
            fs::copy(server.kubeconfig(), etc.join("kubernetes/admin.conf"))?;
        }
    }
    Ok(etc)
}

fn give_account(node: &Host, server: &ApiServer, namespace: &str, token: &str) -> Result<()> {
    let authority = fs::read_to_string(server.kubeconfig().with_file_name("ca.crt"))?;
    node.run(&["mkdir", "-p", ACCOUNT])?;
    for (name, text) in [("token", token), ("namespace", namespace), ("ca.crt", &authority)] {
        let line = format!("cat >{ACCOUNT}/{name}");
        node.feed(&["sh", "-c", &line], text)?;
    }
    Ok(())
}
