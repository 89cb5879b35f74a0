//! The domains of virtual hosts. Envoy compares the port as text, and Skein as a port.

use std::collections::HashSet;

use proxy_config::Authority;

use crate::envoy::settings::is_on;
use crate::field::Field;
use crate::finding::Impact;
use crate::value::unique;

/// Hands out each domain of a route configuration once.
pub(super) struct Domains {
    /// Whether Envoy removes the port before it chooses a virtual host.
    ignores_port: bool,
    /// Whether the difference in ports needs no report, or no further one.
    is_port_reported: bool,
    taken: HashSet<String>,
}

impl Domains {
    pub(super) fn new(manager: Field<'_>, config: Field<'_>) -> Self {
        let strips = |name| manager.peek(name).and_then(Field::peek_text) == Some("true");
        let ignores_port =
            is_on(config, "ignore_port_in_host_matching") || strips("strip_any_host_port");
        Self {
            ignores_port,
            is_port_reported: ignores_port || strips("strip_matching_host_port"),
            taken: HashSet::new(),
        }
    }

    /// The domains of a virtual host. If there are none, no request reaches it.
    pub(super) fn of(&mut self, host: Field<'_>) -> Vec<String> {
        let fields = host.list("domains");
        if fields.is_empty() {
            host.invalid("the virtual host has no domain", "add `domains: [\"*\"]`");
        }
        let written: Vec<_> = fields.iter().filter_map(|it| it.text()).collect();
        let domains = fields.iter().filter_map(|it| self.convert(*it, &written));
        let domains = unique(domains);
        self.taken.extend(domains.iter().cloned());
        domains
    }

    fn convert(&mut self, field: Field<'_>, siblings: &[&str]) -> Option<String> {
        let written = field.text()?;
        let name = written.strip_suffix(":*").unwrap_or(written);
        let Ok(authority) = name.parse::<Authority>() else {
            let why = "requests for these hosts go to another virtual host or get a 404, because a \
                       wildcard must stand for whole labels; write `*.example.com`, `shop.*` or \
                       the names";
            field.differs(Impact::Routing, why);
            return None;
        };
        let has_port = name.rsplit(']').next().is_some_and(|it| it.contains(':'));
        if self.ignores_port && (has_port || name != written) {
            let why = "this never matches in Envoy, which ignores the port here, so it is left out";
            field.differs(Impact::Behavior, why);
            return None;
        }
        let domain = authority.to_string();
        if domain.ends_with(".skein") {
            let why = "Skein reserves `.skein` for calls to Services; use another domain";
            field.differs(Impact::Routing, why);
            return None;
        }
        if self.taken.contains(&domain) {
            let why = "an earlier virtual host gets these requests, because a domain without a \
                       port matches every port; write the ports";
            field.differs(Impact::Routing, why);
            return None;
        }
        let has_any_port = name.ends_with('*') || siblings.contains(&&*format!("{name}:*"));
        if !has_port && !has_any_port && !self.is_port_reported {
            self.is_port_reported = true;
            let why = "this and the other domains without a port also match a host with a port, \
                       unlike in Envoy; to route such requests elsewhere, list them with the port";
            field.differs(Impact::Behavior, why);
        }
        Some(domain)
    }
}
