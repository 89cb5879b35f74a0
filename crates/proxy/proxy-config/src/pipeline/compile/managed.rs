//! Which managed certificates a config needs, on any node.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::NodeName;

use crate::kind::listener::ListenerSpec;
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::virtual_host::service_hosts::{domains, is_service_host};
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;
use crate::policy::tls::CaSource;
use crate::policy::tls::acme_dns::{AcmeDns, AcmeDnsSpec};
use crate::policy::tls::downstream::{ListenerTlsFields, TlsMode};
use crate::policy::tls::managed::{
    AcmeIssuer, AcmeSpec, CertificateId, ChallengeType, ExternalAccount, Issuer, IssuerKind,
};
use crate::value::host::Domain;
use crate::value::name::{DEFAULT_NAMESPACE, ResourceName};
use crate::value::secret::{SecretValueRef, SecretValueSource};
use crate::value::selector::NodeSelector;
use crate::value::tls::TrustedCa;

/// A certificate that the mesh must obtain and renew.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManagedCertificate {
    /// The issuer, with the settings of the first of the listeners. If DNS-01 is involved, the first
    /// one in `default` takes precedence, so that no other namespace can stop its renewals.
    pub issuer: Issuer,
    /// The listeners that serve it, ordered by name.
    pub listeners: Vec<ResourceName>,
    /// The wildcard certificate that makes an order unnecessary. It has the same CA and profile, and
    /// is on every listener and node that serves this host, so sharing it spreads no key.
    pub wildcard: Option<CertificateId>,
    /// The CA might reach a node that lacks a listener for the challenge until a roll-out ends.
    pub awaits_rollout: bool,
}

/// The certificates that the listeners of a consistent `set` need: one for each issuer and name.
/// Without a listener that has an issuer, the cost is proportional to the number of listeners.
pub fn managed_certificates(set: &ConfigSet) -> BTreeMap<CertificateId, ManagedCertificate> {
    let mut all = BTreeMap::<_, ManagedCertificate>::new();
    let is_default = |name: &ResourceName| &*name.namespace == DEFAULT_NAMESPACE;
    let uses_dns = |issuer: &Issuer| matches!(issuer, Issuer::Acme(acme) if acme.dns.is_some());
    for listener in managed_listeners(set) {
        let issuer = match listener.kind {
            IssuerKind::Auto => Issuer::Acme(Arc::new(listener.acme_issuer(set))),
            IssuerKind::Internal => Issuer::Internal,
        };
        let (issuer_id, name) = (issuer.id(), listener.resource.name());
        let dns = dns_settings(set, listener.tls);
        let domains = listener.domains(set);
        for &domain in domains.keys() {
            let Ok(host) = listener.kind.certified_name(domain, dns) else {
                continue;
            };
            let id = CertificateId {
                issuer: issuer_id.clone(),
                host: host.into(),
            };
            let wildcard = listener
                .wildcard(&domains, domain, dns)
                .map(|host| CertificateId {
                    issuer: issuer_id.clone(),
                    host: host.into(),
                });
            let entry = all.entry(id).or_insert_with(|| ManagedCertificate {
                issuer: issuer.clone(),
                listeners: Vec::new(),
                wildcard: wildcard.clone(),
                awaits_rollout: false,
            });
            entry.wildcard = entry.wildcard.take().and(wildcard);
            if is_default(&name)
                && (uses_dns(&issuer) || uses_dns(&entry.issuer))
                && !entry.listeners.iter().any(is_default)
            {
                entry.issuer = issuer.clone();
            }
            if entry.listeners.last() != Some(&name) {
                entry.listeners.push(name.clone());
            }
        }
    }
    // A wildcard may take its settings from a listener that does not have the host.
    let profile = |issuer: &Issuer| match issuer {
        Issuer::Acme(acme) => acme.profile.clone(),
        Issuer::Internal => None,
    };
    let wildcards = all.iter().filter(|(id, _)| id.host.starts_with('*'));
    let profiles: BTreeMap<_, _> = wildcards
        .map(|(id, it)| (id.clone(), profile(&it.issuer)))
        .collect();
    for certificate in all.values_mut() {
        let own = profile(&certificate.issuer);
        certificate
            .wildcard
            .take_if(|id| profiles.get(&*id) != Some(&own));
    }
    all
}

/// The certificates that are needed while the nodes for which `is_waiting` holds run `previous`,
/// and the others `staged`. New ones use only the challenges to which both can respond.
pub fn staged_certificates(
    previous: &ConfigSet,
    staged: &ConfigSet,
    is_waiting: impl Fn(&NodeName) -> bool,
) -> BTreeMap<CertificateId, ManagedCertificate> {
    let (mut ready, mut is_incomplete) = (Vec::new(), false);
    for kind in [ChallengeType::Http01, ChallengeType::TlsAlpn01] {
        let (before, after) = (responders(previous, kind), responders(staged, kind));
        let is_open = after.iter().all(|&(port, nodes)| {
            before.contains(&(port, nodes))
                || before.contains(&(port, None))
                || matches!(nodes, Some(NodeSelector::Names(it)) if !it.iter().any(&is_waiting))
        });
        is_incomplete |= !is_open;
        if is_open && !after.is_empty() {
            ready.push(kind);
        }
    }
    // Their staged nodes fail handshakes that worked, so an order that may fail is the lesser harm.
    let switched: Vec<_> = managed_listeners(staged)
        .filter(|it| it.tls.certificates.is_empty())
        .filter(|new| {
            listeners(previous).any(|(_, old)| {
                let tls = old.tls.as_ref().filter(|_| old.bind.port == new.port);
                tls.is_some_and(|it| it.fields().issuer.is_none())
            })
        })
        .map(|it| it.resource.name())
        .collect();
    let mut all = managed_certificates(previous);
    for (id, mut certificate) in managed_certificates(staged) {
        if let Some(earlier) = all.get(&id) {
            certificate.wildcard.take_if(|_| earlier.wildcard.is_none());
        } else if let Issuer::Acme(acme) = &mut certificate.issuer
            && is_incomplete
            && !acme.dns.as_ref().is_some_and(|it| it.spec.covers(&id.host))
        {
            let mut types = acme.challenges.to_vec();
            types.retain(|it| ready.contains(it));
            match types.is_empty() {
                true if certificate.listeners.iter().any(|it| switched.contains(it)) => {}
                true => certificate.awaits_rollout = true,
                false => Arc::make_mut(acme).challenges = types.into(),
            }
        }
        all.insert(id, certificate);
    }
    all
}

/// The ports and nodes of the listeners at which a challenge may arrive.
fn responders(set: &ConfigSet, kind: ChallengeType) -> Vec<(u16, Option<&NodeSelector>)> {
    let (standard, mut all): (u16, Vec<_>) = match kind {
        ChallengeType::Http01 => {
            let plain = listeners(set).filter(|(_, spec)| accepts_plaintext(spec));
            (
                80,
                plain
                    .map(|(it, spec)| (spec.bind.port, it.nodes()))
                    .collect(),
            )
        }
        ChallengeType::TlsAlpn01 => {
            let managed = managed_listeners(set);
            (
                443,
                managed.map(|it| (it.port, it.resource.nodes())).collect(),
            )
        }
    };
    // Otherwise, ports seem to be mapped in front of the mesh.
    if all.iter().any(|it| it.0 == standard) || managed_listeners(set).any(|it| it.port == 443) {
        all.retain(|it| it.0 == standard);
    }
    all
}

fn accepts_plaintext(spec: &ListenerSpec) -> bool {
    let tls = spec.tls.as_ref();
    spec.is_http() && tls.is_none_or(|tls| tls.fields().mode == TlsMode::Optional)
}

/// A listener's own `acme.dns`, or else that of the Defaults.
pub(super) fn dns_settings<'a>(
    set: &'a ConfigSet,
    tls: &'a ListenerTlsFields,
) -> Option<&'a AcmeDnsSpec> {
    let own = tls.acme.as_ref().and_then(|acme| acme.dns.as_ref());
    own.or_else(|| default_acme(set)?.dns.as_ref())
}

fn default_acme(set: &ConfigSet) -> Option<&AcmeSpec> {
    match &set.resource(&ResourceId::defaults())?.spec {
        Spec::Defaults(spec) => spec.acme.as_deref(),
        _ => None,
    }
}

/// The virtual hosts that list each domain.
type Domains<'a> = BTreeMap<&'a Domain, Vec<&'a Resource>>;

/// A listener that has an issuer.
struct ManagedListener<'a> {
    resource: &'a Resource,
    port: u16,
    tls: &'a ListenerTlsFields,
    kind: IssuerKind,
}

fn listeners(set: &ConfigSet) -> impl Iterator<Item = (&Resource, &ListenerSpec)> {
    let resources = set.of_kind(Kind::Listener);
    resources.filter_map(|resource| match &resource.spec {
        Spec::Listener(spec) => Some((&**resource, spec)),
        _ => None,
    })
}

fn managed_listeners(set: &ConfigSet) -> impl Iterator<Item = ManagedListener<'_>> {
    listeners(set).filter_map(|(resource, spec)| {
        let tls = spec.tls.as_ref()?.fields();
        Some(ManagedListener {
            resource,
            port: spec.bind.port,
            tls,
            kind: tls.issuer?,
        })
    })
}

impl ManagedListener<'_> {
    /// The domains that the listener may serve on some node.
    fn domains<'a>(&self, set: &'a ConfigSet) -> Domains<'a> {
        let hosts = set
            .of_kind(Kind::VirtualHost)
            .filter(|host| set.may_serve(self.resource, host))
            .filter(|host| !(is_service_host(host) && set.has_services()));
        let mut all = Domains::new();
        for host in hosts {
            for authority in domains(host) {
                all.entry(&authority.domain).or_default().push(host);
            }
        }
        all
    }

    /// The ACME wildcard that the listener has on every node where it has `domain`.
    fn wildcard(
        &self,
        domains: &Domains<'_>,
        domain: &Domain,
        dns: Option<&AcmeDnsSpec>,
    ) -> Option<String> {
        let (Domain::Exact(name), IssuerKind::Auto) = (domain, self.kind) else {
            return None;
        };
        let wildcard = Domain::Suffix(name[name.find('.')?..].into());
        let owners = domains.get(&wildcard)?;
        let is_covered = domains.get(domain)?.iter().all(|host| {
            let enough = [None, host.nodes(), self.resource.nodes()];
            owners.iter().any(|owner| enough.contains(&owner.nodes()))
        });
        self.kind
            .certified_name(&wildcard, dns)
            .ok()
            .filter(|_| is_covered)
    }

    /// The listener's `acme`, completed from that of the Defaults.
    fn acme_issuer(&self, set: &ConfigSet) -> AcmeIssuer {
        let none = AcmeSpec::default();
        let own = self.tls.acme.as_deref().unwrap_or(&none);
        let inherited = default_acme(set).unwrap_or(&none);
        let directory = AcmeSpec::directory_or(Some(own), inherited.directory.as_ref());
        // One CA's trust, credentials and profile are never used with another.
        let same_ca = match directory == AcmeSpec::directory_or(Some(inherited), None) {
            true => inherited,
            false => &none,
        };
        let trusted_ca = match (&own.trusted_ca, &same_ca.trusted_ca) {
            (Some(ca), _) => ca_source(set, ca, self.resource.namespace()),
            (None, Some(ca)) => ca_source(set, ca, &DEFAULT_NAMESPACE.into()),
            (None, None) => None,
        };
        let email = own.email.as_deref().or(inherited.email.as_deref());
        let account = (own.external_account.as_ref()).or(same_ca.external_account.as_ref());
        let challenges = own.challenges.as_ref().or(inherited.challenges.as_ref());
        let key_namespace = match own.dns {
            Some(_) => self.resource.namespace().clone(),
            None => DEFAULT_NAMESPACE.into(),
        };
        let dns = dns_settings(set, self.tls).map(|spec| AcmeDns {
            spec: spec.clone(),
            key: spec
                .rfc2136
                .as_ref()
                .and_then(|it| value_source(set, &it.key, &key_namespace)),
        });
        AcmeIssuer {
            directory,
            dns,
            profile: own
                .profile
                .as_deref()
                .or(same_ca.profile.as_deref())
                .map(Into::into),
            email: email.map(Into::into),
            trusted_ca,
            external_account: account.map(|account| ExternalAccount {
                key_id: account.key_id.as_str().into(),
                key_file: account.key_file.as_str().into(),
            }),
            challenges: match challenges {
                Some(challenges) => challenges.as_slice().into(),
                None => self.likely_challenges(set).into(),
            },
        }
    }

    /// Both types, because CAs count failed validations: first the one that more likely arrives.
    fn likely_challenges(&self, set: &ConfigSet) -> [ChallengeType; 2] {
        // A listener that is not on 443 suggests that ports are mapped in front of the mesh.
        let receives_port_80 = |spec: &ListenerSpec| spec.bind.port == 80 || self.port != 443;
        match listeners(set).any(|(_, spec)| accepts_plaintext(spec) && receives_port_80(spec)) {
            true => [ChallengeType::Http01, ChallengeType::TlsAlpn01],
            false => [ChallengeType::TlsAlpn01, ChallengeType::Http01],
        }
    }
}

fn value_source(
    set: &ConfigSet,
    reference: &SecretValueRef,
    namespace: &Arc<str>,
) -> Option<SecretValueSource> {
    let id = ResourceId {
        kind: Kind::Secret,
        name: reference.secret.within(namespace),
    };
    let Spec::Secret(secret) = &set.resource(&id)?.spec else {
        return None;
    };
    Some(SecretValueSource {
        value: secret.values.get(&reference.key)?.clone(),
        key: reference.key.clone(),
        name: id.name,
    })
}

fn ca_source(set: &ConfigSet, ca: &TrustedCa, namespace: &Arc<str>) -> Option<CaSource> {
    let name = match ca {
        TrustedCa::File(path) => return Some(CaSource::File(path.as_str().into())),
        TrustedCa::Secret(name) => name.within(namespace),
    };
    let id = ResourceId {
        kind: Kind::Secret,
        name: name.clone(),
    };
    let Spec::Secret(secret) = &set.resource(&id)?.spec else {
        return None;
    };
    let trusted_ca = secret.trusted_ca.as_ref()?.text().clone();
    Some(CaSource::Secret { name, trusted_ca })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline::parse::parse_documents;

    #[test]
    fn another_namespace_does_not_replace_the_dns_settings_of_a_certificate() {
        let yaml = "{kind: Defaults, acme: {dns: {use_command: true}}}\n---\n\
            {kind: Listener, name: z, bind: ':443', protocol: http, tls: auto}\n---\n\
            {kind: Listener, namespace: a, name: a, bind: ':444', protocol: http, \
             tls: {issuer: auto, acme: {dns: {use_command: true, propagation_delay: 1h}}}}\n---\n\
            {kind: VirtualHost, name: v, domains: ['*.a.test'], routes: [respond: {status: 200}]}";
        let mut set = ConfigSet::default();
        for resource in parse_documents("in", yaml).unwrap() {
            set.insert(resource);
        }
        let (_, certificate) = managed_certificates(&set).pop_first().unwrap();
        let Issuer::Acme(acme) = certificate.issuer else {
            panic!("expected ACME");
        };
        assert_eq!(certificate.listeners.len(), 2);
        assert_eq!(acme.dns.as_ref().unwrap().spec.propagation_delay, None);
    }

    fn parse(documents: &[&str]) -> ConfigSet {
        ConfigSet::from_iter(parse_documents("in", &documents.join("\n---\n")).unwrap())
    }

    fn host(fields: &str) -> String {
        format!("{{kind: VirtualHost, {fields}, routes: [respond: {{status: 200}}]}}")
    }

    #[test]
    fn a_wildcard_covers_a_host_only_if_it_is_wherever_the_host_is() {
        for (wildcard, exact, expected) in [
            ("namespace: team", "domains: [x.a.test]", true),
            ("namespace: team", "domains: [a.test, y.x.a.test]", false),
            ("listeners: [a]", "domains: [x.a.test]", false),
            (
                "listeners: [a]",
                "domains: [x.a.test], listeners: [a]",
                true,
            ),
            (
                "listeners: [a, b]",
                "domains: [x.a.test], listeners: [b]",
                false,
            ),
            ("nodes: [n1]", "domains: [x.a.test]", false),
            ("nodes: [n1]", "domains: [x.a.test], nodes: [n1]", true),
        ] {
            let all = managed_certificates(&parse(&[
                "{kind: Defaults, acme: {dns: {use_command: true}}}",
                "{kind: Listener, name: a, bind: ':443', protocol: http, tls: auto}",
                "{kind: Listener, name: b, bind: ':444', protocol: http, \
                 tls: {issuer: auto, acme: {profile: other}}}",
                &host(&format!("name: w, domains: ['*.a.test'], {wildcard}")),
                &host(&format!("name: x, {exact}")),
            ]));
            let is_covered = all.values().any(|it| it.wildcard.is_some());
            assert_eq!(is_covered, expected, "{wildcard}; {exact}");
        }
    }

    #[test]
    fn a_staged_host_uses_only_challenges_that_waiting_nodes_can_serve() {
        let http = "{kind: Listener, name: a, bind: ':80', protocol: http}";
        let https = "{kind: Listener, name: b, bind: ':443', protocol: http, tls: auto}";
        let site = host("name: x, domains: [a.test]");
        let staged = parse(&[http, https, &site]);
        let types = |previous: &[&str]| {
            let (_, it) = staged_certificates(&parse(previous), &staged, |_| true)
                .pop_first()
                .unwrap();
            match it.issuer {
                Issuer::Acme(acme) if !it.awaits_rollout => acme.challenges.to_vec(),
                _ => Vec::new(),
            }
        };
        assert_eq!(types(&[http, https]).len(), 2);
        assert_eq!(types(&[http]), [ChallengeType::Http01]);
        assert_eq!(types(&[https]), [ChallengeType::TlsAlpn01]);
        assert!(types(&[&site]).is_empty());
        let files = "{certificates: [{certificate_chain: /a.pem, private_key: /a.key}]}";
        let supplied = https.replace("auto", files);
        assert_eq!(types(&[&supplied, &site]).len(), 2);
    }
}
