//! Settings for LoadBalancer Services and egress.

use crate::settings::setting::{Empty, Group, Kind, State, setting, switch, text};

pub(super) const SERVICES: Group = Group {
    title: "Services",
    about: "VIPs for Services of type LoadBalancer. Most of these variables are read only if the variable \
     svc_enable is also set; the flags are always read.",
    settings: &[
        switch("svc_enable")
            .flag("services")
            .key("enableServices")
            .does("Enable VIPs for Services"),
        text("svc_installation")
            .flag("installation")
            .key("installation")
            .does(
                "Name that gives this installation its own objects, Leases, instance, ports and \
                 loadBalancerClass",
            )
            .option_of("svc_enable"),
        switch("svc_takeover")
            .flag("takeOver")
            .key("takeOver")
            .does(
                "Serve the Services of another load balancer as soon as it stops; if unset, \
                 agents without svc_installation replace those of Go kube-vip",
            )
            .option_of("svc_enable"),
        switch("svc_election")
            .flag("servicesElection")
            .key("enableServicesElection")
            .does("Elect an owner for each Service, instead of one for all")
            .service(),
        text("svc_leasename")
            .default("plndr-svcs-lock")
            .flag("servicesLeaseName")
            .key("servicesLeaseName")
            .does("Name of the Lease for all Services, or NAMESPACE/NAME")
            .service(),
        setting("svc_leases", Kind::Number(1, 64), "1")
            .flag("servicesLeases")
            .key("servicesLeases")
            .does("Number of Leases that spread Service VIPs over nodes; must match on all nodes")
            .service(),
        switch("svc_announce_only")
            .flag("servicesAnnounceOnly")
            .key("servicesAnnounceOnly")
            .does("Only announce Service VIPs; leave load balancing to the service proxy")
            .service(),
        switch("svc_redirect_pods")
            .flag("servicesRedirectPods")
            .key("servicesRedirectPods")
            .does("Redirect the TCP sockets of Pods to backends, even where a service proxy runs")
            .service(),
        switch("svc_allow_without_endpoints")
            .flag("servicesAllowWithoutEndpoints")
            .key("servicesAllowWithoutEndpoints")
            .does(
                "Announce Service VIPs without ready endpoints; the annotation \
                 kube-vip.io/allow-reconcile-without-endpoints overrides it",
            )
            .service(),
        text("svc_namespace")
            .key("serviceNamespace")
            .does("Serve only this namespace; generated manifests use it too")
            .service(),
        text("vip_servicesinterface")
            .flag("serviceInterface")
            .key("servicesInterface")
            .does("Interface for Service VIPs; auto selects it by subnet")
            .option_of("svc_enable"),
        setting("svc_allowed_networks", Kind::List, "")
            .flag("servicesAllowedNetworks")
            .key("servicesAllowedNetworks")
            .does(
                "CIDRs allowed for Service VIPs (default: the pools, or else any); the Namespace annotation \
                 kube-vip.io/allowed-networks overrides them",
            )
            .service(),
        setting("svc_allowed_interfaces", Kind::List, "")
            .flag("servicesAllowedInterfaces")
            .key("servicesAllowedInterfaces")
            .does(
                "Interfaces that Services may request; by default any, or with \
                 svc_allowed_networks only configured ones",
            )
            .service(),
        setting("svc_dhcp_limit", Kind::Number(0, 512), "256")
            .flag("servicesDhcpLimit")
            .key("servicesDhcpLimit")
            .does("Maximum DHCP leases per namespace; defaults to 16 with svc_allowed_networks")
            .service(),
        switch("lb_class_only")
            .flag("lbClassOnly")
            .key("loadBalancerClassOnly")
            .does("Serve only Services of class --lbClassName")
            .service(),
        text("lb_class_name")
            .default("kube-vip.io/kube-vip-class")
            .flag("lbClassName")
            .key("loadBalancerClassName")
            .does("loadBalancerClass to serve; may be empty")
            .service()
            .empty(Empty::Counts),
        switch("lb_class_legacy_handling")
            .default("true")
            .flag("lbClassNameLegacyHandling")
            .key("loadBalancerClassLegacyHandling")
            .does("Also serve Services without a loadBalancerClass")
            .service(),
        switch("pools_enable")
            .flag("pools")
            .key("enablePools")
            .does("Allocate Service IPs from pools, like kube-vip-cloud-provider")
            .service(),
        text("KUBEVIP_CONFIG_MAP")
            .default("kubevip")
            .does("Name of the address pool ConfigMap")
            .option_of("pools_enable"),
        text("KUBEVIP_NAMESPACE")
            .default("kube-system")
            .does("Namespace of the address pool ConfigMap")
            .option_of("pools_enable"),
        switch("metallb_enable")
            .flag("metallb")
            .key("enableMetalLB")
            .does("Allocate and announce Service IPs as MetalLB's objects and annotations say")
            .service(),
        text("metallb_namespace")
            .default("metallb-system")
            .flag("metallbNamespace")
            .key("metallbNamespace")
            .does("Namespace of MetalLB's objects")
            .option_of("metallb_enable"),
        switch("enable_service_security")
            .flag("onlyAllowTrafficServicePorts")
            .key("enableServiceSecurity")
            .does("Drop traffic to a Service VIP except on the Service's ports")
            .service(),
        switch("svc_protect_node")
            .flag("protectNode")
            .key("protectNode")
            .does(
                "Close the node's own ports and node ports at a Service's address; on with \
                 --metallb, in `manifest install` and in the chart",
            )
            .option_of("svc_enable"),
        switch("disable_service_updates")
            .flag("disableServiceUpdates")
            .key("disableServiceUpdates")
            .does("Do not update Service status or annotations")
            .option_of("svc_enable"),
        switch("enable_endpoints")
            .flag("enableEndpoints")
            .key("enableEndpoints")
            .does("Read Endpoints instead of EndpointSlices")
            .state(State::Needless("Endpoints are read only if RBAC forbids EndpointSlices")),
        setting("debounce_time", Kind::Duration, "0s")
            .flag("debounceTime")
            .key("debounceTime")
            .does("Debounce interval for object changes; below 200ms disables it")
            .state(State::Needless("updates are cheap")),
        switch("per_service_election_on_demand")
            .flag("perServiceElectionOnDemand")
            .does("Run a separate election for Services annotated with forcePerServiceElection")
            .option_of("svc_enable"),
        switch("enable_upnp")
            .key("enableUPNP")
            .does(
                "Request UPnP port mappings for Services with kube-vip.io/forwardUPNP; needs \
                 --arp",
            )
            .option_of("svc_enable"),
    ],
};

pub(super) const EGRESS: Group = Group {
    title: "Egress",
    about: "See [Egress](egress.md).",
    settings: &[
        switch("egress_withnftables")
            .default("true")
            .flag("egressWithNftables")
            .key("egressWithNftables")
            .does("Use nftables instead of iptables")
            .history("false before v1.2")
            .state(State::Needless("nftables rules work beside iptables")),
        setting("egress_podcidr", Kind::List, "")
            .key("egressPodCidr")
            .does(
                "Pod networks, as destinations to exclude from egress NAT; replaces the \
                 discovered ones",
            )
            .option_of("svc_enable"),
        setting("egress_servicecidr", Kind::List, "")
            .key("egressServiceCidr")
            .does(
                "Service networks, as destinations to exclude from egress NAT; replaces the \
                 discovered ones",
            )
            .option_of("svc_enable"),
        switch("egress_enableinternalsnat")
            .does("Despite its name, ignore kube-vip.io/egress-no-internal-traffic")
            .option_of("svc_enable"),
        switch("egress_clean")
            .also(&["EGRESS_CLEAN"])
            .key("egressClean")
            .does("Remove Go kube-vip's egress rules at startup, except those of legacy iptables")
            .option_of("svc_enable"),
    ],
};
