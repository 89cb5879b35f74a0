//! Which namespaces are restricted, and what a write keeps so that omitting a field lifts nothing.

use crate::kind::defaults::DefaultsSpec;
use crate::kind::resource::{Metadata, Resource, ResourceId};
use crate::kind::virtual_host::attaches;
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;
use crate::policy::grant::GrantSpec;
use crate::value::name::ResourceName;
use crate::value::selector::may_overlap;

impl ConfigSet {
    /// The namespaces that the Defaults restrict.
    pub fn restricted_namespaces(&self) -> impl Iterator<Item = &str> {
        let defaults = self.of_kind(Kind::Defaults).next();
        let entries = defaults.into_iter().flat_map(|it| restricted(it));
        entries.map(|it| it.name.as_str())
    }

    /// Whether the Defaults restrict `namespace`.
    pub fn restricts(&self, namespace: &str) -> bool {
        self.restricted_namespaces().any(|it| it == namespace)
    }

    /// Whether `listener` is an http listener that serves the virtual host `host` on some node.
    pub fn may_serve(&self, listener: &Resource, host: &Resource) -> bool {
        matches!(&listener.spec, Spec::Listener(spec) if spec.is_http())
            && self.attaches(host, &listener.name())
            && may_overlap(listener.nodes(), host.nodes())
    }

    /// A listener that redirects to HTTPS serves a host only if that names it. So does a team's
    /// listener for a host of another namespace. Each would otherwise use the other: the host's
    /// filters could be bypassed, or the listener's headers be read.
    pub(crate) fn attaches(&self, host: &Resource, listener: &ResourceName) -> bool {
        let is_kept_apart = || {
            matches!(&host.spec, Spec::VirtualHost(spec) if spec.listeners.is_none())
                && (self.redirects_to_https(listener)
                    || (*host.namespace() != listener.namespace
                        && self.restricts(&listener.namespace)))
        };
        attaches(host, listener) && !is_kept_apart()
    }

    /// Whether this listener has `redirect_to_https`.
    pub(crate) fn redirects_to_https(&self, listener: &ResourceName) -> bool {
        let (kind, name) = (Kind::Listener, listener.clone());
        let spec = self.resource(&ResourceId { kind, name }).map(|it| &it.spec);
        matches!(spec, Some(Spec::Listener(spec)) if spec.redirect_to_https.is_some())
    }

    /// This config as it is stored when it replaces `older`.
    #[must_use]
    pub fn keeping_defaults_of(&self, older: &Self) -> Self {
        let (id, mut set) = (ResourceId::defaults(), self.clone());
        if let Some(stored) = older.resource(&id) {
            let written = self.resource(&id).map(|it| Resource::clone(it));
            let written = written.unwrap_or_else(Resource::empty_defaults);
            set.insert(written.keeping(stored));
        }
        set
    }
}

impl Resource {
    /// The Defaults without any field.
    pub fn empty_defaults() -> Self {
        Self {
            metadata: Metadata::default(),
            spec: Spec::Defaults(DefaultsSpec::default()),
            location: None,
        }
    }

    /// This resource as it replaces `stored`. It keeps the switched-off settings that it omits, the
    /// restricted namespaces but not their grants, and the withdrawn ones. It also keeps an edition
    /// that the [migration](crate::migration) has yet to remove.
    #[must_use]
    pub fn keeping(mut self, stored: &Self) -> Self {
        if let (Spec::Defaults(new), Spec::Defaults(old)) = (&mut self.spec, &stored.spec) {
            let if_off = |setting: Option<bool>| setting.filter(|is_on| !is_on);
            new.bind_ipv6 = new.bind_ipv6.or_else(|| if_off(old.bind_ipv6));
            new.links_leave_root = new
                .links_leave_root
                .or_else(|| if_off(old.links_leave_root));
            new.edition = new.edition.or(old.edition);
            for entry in restricted(stored) {
                if new.namespaces.iter().all(|it| it.name != entry.name) {
                    new.namespaces.push(GrantSpec::bare(entry.name.clone()));
                }
            }
        }
        self.withdraw(stored.withdrawn_from());
        self
    }
}

fn restricted(defaults: &Resource) -> impl Iterator<Item = &GrantSpec> {
    let entries = match &defaults.spec {
        Spec::Defaults(spec) => &spec.namespaces[..],
        _ => &[],
    };
    entries.iter().filter(|it| it.is_restricted())
}
