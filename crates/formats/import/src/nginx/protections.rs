//! Reports the protections that the proxy derives from all routes of a host, which nginx lacks.

use std::collections::BTreeSet;

use proxy_config::compiled::ResourceName;
use proxy_config::{DEFAULT_NAMESPACE, Validated, VirtualHost};

use super::directives::finding;
use super::syntax::Directive;
use crate::finding::Finding;
use crate::finding::Impact::Behavior;

const LETTER_CASE: &str =
    "a path gets a 400 if it differs only in case from a protected one, as /ADMIN does from /admin";

/// `hosts` pairs each `server` block with the name of its virtual host in `config`.
pub(super) fn findings(config: &Validated, hosts: &[(&Directive, String)]) -> Vec<Finding> {
    let mut all = Vec::new();
    for (server, name) in hosts {
        let name = ResourceName {
            namespace: DEFAULT_NAMESPACE.into(),
            name: name.as_str().into(),
        };
        let Some(host) = config.virtual_host(&name) else {
            continue;
        };
        if host.has_case_guarded_route() {
            all.push(finding(server, Behavior, LETTER_CASE));
        }
        for header in removed_headers(&host) {
            let text = format!(
                "a client's {header} header is removed in every location that shares an upstream with the login that sets it"
            );
            all.push(finding(server, Behavior, &text));
        }
    }
    all
}

/// The identity headers that a route removes only because another route's filter sets them.
fn removed_headers(host: &VirtualHost) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for (_, route) in host.routes() {
        let filters = &route.filters;
        let shared = filters.upstream_identity.iter().flat_map(|it| it.iter());
        names.extend(shared.filter(|name| !filters.chain(&[]).any(|it| it.kind.vouches_for(name))));
    }
    names
}
