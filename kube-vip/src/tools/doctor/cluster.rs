//! Checks the API server, RBAC, Leases and other load balancers.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use kube_vip_kubernetes::Client;
use kube_vip_kubernetes::client::{Access, is_ca_certificate_error};
use kube_vip_kubernetes::inspect::{self, Permission};
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::Name;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::CertificateError::NotValidForNameContext;
use tokio_rustls::rustls::Error as TlsError;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::ParsedCertificate;

use super::network::connect;
use crate::config::{Config, Trust};
use crate::linux::tls;
use crate::settings::{ElectionBackend, Manager, Services};
use crate::sources::kubernetes::balancers::{TakenLeases, find_competing_balancers};
use crate::sources::kubernetes::lease_name;
use crate::status::{Code, Condition, HOST, Severity};

const API_TIMEOUT: Duration = Duration::from_secs(4);

// Resources, each after its API group. The core group has no name.
const LEASES: (&str, &str) = ("coordination.k8s.io", "leases");
const NODES: (&str, &str) = ("", "nodes");
const SERVICES: (&str, &str) = ("", "services");
const SERVICE_STATUS: (&str, &str) = ("", "services/status");
const ENDPOINT_SLICES: (&str, &str) = ("discovery.k8s.io", "endpointslices");
const CONFIG_MAPS: (&str, &str) = ("", "configmaps");

// The namespace and the object name of a permission that is not limited to one.
const CLUSTER_WIDE: Option<&str> = None;
const ANY_NAME: Option<&str> = None;

/// Checks the cluster through its API: the agent's permissions, its Lease, the Nodes' addresses and competing load
/// balancers. `is_running` tells whether the agent runs on this host.
///
/// An unreachable server or a missing permission is returned as the only finding.
pub(super) async fn check(
    manager: &Manager,
    access: &Access,
    config: &Config,
    is_running: bool,
) -> Result<Vec<Condition>> {
    let client = match client(access).await {
        Ok(client) => client,
        Err(error) => return Ok(vec![api_unreachable(&error, manager, access, is_running)]),
    };

    let lease = main_lease(manager)?;
    if let Some(condition) = missing_permissions(&client, manager, lease.as_ref()).await? {
        return Ok(vec![condition]);
    }

    let mut found = Vec::new();
    if let Some(lease) = &lease
        && !is_lease_left_to_other_balancer(manager, config)
    {
        found.extend(vacant_lease(&client, lease, is_running).await?);
    }
    found.extend(nodes_with_vip(&client, manager).await?);

    if let Some(services) = &manager.services
        && should_be_only_status_writer(services)
    {
        if is_running {
            // Look for load balancers that also handle a Service which these agents already serve.
            found.extend(find_competing_balancers(&client, access.installation(), config).await?);
        }
        found.extend(other_status_writers(&client, services, config).await?);
    }
    Ok(found)
}

/// Whether the agents' main Lease is the one for Services, and another load balancer needs it for itself. It is then
/// not their fault if that Lease has no holder.
fn is_lease_left_to_other_balancer(manager: &Manager, config: &Config) -> bool {
    manager.control_plane.is_none() && TakenLeases::of(config).services
}

/// Whether the agents write the statuses of Services, and do not share that work with MetalLB.
fn should_be_only_status_writer(settings: &Services) -> bool {
    let writes_statuses = settings.writes;
    writes_statuses && settings.metallb.is_none()
}

/// The finding for an API server that cannot be reached, with the likeliest remedy. `is_running` tells whether the
/// agent runs. It is an error only if the API server should be up by now.
fn api_unreachable(
    error: &anyhow::Error,
    manager: &Manager,
    access: &Access,
    is_running: bool,
) -> Condition {
    let fix = if is_ca_certificate_error(error.as_ref()) {
        "the API server presents a CA certificate; give it a server certificate"
    } else if is_running && access.server().is_some() {
        "start the API server, or restore this node's path to it"
    } else {
        "start the API server, or pass the right kubeconfig with --k8sConfigPath"
    };

    // On the first node of a cluster, kube-vip is installed before the API server.
    let is_needed = is_running || manager.control_plane.is_none();
    let message = format!("failed to reach the API server: {}", inspect::describe(error.as_ref()));
    Code::ApiUnreachable.condition(HOST, message, fix).error_if(is_needed)
}

/// One finding for all permissions that the agent needs and these credentials lack.
async fn missing_permissions(
    client: &Client,
    manager: &Manager,
    lease: Option<&LeaseName>,
) -> Result<Option<Condition>> {
    let needed = required_permissions(manager, lease);
    let requests: Vec<_> =
        needed.iter().map(|permission| has_permission(permission, client)).collect();
    let granted = try_join_all(requests).await?;

    let mut missing = Vec::new();
    for (permission, is_granted) in needed.iter().zip(granted) {
        if !is_granted {
            missing.push(permission.to_string());
        }
    }
    if missing.is_empty() {
        return Ok(None);
    }

    let evidence = format!("these credentials may not {}", missing.join(", "));
    Ok(Some(Code::PermissionDenied.condition(HOST, evidence, rbac_remedy(manager))))
}

/// The shell command that grants the permissions for these settings.
fn rbac_remedy(manager: &Manager) -> String {
    let flag = match &manager.services {
        Some(services) if services.metallb.is_some() => " --metallb",
        Some(services) if services.pools.is_some() => " --pools",
        _ => "",
    };

    let mut command = format!("kube-vip manifest rbac{flag} | kubectl apply -f -");
    if manager.control_plane.is_some() {
        command.push_str("  # during kubeadm init, give the static Pod super-admin.conf instead");
    }
    command
}

/// The finding for a Lease that exists, but has no live holder. It is an error only if the agent is running.
async fn vacant_lease(
    client: &Client,
    lease: &LeaseName,
    is_running: bool,
) -> Result<Option<Condition>> {
    let LeaseName { namespace, name } = lease;
    if !inspect::is_vacant(client, namespace, name).await? {
        return Ok(None);
    }

    let condition = Code::LeaseVacant.condition(
        name,
        format!("the Lease {namespace}/{name} has no live holder"),
        "start an agent on a healthy node; `kubectl vip doctor` checks them all",
    );
    Ok(Some(condition.error_if(is_running)))
}

/// A finding for each control plane Node that has registered the VIP as its own address.
async fn nodes_with_vip(client: &Client, manager: &Manager) -> Result<Vec<Condition>> {
    let Some(plane) = &manager.control_plane else { return Ok(Vec::new()) };
    let nodes = inspect::control_plane_addresses(client).await?;

    let mut found = Vec::new();
    for (node, vip) in nodes.iter().filter(|(_, address)| plane.vips.contains(address)) {
        found.push(Code::NodeHasVip.condition(
            node,
            format!("the Node {node} has the VIP {vip} as its InternalIP, so its traffic goes to the VIP's owner"),
            format!("restart the kubelet on {node} with --node-ip set to that host's own address"),
        ));
    }
    Ok(found)
}

/// Finds other load balancers that write the status of Services which this agent serves.
async fn other_status_writers(
    client: &Client,
    services: &Services,
    config: &Config,
) -> Result<Vec<Condition>> {
    let serves = |class: Option<&str>| services.class.serves(class);
    let writers =
        inspect::other_status_writers(client, services.namespace.as_deref(), serves).await?;

    let mut found = Vec::new();
    for (writer, example_service) in writers {
        if is_left_to_other_balancer(config, &example_service) {
            continue;
        }
        found.push(Code::OtherLoadBalancer.condition(
            &writer,
            format!("{writer} last wrote the load balancer status of {example_service}"),
            "remove that load balancer (K3s: --disable servicelb), or give its Services a loadBalancerClass",
        ));
    }
    Ok(found)
}

/// Whether the Service `NAMESPACE/NAME` has a condition which says that kube-vip leaves it to another load balancer, or
/// is still checking whether to.
fn is_left_to_other_balancer(config: &Config, service: &str) -> bool {
    let Some((namespace, name)) = service.split_once('/') else { return false };
    config.services.get(&Name::new(namespace, name)).is_some_and(|service| service.is_left())
}

/// Connects to the API server, and verifies within [`API_TIMEOUT`] that it answers.
pub(in crate::tools) async fn client(access: &Access) -> Result<Client> {
    let attempt = async {
        let kubeconfig = access.look().await?;
        let client = access.client(kubeconfig)?;
        client.apiserver_version().await?;
        Ok(client)
    };
    timeout(API_TIMEOUT, attempt).await?
}

/// The Lease that the agent always competes for: that of the control plane, or without one, the Lease that all Services
/// share. `None` if the election uses no such Lease.
fn main_lease(manager: &Manager) -> Result<Option<LeaseName>> {
    if let Some(control_plane) = &manager.control_plane {
        let election_backend = &control_plane.agreement;
        if control_plane.elected && *election_backend == ElectionBackend::Lease {
            return lease_name(&control_plane.lease).map(Some);
        }
    } else if let Some(services) = &manager.services {
        let has_lease_per_service = services.elect_each;
        if services.elected && !has_lease_per_service {
            return lease_name(&services.lease).map(Some);
        }
    }
    Ok(None)
}

/// Whether these credentials have a permission. For EndpointSlices, the same permission on Endpoints is enough, because
/// the agent falls back to those.
async fn has_permission(permission: &Permission, client: &Client) -> Result<bool> {
    let is_granted = permission.is_granted(client).await?;
    if is_granted || permission.resource != "endpointslices" {
        return Ok(is_granted);
    }

    let endpoints = Permission {
        verb: permission.verb,
        group: "",
        resource: "endpoints",
        namespace: permission.namespace.clone(),
        name: None,
    };
    Ok(endpoints.is_granted(client).await?)
}

/// The RBAC permissions without which the agent cannot work with these settings. `lease` is the Lease that it competes
/// for, if any.
fn required_permissions(manager: &Manager, lease: Option<&LeaseName>) -> Vec<Permission> {
    let mut permissions = Vec::new();
    if let Some(lease) = lease {
        let namespace = Some(lease.namespace.as_str());
        require(&mut permissions, &["get", "update"], LEASES, namespace, Some(&lease.name));
        require(&mut permissions, &["create"], LEASES, namespace, ANY_NAME);
    }

    if manager.control_plane.as_ref().is_some_and(|plane| plane.balancer.is_some()) {
        require(&mut permissions, &["list", "watch"], NODES, CLUSTER_WIDE, ANY_NAME);
    }
    if let Some(services) = &manager.services {
        permissions.extend(service_permissions(services));
    }
    permissions
}

/// The RBAC permissions that the agent needs to serve LoadBalancer Services with these `settings`.
fn service_permissions(settings: &Services) -> Vec<Permission> {
    let namespace = settings.namespace.as_deref();
    let mut permissions = Vec::new();
    require(&mut permissions, &["list", "watch"], SERVICES, namespace, ANY_NAME);
    require(&mut permissions, &["list", "watch"], ENDPOINT_SLICES, namespace, ANY_NAME);

    if settings.writes {
        require(&mut permissions, &["update"], SERVICE_STATUS, namespace, ANY_NAME);
    }

    // The agent reads the address pools from a ConfigMap, and writes each allocated address to its Service.
    if let Some(pools) = &settings.pools {
        require(
            &mut permissions,
            &["list", "watch"],
            CONFIG_MAPS,
            Some(&pools.namespace),
            Some(&pools.name),
        );
        require(&mut permissions, &["patch"], SERVICES, namespace, ANY_NAME);
    }

    let has_lease_per_service = settings.elect_each;
    if has_lease_per_service {
        require(&mut permissions, &["get", "create", "update"], LEASES, namespace, ANY_NAME);
    }
    permissions
}

/// Adds a permission for each verb.
fn require(
    permissions: &mut Vec<Permission>,
    verbs: &[&'static str],
    (group, resource): (&'static str, &'static str),
    namespace: Option<&str>,
    name: Option<&str>,
) {
    permissions.extend(verbs.iter().map(|verb| Permission {
        verb,
        group,
        resource,
        namespace: namespace.map(str::to_owned),
        name: name.map(str::to_owned),
    }));
}

/// Checks that the local API server's certificate is valid for each VIP and its DNS names.
///
/// If it is valid for none of them, the findings become errors. The exception is a certificate with a custom DNS name,
/// by which clients may reach the VIP.
pub(super) async fn certificate(manager: &Manager, config: &Config) -> Result<Vec<Condition>> {
    let Some(control_plane) = &manager.control_plane else { return Ok(Vec::new()) };
    let own_address =
        config.local_peer.addresses.first().copied().unwrap_or(Ipv4Addr::LOCALHOST.into());
    let server = SocketAddr::new(own_address, control_plane.port);

    // The handshake accepts any certificate, so that its names can be checked afterwards.
    let tls_config = tls::Settings::new(Trust::Anybody).get()?;
    let connector = TlsConnector::from(tls_config);

    let mut names: Vec<String> = control_plane.vips.iter().map(ToString::to_string).collect();
    names.extend(control_plane.names.clone());

    let mut found = Vec::new();
    let mut has_custom_name = false;
    for name in &names {
        if let Some(error) = name_error(&connector, server, name).await? {
            // The error lists the certificate's names. Those that installers add, such as the node's name, are not
            // custom.
            has_custom_name |= may_have_custom_dns_name(&error, &config.local_peer.id);
            found.push(mismatch(server, name));
        }
    }

    let all_names_failed = found.len() == names.len();
    if all_names_failed && !has_custom_name {
        for finding in &mut found {
            finding.severity = Severity::Error;
        }
    }
    Ok(found)
}

/// Connects to `server` as `name`, and returns why its certificate is not valid for that name, if it is not.
async fn name_error(
    connector: &TlsConnector,
    server: SocketAddr,
    name: &str,
) -> Result<Option<TlsError>> {
    let name = ServerName::try_from(name.to_owned())?;
    let stream = connect(server).await.with_context(|| format!("failed to connect to {server}"))?;
    let stream = connector.connect(name.clone(), stream).await?;

    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates().unwrap_or_default();
    let certificate = chain.first().context("the server sent no certificate")?;
    Ok(verify_server_name(&ParsedCertificate::try_from(certificate)?, &name).err())
}

/// The finding that the certificate of `server` is not valid for the address or DNS `name`.
fn mismatch(server: SocketAddr, name: &str) -> Condition {
    Code::CertificateMismatch.condition(
        server,
        format!(
            "the certificate of {server} is not valid for {name}, so clients that use this address reject it"
        ),
        format!(
            "add {name} to kubeadm's apiServer.certSANs and reissue the certificate (K3s and RKE2: --tls-san {name})"
        ),
    )
}

/// Whether the certificate that was rejected with `error` may have a DNS name beyond those that installers always add,
/// such as the node's name `host`. Clients may reach the VIP by that other name.
fn may_have_custom_dns_name(error: &TlsError, host: &str) -> bool {
    // Other errors do not list the certificate's names, so a custom one cannot be ruled out.
    let TlsError::InvalidCertificate(NotValidForNameContext { presented, .. }) = error else {
        return true;
    };

    for entry in presented {
        // rustls lists the names in their debug format.
        let dns_name = entry.strip_prefix("DnsName(\"").and_then(|rest| rest.strip_suffix("\")"));
        let Some(name) = dns_name else { continue };

        let is_standard = ["kubernetes", "localhost", host].contains(&name)
            || name.starts_with("kubernetes.default");
        if !is_standard {
            return true;
        }
    }
    false
}
