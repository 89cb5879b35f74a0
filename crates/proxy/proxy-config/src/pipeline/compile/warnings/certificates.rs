//! Finds the domains that a TLS listener serves without a certificate for them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use proxy_syntax::Diagnostic;

use crate::kind::resource::{Resource, ResourceId};
use crate::kind::virtual_host::VirtualHostSpec;
use crate::kind::virtual_host::service_hosts::domains;
use crate::kind::{Kind, Spec};
use crate::pipeline::compile::managed::dns_settings;
use crate::pipeline::set::ConfigSet;
use crate::policy::tls::CertificateSpec;
use crate::policy::tls::acme_dns::AcmeDnsSpec;
use crate::policy::tls::downstream::ListenerTlsFields;
use crate::policy::tls::managed::certified_domain;
use crate::value::host::Domain;

/// The most names of a certificate that a message lists.
const NAMES_LISTED_MAX: usize = 3;

/// Returns the DNS names, in lower case, that a certificate chain in PEM is valid for.
pub type DnsNames = fn(&str) -> Vec<String>;

/// Domains that a listener's issuer cannot certify, where the listener has nothing else.
pub(super) fn unissued_domains(set: &ConfigSet, hosts: &[&Resource]) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for listener in set.of_kind(Kind::Listener) {
        let tls = tls_of(listener).filter(|tls| tls.certificates.is_empty());
        let Some(issuer) = tls.and_then(|tls| tls.issuer) else {
            continue;
        };
        let dns = tls.and_then(|tls| dns_settings(set, tls));
        for host in hosts.iter().filter(|host| set.may_serve(listener, host)) {
            for (index, authority) in domains(host).iter().enumerate() {
                let Err(reason) = issuer.certified_name(&authority.domain, dns) else {
                    continue;
                };
                let text = format!(
                    "{} gets no certificate for `{}`, because {reason}; list the exact names, add \
                     `tls.certificates` to the listener, or set `listeners` to leave it out",
                    listener.id(),
                    authority.domain
                );
                warnings.push(host.diagnostic(&format!("domains[{index}]"), &text));
            }
        }
    }
    warnings
}

/// Domains that none of a listener's Secrets covers.
pub(super) fn uncovered_domains(
    set: &ConfigSet,
    hosts: &[&Resource],
    dns_names: DnsNames,
) -> Vec<Diagnostic> {
    if hosts.is_empty() {
        return Vec::new();
    }
    let (listeners, mut warnings) = (TlsListener::all(set, dns_names), Vec::new());
    for host in hosts {
        for (index, authority) in domains(host).iter().enumerate() {
            for listener in lacking(set, &listeners, host, &authority.domain) {
                let text = format!(
                    "no certificate of {} covers `{}`{}; add one that does, or set `listeners` to \
                     leave the listener out",
                    listener.resource.id(),
                    authority.domain,
                    listener.description()
                );
                warnings.push(host.diagnostic(&format!("domains[{index}]"), &text));
            }
        }
    }
    warnings
}

/// Names that lose their certificate while they are still served, where [`uncovered_domains`]
/// cannot know that they matter: under a wildcard domain, or on a TCP listener.
pub(super) fn lost_names(
    before: &ConfigSet,
    after: &ConfigSet,
    hosts: &[&Resource],
    dns_names: DnsNames,
) -> Vec<Diagnostic> {
    let (listeners, mut warnings) = (TlsListener::all(after, dns_names), Vec::new());
    for listener in &listeners {
        let old = before.resource(&listener.resource.id());
        let old = old.and_then(|old| TlsListener::new(old, before, dns_names));
        let is_http = matches!(&listener.resource.spec, Spec::Listener(it) if it.is_http());
        let is_unreported = |name: &str| {
            let served = hosts
                .iter()
                .filter(|it| after.may_serve(listener.resource, it));
            let all =
                served.flat_map(|host| domains(host).iter().map(move |it| (host, &it.domain)));
            let mut matching = all.filter(|(_, domain)| domain.matches(name)).peekable();
            matching.peek().is_some()
                && matching
                    .all(|(host, domain)| lacking(after, &listeners, host, domain).is_empty())
        };
        for name in old.into_iter().flat_map(|old| old.names) {
            if !listener.may_cover(&certified_domain(name)) && (!is_http || is_unreported(name)) {
                let text = format!(
                    "no certificate covers `{name}` any more{}; keep one while clients use this \
                     name",
                    listener.description()
                );
                warnings.push(listener.resource.diagnostic("tls.certificates", &text));
            }
        }
    }
    warnings
}

/// The listeners that should have a Secret for a domain of `host`, but do not.
fn lacking<'a>(
    set: &ConfigSet,
    listeners: &'a [TlsListener<'a>],
    host: &Resource,
    domain: &Domain,
) -> Vec<&'a TlsListener<'a>> {
    let serving = || {
        listeners
            .iter()
            .filter(|it| set.may_serve(it.resource, host))
    };
    // A virtual host attaches to all listeners by default, and may be meant for one of them.
    let is_implicit = matches!(
        &host.spec,
        Spec::VirtualHost(VirtualHostSpec {
            listeners: None,
            ..
        })
    );
    if is_implicit && serving().any(|it| it.may_cover(domain)) {
        return Vec::new();
    }
    let lacks = |it: &&TlsListener<'_>| !it.secrets.is_empty() && !it.may_cover(domain);
    serving().filter(lacks).collect()
}

fn tls_of(listener: &Resource) -> Option<&ListenerTlsFields> {
    match &listener.spec {
        Spec::Listener(spec) => Some(spec.tls.as_ref()?.fields()),
        _ => None,
    }
}

/// A listener that terminates TLS.
struct TlsListener<'a> {
    resource: &'a Resource,
    tls: &'a ListenerTlsFields,
    dns: Option<&'a AcmeDnsSpec>,
    secrets: Vec<ResourceId>,
    /// The names in the certificates of `secrets`.
    names: BTreeSet<&'a str>,
}

impl<'a> TlsListener<'a> {
    fn all(set: &'a ConfigSet, dns_names: DnsNames) -> Vec<Self> {
        let all = set.of_kind(Kind::Listener);
        all.filter_map(|it| Self::new(it, set, dns_names)).collect()
    }

    fn new(resource: &'a Resource, set: &'a ConfigSet, dns_names: DnsNames) -> Option<Self> {
        let tls = tls_of(resource)?;
        let secrets = tls.certificates.iter().filter_map(|it| match it {
            CertificateSpec::Secret(name) => Some(ResourceId {
                kind: Kind::Secret,
                name: name.within(resource.namespace()),
            }),
            CertificateSpec::Files(_) => None,
        });
        let secrets: Vec<_> = secrets.collect();
        let chains = secrets
            .iter()
            .filter_map(|id| match &set.resource(id)?.spec {
                Spec::Secret(spec) => spec.certificate_chain.as_ref(),
                _ => None,
            });
        let names = chains.flat_map(|chain| chain.dns_names(dns_names));
        Some(Self {
            resource,
            tls,
            dns: dns_settings(set, tls),
            names: names.map(String::as_str).collect(),
            secrets,
        })
    }

    /// False only if it certainly has no certificate for any host of `domain`.
    fn may_cover(&self, domain: &Domain) -> bool {
        let has_files = self.secrets.len() < self.tls.certificates.len();
        let issuer = self.tls.issuer;
        if has_files || issuer.is_some_and(|it| it.certified_name(domain, self.dns).is_ok()) {
            return true;
        }
        match domain {
            // A wildcard stands for one label (RFC 6125, 6.4.3), and an address is no DNS name.
            Domain::Exact(name) => {
                let wildcard = name.split_once('.').map(|(_, rest)| format!("*.{rest}"));
                self.names.contains(&**name)
                    || wildcard.is_some_and(|it| self.names.contains(it.as_str()))
                    || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            }
            Domain::Suffix(suffix) => {
                self.names.contains(format!("*{suffix}").as_str())
                    || self.names.iter().any(|name| domain.matches(name))
            }
            Domain::Prefix(_) | Domain::Any => true,
        }
    }

    /// What its only Secret is for, as the end of a message.
    fn description(&self) -> String {
        let [secret] = &*self.secrets else {
            return String::new();
        };
        let listed = self.names.iter().take(NAMES_LISTED_MAX);
        let listed = Vec::from_iter(listed.copied()).join(", ");
        match self.names.len() {
            0 => format!(" ({secret} has no DNS name)"),
            1..=NAMES_LISTED_MAX => format!(" ({secret} is for {listed})"),
            _ => format!(" ({secret} is for {listed} and others)"),
        }
    }
}
