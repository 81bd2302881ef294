//! Services of type LoadBalancer, and what leaves by their addresses.

use crate::settings::setting::{Empty, Group, Kind, State, setting, switch, text};

pub(super) const SERVICES: Group = Group {
    title: "Services",
    about: "Virtual IPs for Services of type LoadBalancer. The variables of this section are read \
            only where svc_enable is set too, as always; flags are not tied to it.",
    settings: &[
        switch("svc_enable")
            .flag("services")
            .key("enableServices")
            .does("Hold virtual IPs for Services"),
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
            .does("Spread Services' addresses over so many Leases, and so over the nodes; same on all")
            .service(),
        switch("svc_announce_only")
            .flag("servicesAnnounceOnly")
            .key("servicesAnnounceOnly")
            .does("Only hold and announce Services' addresses; leave balancing to the service proxy")
            .service(),
        text("svc_namespace")
            .key("serviceNamespace")
            .does("Serve only this namespace; generated manifests are for this one too")
            .service(),
        text("vip_servicesinterface")
            .flag("serviceInterface")
            .key("servicesInterface")
            .does("Interface for Services' addresses; auto is the one whose network they are in")
            .of("svc_enable"),
        setting("svc_allowed_networks", Kind::List, "")
            .flag("servicesAllowedNetworks")
            .key("servicesAllowedNetworks")
            .does(
                "Networks that Services may have addresses of, unless the annotation \
                 kube-vip.io/allowed-networks of their Namespace names others; any unless said",
            )
            .service(),
        setting("svc_allowed_interfaces", Kind::List, "")
            .flag("servicesAllowedInterfaces")
            .key("servicesAllowedInterfaces")
            .does(
                "Interfaces that Services may name; any unless said, or with svc_allowed_networks \
                 those that are named here",
            )
            .service(),
        setting("svc_dhcp_limit", Kind::Number(0, 512), "256")
            .flag("servicesDhcpLimit")
            .key("servicesDhcpLimit")
            .does("Most DHCP leases per namespace; the default is 16 with svc_allowed_networks")
            .service(),
        switch("lb_class_only")
            .flag("lbClassOnly")
            .key("loadBalancerClassOnly")
            .does("Serve only Services that name the class below")
            .service(),
        text("lb_class_name")
            .default("kube-vip.io/kube-vip-class")
            .flag("lbClassName")
            .key("loadBalancerClassName")
            .does("The loadBalancerClass that is served; may be empty")
            .service()
            .empty(Empty::Counts),
        switch("lb_class_legacy_handling")
            .default("true")
            .flag("lbClassNameLegacyHandling")
            .key("loadBalancerClassLegacyHandling")
            .does("Serve those without a class too; false: only those whose class is this one")
            .service(),
        switch("pools_enable")
            .flag("pools")
            .key("enablePools")
            .does("Give Services addresses from pools, as kube-vip-cloud-provider does")
            .service(),
        text("KUBEVIP_CONFIG_MAP")
            .default("kubevip")
            .does("Name of the ConfigMap with the pools")
            .of("pools_enable"),
        text("KUBEVIP_NAMESPACE").default("kube-system").does("Its namespace").of("pools_enable"),
        switch("enable_service_security")
            .flag("onlyAllowTrafficServicePorts")
            .key("enableServiceSecurity")
            .does("Drop what comes to other ports of a Service's address")
            .service(),
        switch("disable_service_updates")
            .flag("disableServiceUpdates")
            .key("disableServiceUpdates")
            .does("Write neither status nor annotations of Services")
            .of("svc_enable"),
        switch("enable_endpoints")
            .flag("enableEndpoints")
            .key("enableEndpoints")
            .does("Read Endpoints instead of EndpointSlices")
            .state(State::Needless("EndpointSlices say the same, and more")),
        setting("debounce_time", Kind::Duration, "0s")
            .flag("debounceTime")
            .key("debounceTime")
            .does("Take changes of an object together for this time; less than 200ms is not at all")
            .state(State::Needless("changes cost little")),
        switch("per_service_election_on_demand")
            .flag("perServiceElectionOnDemand")
            .does("Elect an owner of their own for Services annotated with forcePerServiceElection")
            .of("svc_enable"),
        switch("enable_upnp")
            .key("enableUPNP")
            .does("Have the router forward the ports of Services with kube-vip.io/forwardUPNP")
            .of("svc_enable"),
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
            .does("Pod networks to exclude from egress NAT; discovered by default")
            .of("svc_enable"),
        setting("egress_servicecidr", Kind::List, "")
            .key("egressServiceCidr")
            .does("Service networks to exclude from egress NAT; discovered by default")
            .of("svc_enable"),
        switch("egress_enableinternalsnat")
            .does("Despite its name, ignore kube-vip.io/egress-no-internal-traffic")
            .of("svc_enable"),
        switch("egress_clean")
            .also(&["EGRESS_CLEAN"])
            .key("egressClean")
            .does("Remove Go kube-vip's egress rules at startup")
            .of("svc_enable"),
    ],
};
