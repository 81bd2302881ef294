//! Allocates by MetalLB's rules: the status is the only record, and requests must fit a pool.

use std::net::IpAddr;

use super::named::{candidates, permit};
use super::{AddressFields, Addresses, Allocation, Family, Name, Problem, Service};

type Entry<'a> = (&'a Name, &'a Service);

/// The Services whose status addresses stay, and those that need others.
pub(super) struct Pass<'a> {
    kept: Vec<Entry<'a>>,
    waiting: Vec<Entry<'a>>,
}

impl<'a> Pass<'a> {
    /// Takes the addresses that stay. This comes first, so that no other Service can displace one by asking for it.
    pub(super) fn keep(mut services: Vec<Entry<'a>>, addresses: &mut Addresses<'a>) -> Self {
        // Of Services that can no longer share an address, the one that was edited last loses it.
        services.sort_by_key(|(_, it)| (it.version.as_ref().map(String::len), &it.version));
        let (kept, waiting) = services.into_iter().partition(|(name, service)| {
            let stays = addresses.may_keep(&name.namespace, service);
            service
                .ingress_ips
                .iter()
                .filter(|_| stays)
                .for_each(|it| addresses.take(*it, service, false));
            stays
        });
        Self { kept, waiting }
    }

    pub(super) fn finish(mut self, addresses: &mut Addresses<'a>, allocation: &mut Allocation) {
        let policy = addresses.policy;
        let mut assign =
            |(name, service): Entry<'_>, new: Vec<IpAddr>, problem: Option<Problem>| {
                allocation.problems.extend(problem.map(|it| (name.clone(), it)));
                if new != service.ingress_ips {
                    let pool = new.first().and_then(|it| Some(policy.pool_of(*it)?.0.to_owned()));
                    let fields =
                        AddressFields { status: Some((new, pool)), ..service.assignment.clone() };
                    allocation.wanted.insert(name.clone(), fields);
                }
            };
        self.waiting.sort_by_key(|(name, it)| {
            (request(it) == Ok(None), it.ingress_ips.is_empty(), &it.created, *name)
        });
        for entry @ (name, service) in self.waiting {
            match addresses.assign(&name.namespace, service) {
                Ok(new) => assign(entry, new, None),
                Err(problem) => assign(entry, Vec::new(), Some(problem)),
            }
        }
        for entry @ (_, service) in self.kept {
            let (mut all, request) = (service.ingress_ips.clone(), request(service));
            if let (&[first], Ok(None)) = (&all[..], &request)
                && let Some(family) = service.families.iter().find(|it| **it != Family::of(first))
                && let Some(second) =
                    policy.pool_of(first).and_then(|it| addresses.find_named(it, *family, service))
            {
                addresses.take(second, service, false);
                all.push(second);
            }
            assign(entry, all, request.err());
        }
    }
}

impl Addresses<'_> {
    fn may_keep(&self, namespace: &str, service: &Service) -> bool {
        let own = &service.ingress_ips;
        let is_same = |wanted: Vec<IpAddr>| {
            wanted.len() == own.len() && wanted.iter().all(|it| own.contains(it))
        };
        let is_unknown = own.iter().any(|it| self.policy.pool_of(*it).is_none());
        !own.is_empty()
            && request(service).ok().flatten().is_none_or(is_same)
            && (is_unknown && !self.policy.has_all_pools
                || matches!(
                    self.check(own, namespace, service),
                    Ok(()) | Err(Problem::NamespacePending)
                ))
    }

    fn assign(&mut self, namespace: &str, service: &Service) -> Result<Vec<IpAddr>, Problem> {
        let Some(wanted) = request(service)? else {
            return self
                .allocate_from_named_pools(&candidates(self.policy, namespace, service)?, service);
        };
        self.check(&wanted, namespace, service)?;
        wanted.iter().for_each(|address| self.take(*address, service, false));
        Ok(wanted)
    }

    fn check(
        &self,
        addresses: &[IpAddr],
        namespace: &str,
        service: &Service,
    ) -> Result<(), Problem> {
        let list = || Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(",");
        let covered = service
            .families
            .iter()
            .filter(|family| addresses.iter().any(|it| Family::of(*it) == **family));
        if covered.count() < addresses.len()
            || service.needs_all && addresses.len() < service.families.len()
        {
            return Err(Problem::Refused(format!(
                "{} does not match ipFamilies; request one address of each",
                list()
            )));
        }
        let pool =
            self.policy.pools().find(|(_, pool)| addresses.iter().all(|it| pool.contains(*it)));
        let pool = pool.ok_or_else(|| {
            Problem::Refused(format!(
                "no address pool contains {}; extend one, or request another address",
                list()
            ))
        })?;
        if let Some(address) = addresses.iter().find(|it| !self.is_available(it, service)) {
            if self.reserved.contains(address) {
                return Err(Problem::Reserved { key: pool.0.to_owned(), address: *address });
            }
            return Err(Problem::Refused(format!(
                "{address} is in use; to share it, Services need the same metallb.io/allow-shared-ip, \
                 different ports, and either externalTrafficPolicy Cluster or equal selectors"
            )));
        }
        permit(self.policy, pool, namespace, service)
    }
}

fn request(service: &Service) -> Result<Option<Vec<IpAddr>>, Problem> {
    let text = match (&service.assignment.requested, &service.assignment.address) {
        (None, None) => return Ok(None),
        (Some(text), None) | (None, Some(text)) => text,
        (Some(_), Some(_)) => {
            let why =
                "both the annotation loadBalancerIPs and spec.loadBalancerIP are set; remove one";
            return Err(Problem::Refused(why.to_owned()));
        }
    };
    text.split(',').map(|word| word.trim().parse()).collect::<Result<_, _>>().map(Some).map_err(
        |_| {
            let shown: String = text.chars().take(100).collect();
            Problem::Refused(format!(
                "invalid address request {shown:?}; write IP addresses, separated by a comma"
            ))
        },
    )
}
