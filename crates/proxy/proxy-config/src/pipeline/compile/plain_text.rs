//! Finds sites that are served in plain text by mistake: a login that names no listeners, and a site
//! that a new `redirect_to_https` does not cover.

use std::collections::BTreeSet;

use proxy_syntax::Diagnostic;

use super::Validated;
use crate::kind::filter::{FilterSpec, LOGIN_TYPES};
use crate::kind::listener::ListenerSpec;
use crate::kind::resource::Resource;
use crate::kind::virtual_host::service_hosts::{domains, is_service_host};
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;
use crate::policy::redirect::Scheme;
use crate::value::host::Domain;

impl Validated {
    /// A warning for each virtual host that stays in plain text, because it names a listener that
    /// did not redirect to HTTPS in `older` and does now. Later changes do not repeat it.
    pub fn plain_text_warnings_since(&self, older: &Self) -> Vec<Diagnostic> {
        let (before, after) = (older.resources(), self.resources());
        let redirecting = after.changed_since(before).filter(|id| {
            id.kind == Kind::Listener
                && after.redirects_to_https(&id.name)
                && !before.redirects_to_https(&id.name)
        });
        let mut warnings = Vec::new();
        for listener in redirecting {
            let text = format!(
                "it stays in plain text, because {listener} does not redirect a host that names \
                 it; for HTTPS, name a Listener with `tls` instead"
            );
            let referrers = self.linked.referrers(&listener);
            let resources = referrers.filter_map(|id| after.resource(id));
            let hosts = resources.filter(|it| self.stays_in_plain_text(it));
            warnings.extend(hosts.map(|it| it.diagnostic("listeners", &text)));
        }
        warnings
    }

    /// Whether `host` has a domain that is not served over TLS, and does not itself redirect to
    /// HTTPS in its last route.
    fn stays_in_plain_text(&self, host: &Resource) -> bool {
        let Spec::VirtualHost(spec) = &host.spec else {
            return false;
        };
        let redirect = spec.routes.last().and_then(|it| it.redirect.as_deref());
        redirect.is_none_or(|it| it.scheme != Some(Scheme::Https))
            && domains(host).iter().any(|it| !self.has_tls(&it.domain))
    }

    /// Whether a TLS listener serves any virtual host that lists `domain`.
    fn has_tls(&self, domain: &Domain) -> bool {
        let set = self.resources();
        let claims = self.linked.index.hosts_with(domain.clone());
        let mut hosts = claims.filter_map(|(_, id)| set.resource(id));
        hosts.any(|it| tls_listener(set, it).is_some())
    }

    /// An error for each virtual host that asks for credentials in plain text although it is served
    /// over TLS, unless it did so in `older`. Only admission checks this, so stored config still loads.
    pub(super) fn plain_text_logins_since(&self, older: &Self) -> Vec<Diagnostic> {
        let (before, after) = (older.resources(), self.resources());
        let mut changed = BTreeSet::from_iter(after.changed_since(before));
        if changed.iter().any(|id| id.kind == Kind::Listener) {
            changed.extend(after.of_kind(Kind::VirtualHost).map(|it| it.id()));
        }
        let error = |host: &Resource| {
            let Spec::VirtualHost(spec) = &host.spec else {
                return None;
            };
            if spec.listeners.is_some() || (is_service_host(host) && after.has_services()) {
                return None;
            }
            let is_known = |listener: &Resource| {
                let old = before.resource(&host.id());
                let old = old.filter(|old| tls_listener(before, old).is_some());
                old.is_some_and(|old| plain_logins(before, old).any(|it| it.id() == listener.id()))
            };
            let plain = plain_logins(after, host).find(|it| !is_known(it))?;
            let secure = tls_listener(after, host)?;
            let mut name = secure.metadata.name.to_string();
            if secure.namespace() != host.namespace() {
                name = format!("{}/{name}", secure.namespace());
            }
            let text = format!(
                "it would ask for credentials in plain text on {}; write `listeners: [{name}]`, \
                 or give that Listener `redirect_to_https`",
                plain.id()
            );
            Some(host.diagnostic("listeners", &text))
        };
        let resources = changed.iter().filter_map(|id| after.resource(id));
        resources.filter_map(|it| error(it)).collect()
    }
}

/// The listeners beyond loopback on which `host` asks for credentials without TLS.
fn plain_logins<'a>(set: &'a ConfigSet, host: &'a Resource) -> impl Iterator<Item = &'a Resource> {
    let has_login = matches!(&host.spec, Spec::VirtualHost(spec)
        if asks(&spec.filters) || spec.routes.iter().any(|it| asks(&it.filters)));
    listeners(set, host).filter_map(move |(listener, spec)| {
        let is_local = spec.bind.ip.is_some_and(|it| it.is_loopback());
        let is_exposed = spec.tls.is_none() && !is_local && (has_login || asks(&spec.filters));
        is_exposed.then_some(listener)
    })
}

fn tls_listener<'a>(set: &'a ConfigSet, host: &'a Resource) -> Option<&'a Resource> {
    listeners(set, host).find_map(|(listener, spec)| spec.tls.as_ref().map(|_| listener))
}

fn listeners<'a>(
    set: &'a ConfigSet,
    host: &'a Resource,
) -> impl Iterator<Item = (&'a Resource, &'a ListenerSpec)> {
    set.of_kind(Kind::Listener)
        .filter_map(move |listener| match &listener.spec {
            Spec::Listener(spec) if set.may_serve(listener, host) => Some((&**listener, spec)),
            _ => None,
        })
}

fn asks(filters: &[FilterSpec]) -> bool {
    let mut types = filters.iter().flat_map(FilterSpec::types);
    types.any(|it| LOGIN_TYPES.contains(&it))
}
