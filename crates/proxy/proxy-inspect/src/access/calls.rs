//! The calls, logins and outside hosts that a change allows for Services. The mesh's own policy
//! decides each example.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use model::{EgressHosts, EgressRule};
use proxy_config::analysis::{DeclaredPort, IndexedSet, unlinked_policy};
use proxy_config::authorization::{
    AuthorizationSpec, Call, CallRequest, CallRuleSpec, CallerPattern, Login, Policy, Reason,
};
use proxy_config::compiled::{Caller, ResourceName};
use proxy_config::resource::{KeysSpec, NodeSelector, ServiceSpec, Spec};
use proxy_config::{ConfigSet, Kind, ResourceId};

use super::clients::{clients, is_specific};
use super::examples::methods;
use super::findings::{Findings, Gap, added};
use super::paths::OTHER;

/// Returns `None` at the limit of work.
pub(super) fn compare(
    before: &IndexedSet,
    after: &IndexedSet,
    changed: &[ResourceId],
    findings: &mut Findings,
) -> Option<()> {
    let mut affects_all = before.default_authorization() != after.default_authorization();
    // The Services to examine, and the namespaces in which all are.
    let (mut affected, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
    for id in changed {
        affects_all |= id.kind == Kind::Segment;
        let versions = [before.resource(id), after.resource(id)];
        if let (Some(old), Some(new)) = (service(before, id), service(after, id)) {
            findings.add_all(id, service_gaps(old, new), "");
            let [old_nodes, new_nodes] = versions.map(|it| it?.metadata.nodes.as_ref());
            if old_nodes != new_nodes
                && new_nodes.is_some_and(NodeSelector::is_all)
                && after.has_secrets_or_keys(&id.name)
            {
                let gap = Gap::lost("agents", "now gives its Secrets and keys to every agent");
                findings.add_all(id, vec![gap.granted_if(old_nodes.is_none())], "");
            }
            affected.insert(id.clone());
            let [old, new] = versions.map(|it| it.map(|it| &it.metadata.labels));
            affects_all |= old != new && after.of_kind(Kind::Segment).next().is_some();
        }
        for resource in versions.into_iter().flatten() {
            if let Spec::Authorization(spec) = &resource.spec {
                match &spec.service {
                    Some(name) => affected.insert(service_id(ResourceName {
                        namespace: id.name.namespace.clone(),
                        name: name.as_str().into(),
                    })),
                    None => namespaces.insert(&id.name.namespace),
                };
            }
        }
    }
    if affects_all || !namespaces.is_empty() {
        let all = after.of_kind(Kind::Service).map(|it| it.id());
        affected.extend(all.filter(|id| affects_all || namespaces.contains(&id.name.namespace)));
    }
    if affected.is_empty() {
        return Some(());
    }
    let mut policies = Policies::new([before, after], changed, &affected);
    let was_restricted = restricts(before);
    for id in &affected {
        let (Some(old), Some(new)) = (service(before, id), service(after, id)) else {
            continue;
        };
        let mut examples = Examples::default();
        examples.add_rules(before, &policies.old, &id.name);
        examples.add_rules(after, &policies.new, &id.name);
        examples.add_members(&policies.members);
        policies.add_labels([before, after], &id.name, &examples.callers);
        let old_ports = old.declared_ports();
        for port in new.declared_ports() {
            if let Some(old) = old_ports.iter().find(|it| is_same_port(it, &port)) {
                policies.logins(id, old, &port, &examples, findings);
                if was_restricted {
                    policies.calls(id, old, &port, &examples, findings)?;
                }
            }
        }
    }
    Some(())
}

/// Whether the config can deny a call.
pub(super) fn restricts(set: &ConfigSet) -> bool {
    let has = |kind| set.of_kind(kind).next().is_some();
    has(Kind::Authorization)
        || has(Kind::Segment)
        || set.default_authorization() != ConfigSet::default().default_authorization()
}

fn is_same_port(old: &DeclaredPort, new: &DeclaredPort) -> bool {
    let (old, new) = (old.as_called(), new.as_called());
    old.name == new.name || old.numbers == new.numbers
}

fn service_id(name: ResourceName) -> ResourceId {
    let kind = Kind::Service;
    ResourceId { kind, name }
}

fn service<'a>(set: &'a ConfigSet, id: &ResourceId) -> Option<&'a ServiceSpec> {
    match &set.resource(id)?.spec {
        Spec::Service(spec) => Some(spec),
        _ => None,
    }
}

/// A service of the namespace that no rule names.
fn any_service(namespace: &str) -> Caller {
    Caller::Service(ResourceName {
        namespace: namespace.into(),
        name: "*".into(),
    })
}

/// The Services that are in the same Segments before and after, by namespace.
type MemberClass = BTreeMap<Arc<str>, Vec<Caller>>;

/// What the rules of one Service distinguish.
#[derive(Default)]
struct Examples<'a> {
    callers: BTreeSet<Caller>,
    logins: BTreeSet<&'a str>,
    methods: Vec<&'a str>,
    paths: BTreeSet<String>,
}

impl<'a> Examples<'a> {
    fn add_rules(&mut self, set: &'a ConfigSet, policy: &Policy, service: &ResourceName) {
        // It sorts before every other caller.
        self.callers.insert(any_service("*"));
        self.paths.insert(format!("/{OTHER}"));
        for authorization in policy.authorizations(service) {
            let id = ResourceId {
                kind: Kind::Authorization,
                name: authorization.name.clone(),
            };
            if let Some(Spec::Authorization(spec)) = set.resource(&id).map(|it| &it.spec) {
                let AuthorizationSpec {
                    service: _,
                    allow,
                    deny,
                    dry_run: _,
                } = spec;
                for rule in allow.iter().chain(deny) {
                    self.add_rule(rule, &service.namespace);
                }
            }
        }
    }

    /// Adds the members of each class that the rules may treat differently from those that they
    /// name: one for each namespace that a rule names, and one for all other namespaces.
    fn add_members(&mut self, classes: &[MemberClass]) {
        let named = BTreeSet::from_iter(self.callers.iter().filter_map(|it| match it {
            Caller::Service(it) if &*it.name == "*" => Some(it.namespace.clone()),
            _ => None,
        }));
        for class in classes {
            let unnamed = |members: &[Caller]| {
                let found = members.iter().rfind(|it| !self.callers.contains(*it));
                found.cloned()
            };
            let mut others = class.iter().rev().filter(|(it, _)| !named.contains(*it));
            let other = others.find_map(|(_, members)| unnamed(members));
            let of_named = named.iter().filter_map(|it| unnamed(class.get(it)?));
            let found = Vec::from_iter(of_named.chain(other));
            self.callers.extend(found);
        }
    }

    fn add_rule(&mut self, rule: &'a CallRuleSpec, namespace: &Arc<str>) {
        let CallRuleSpec {
            from,
            namespaces,
            segments: _,
            logins,
            ports: _,
            methods,
            path,
            path_prefix,
        } = rule;
        self.callers
            .extend(from.iter().flatten().map(|it| match it {
                CallerPattern::Any | CallerPattern::Edge => Caller::Edge,
                CallerPattern::Namespace(name) => any_service(name.as_str()),
                CallerPattern::Service(name) => Caller::Service(name.resolve(namespace)),
            }));
        self.callers.extend(
            namespaces
                .iter()
                .flatten()
                .map(|it| any_service(it.as_str())),
        );
        self.logins
            .extend(logins.iter().flatten().map(|it| it.as_str()));
        self.methods
            .extend(methods.iter().flatten().map(|it| it.as_str()));
        self.paths.extend(
            path.iter()
                .chain(path_prefix)
                .map(|it| it.as_str().to_owned()),
        );
        self.paths.extend(
            path_prefix
                .iter()
                .map(|it| format!("{}/{OTHER}", it.as_str().trim_end_matches('/'))),
        );
    }
}

/// The parts of both policies that the affected Services need.
struct Policies {
    old: Policy,
    new: Policy,
    members: Vec<MemberClass>,
    /// The addresses of the caller's node and the instance's that Segments distinguish.
    addresses: Vec<[IpAddr; 2]>,
}

impl Policies {
    fn new(
        [before, after]: [&IndexedSet; 2],
        changed: &[ResourceId],
        affected: &BTreeSet<ResourceId>,
    ) -> Self {
        let [old, new] = [before, after].map(|it| unlinked_policy(it, affected));
        let members = segment_members([before, after], changed, [&old, &new]);
        let segments = old.segments().iter().chain(new.segments());
        let ranges = Vec::from_iter(segments.filter_map(|it| it.networks.as_ref()));
        let nodes = clients(&ranges, &ranges);
        let addresses = nodes
            .iter()
            .flat_map(|a| nodes.iter().map(move |b| [a.address, b.address]))
            .collect();
        Self {
            old,
            new,
            members,
            addresses,
        }
    }

    /// Adds what Segments need to decide the calls of `callers` to `service`.
    fn add_labels(
        &mut self,
        sets: [&ConfigSet; 2],
        service: &ResourceName,
        callers: &BTreeSet<Caller>,
    ) {
        let names = callers.iter().filter_map(|it| match it {
            Caller::Service(name) => Some(name),
            Caller::Edge | Caller::Forward => None,
        });
        for id in names.chain([service]).cloned().map(service_id) {
            for (set, policy) in sets.into_iter().zip([&mut self.old, &mut self.new]) {
                if !policy.segments().is_empty()
                    && let Some(resource) = set.resource(&id)
                {
                    policy.set_labels(id.name.clone(), &resource.metadata.labels);
                }
            }
        }
    }

    fn logins(
        &self,
        id: &ResourceId,
        old: &DeclaredPort,
        new: &DeclaredPort,
        examples: &Examples<'_>,
        findings: &mut Findings,
    ) {
        for &name in &examples.logins {
            let gains = |is_admin| {
                let login = Login {
                    name,
                    is_name_granted: true,
                    is_admin,
                };
                self.old
                    .admit_login(login, &id.name, old.as_called())
                    .is_err()
                    && self
                        .new
                        .admit_login(login, &id.name, new.as_called())
                        .is_ok()
            };
            if gains(false) || gains(true) {
                let gap = Gap::grant("login", format!("the login {name} may now forward to it"));
                findings.add_all(id, vec![gap], "");
            }
        }
    }

    fn calls(
        &self,
        id: &ResourceId,
        old: &DeclaredPort,
        new: &DeclaredPort,
        examples: &Examples<'_>,
        findings: &mut Findings,
    ) -> Option<()> {
        let anyone = any_service("*");
        // They bound each opening, so they are part of its id.
        let denied = self.new.authorizations(&id.name).flat_map(|it| &it.deny);
        let denied = Vec::from_iter(denied.map(ToString::to_string));
        let methods = methods(examples.methods.iter().copied());
        let requests = examples.paths.iter().flat_map(|path| {
            methods
                .iter()
                .map(move |&method| CallRequest { method, path })
        });
        for request in requests {
            for &[caller_address, local_address] in &self.addresses {
                findings.spend(examples.callers.len())?;
                for caller in &examples.callers {
                    let [was, is] = [old, new].map(|port| Call {
                        caller,
                        service: &id.name,
                        port: port.as_called(),
                        caller_address,
                        local_address,
                        request: (!port.is_tcp()).then_some(request),
                    });
                    let (before, after) = (self.old.decide(&was), self.new.decide(&is));
                    if before.is_allowed || !after.is_allowed {
                        continue;
                    }
                    let named = Some(caller).filter(|it| **it != anyone);
                    let gap = call_gap(named, before.reason, after.reason);
                    findings.add_all(id, vec![gap], &format!("{is:?} {denied:?}"));
                    if named.is_none() {
                        break;
                    }
                }
            }
        }
        Some(())
    }
}

/// The Services with each combination of Segments before and after. `changed` is sorted.
fn segment_members(
    [before, after]: [&ConfigSet; 2],
    changed: &[ResourceId],
    [old, new]: [&Policy; 2],
) -> Vec<MemberClass> {
    if old.segments().is_empty() && new.segments().is_empty() {
        return Vec::new();
    }
    let (mut members, unlabelled) = (BTreeMap::new(), BTreeMap::new());
    for service in after.of_kind(Kind::Service) {
        let (id, labels) = (service.id(), &service.metadata.labels);
        let old_labels = match changed.binary_search(&id) {
            Ok(_) => (before.resource(&id)).map_or(&unlabelled, |it| &it.metadata.labels),
            Err(_) => labels,
        };
        let mut class = Vec::new();
        for (policy, labels) in [(old, old_labels), (new, labels)] {
            let segments = policy.segments().iter();
            class.extend(segments.map(|it| it.selects_written(&id.name.namespace, labels)));
        }
        if class.contains(&true) {
            let known: &mut MemberClass = members.entry(class).or_default();
            let known = known.entry(id.name.namespace.clone()).or_default();
            known.push(Caller::Service(id.name));
        }
    }
    members.into_values().collect()
}

/// `caller` is `None` for a service that no rule names.
fn call_gap(caller: Option<&Caller>, denial: Reason<'_>, approval: Reason<'_>) -> Gap {
    let is_named = approval.rule().is_some_and(|it| !it.has_wildcard());
    let is_grant = match denial {
        Reason::DenyRule(rule) => !rule.has_wildcard() && approval.rule().is_some(),
        Reason::Segment(_) => is_named || caller.is_some(),
        Reason::NoRuleMatches(_)
        | Reason::MeshDefault
        | Reason::NoPolicy
        | Reason::AllowRule(_) => is_named,
    };
    let others = if is_named {
        "the members of a Segment"
    } else {
        "every service"
    };
    let caller = caller.map_or_else(|| others.to_owned(), ToString::to_string);
    let text = match (denial, approval.rule()) {
        (Reason::DenyRule(rule), _) => {
            format!("{caller} may now make calls that were denied ({rule})")
        }
        (_, Some(rule)) if !is_grant => format!("{caller} may now call it ({rule})"),
        _ => format!("{caller} may now call it"),
    };
    Gap::lost("call", text).granted_if(is_grant)
}

fn service_gaps(old: &ServiceSpec, new: &ServiceSpec) -> Vec<Gap> {
    let ServiceSpec {
        protocol: _,
        ports: _,
        user,
        instances: _,
        probe: _,
        probe_port: _,
        egress,
        keys,
        edge_namespaces,
        withdrawn_namespaces: _,
        upgrades: _,
        balance: _,
        limits: _,
        connect_timeout: _,
        instance_wait: _,
        outage_timeout: _,
        idle_timeout: _,
        panic_threshold: _,
        slow_start: _,
        outlier: _,
        subsets: _,
        prefer_zone: _,
    } = new;
    let mut gaps = match (&old.egress, egress) {
        (None, _) => Vec::new(),
        (Some(_), None) => vec![Gap::lost("egress", "may now connect to any host")],
        (Some(old), Some(new)) => new.iter().filter_map(|it| egress_gap(old, it)).collect(),
    };
    if *user != old.user {
        gaps.push(Gap::grant("user", "another Unix user may now run it"));
    }
    gaps.extend(keys_gap(&old.keys, keys));
    let [before, after] =
        [&old.edge_namespaces, edge_namespaces].map(|it| it.as_deref().unwrap_or_default());
    for name in added(before, after) {
        gaps.push(Gap::grant(
            "edge",
            format!("the namespace {name} may now route to it"),
        ));
    }
    gaps
}

fn keys_gap(old: &KeysSpec, new: &KeysSpec) -> Option<Gap> {
    let Some(home) = new.declared() else {
        let is_new = new.is_enabled() && old != new;
        return is_new.then(|| Gap::grant("keys", "may now use its keys in the store"));
    };
    let verb = if home.is_writable { "write" } else { "read" };
    let text = format!("may now {verb} the keys below {}", home.prefix);
    let is_known = old.declared().is_some_and(|it| it.covers(&home));
    (!is_known).then(|| Gap::grant("keys", text))
}

fn egress_gap(old: &[EgressRule], new: &EgressRule) -> Option<Gap> {
    let covers = |old: &EgressRule| {
        let has_hosts = match (old.hosts(), new.hosts()) {
            (EgressHosts::Any, _) => true,
            (EgressHosts::Network(_, ours), EgressHosts::Network(first, theirs)) => {
                ours <= theirs && old.hosts().contains(*first)
            }
            (
                EgressHosts::Subdomains(_),
                EgressHosts::Name(name) | EgressHosts::Subdomains(name),
            ) => old.hosts().matches(name),
            _ => false,
        };
        (has_hosts || old.hosts() == new.hosts())
            && old.ports().contains(new.ports().start())
            && old.ports().contains(new.ports().end())
    };
    let is_named = match new.hosts() {
        EgressHosts::Any => false,
        EgressHosts::Name(_) => true,
        EgressHosts::Subdomains(domain) => domain.contains('.') || &**domain == "internal",
        EgressHosts::Network(first, prefix) => is_specific(*first, *prefix),
    };
    (!old.iter().any(covers))
        .then(|| Gap::lost("egress", format!("may now connect to {new}")).granted_if(is_named))
}
