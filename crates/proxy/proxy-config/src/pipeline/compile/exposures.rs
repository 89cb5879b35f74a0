//! Refuses config that is written to protect something, and does not.
//!
//! Stored config with these mistakes keeps loading, and gets warnings.

use proxy_syntax::Diagnostic;

use super::{Validated, authorization};
use crate::kind::Spec;
use crate::kind::filter::FilterSpec;
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::virtual_host::VirtualHostSpec;
use crate::kind::virtual_host::router::VirtualHost;
use crate::kind::virtual_host::service_hosts::is_service_host;
use crate::kind::virtual_host::shadowing::shadowed_routes;
use crate::matching::spec::MatchSpec;

impl Validated {
    /// The errors of a change from `older` that would expose what it seems to protect. Only admission
    /// checks this. A resource may keep the mistakes that it had, so that it can still be changed.
    pub fn exposures_since(&self, older: &Self) -> Vec<Diagnostic> {
        let mut errors = self.plain_text_logins_since(older);
        for id in self.resources().changed_since(older.resources()) {
            let found = self.exposures_of(&id);
            if !found.is_empty() && found.len() > older.exposures_of(&id).len() {
                errors.extend(found);
            }
        }
        errors
    }

    fn exposures_of(&self, id: &ResourceId) -> Vec<Diagnostic> {
        let set = self.resources();
        let Some(resource) = set.resource(id) else {
            return Vec::new();
        };
        let mut errors = Vec::new();
        match &resource.spec {
            Spec::Segment(_) => errors.extend(authorization::excluded_member(set, resource)),
            Spec::Listener(spec) => errors.extend(false_denials(resource, "", &spec.filters)),
            Spec::VirtualHost(spec) => {
                errors.extend(false_denials(resource, "", &spec.filters));
                if let Some(host) = self.linked.outputs.get::<VirtualHostSpec>(&id.name) {
                    errors.extend(bypassed_routes(resource, spec, &host));
                }
                if is_service_host(resource) && !set.has_services() {
                    let text = "without any Service, the listeners would serve this host to their \
                                clients; add its Service first or in the same change, or use a \
                                domain outside `.skein`";
                    errors.push(resource.diagnostic("domains", text));
                }
            }
            _ => {}
        }
        errors
    }
}

/// The routes with an access check that their requests would miss.
fn bypassed_routes(
    resource: &Resource,
    spec: &VirtualHostSpec,
    host: &VirtualHost,
) -> Vec<Diagnostic> {
    let routes = Vec::from_iter(host.routes().map(|(_, route)| route));
    let mut errors = Vec::new();
    for (index, (route, compiled)) in spec.routes.iter().zip(&routes).enumerate() {
        if !route.filters.is_empty() {
            let place = format!("routes[{index}].");
            errors.extend(false_denials(resource, &place, &route.filters));
        }
        // Without another route that serves content, its requests get a 404.
        let has_open_route = || routes.iter().any(|it| compiled.checks_more_than(it));
        for (field, text) in route.matches.false_wildcards() {
            if has_open_route() {
                let path = format!("routes[{index}].match.{field}");
                errors.push(resource.diagnostic(&path, &text));
            }
        }
    }
    for (index, earlier) in shadowed_routes(host) {
        // A last route for everything else, such as a 404, is no check of particular requests.
        let is_default = routes[index].action.status().is_some()
            && spec.routes[index].matches == MatchSpec::default();
        if !is_default && routes[index].checks_more_than(routes[earlier]) {
            let text = format!(
                "routes[{earlier}] takes all requests of this route first, without its access \
                 check; move it before that route, or remove it"
            );
            errors.push(resource.diagnostic(&format!("routes[{index}]"), &text));
        }
    }
    errors
}

/// The `deny` rules that deny less than they seem to. `place` is the start of their paths.
fn false_denials(resource: &Resource, place: &str, filters: &[FilterSpec]) -> Vec<Diagnostic> {
    let mut errors = Vec::new();
    for (index, filter) in filters.iter().enumerate() {
        let enforced = filter.authorize.iter().filter(|it| !it.dry_run);
        for (position, rule) in enforced.flat_map(|it| &it.deny).enumerate() {
            for (field, text) in rule.request_conditions().false_wildcards() {
                let path = format!("{place}filters[{index}].authorize.deny[{position}].{field}");
                errors.push(resource.diagnostic(&path, &text));
            }
        }
    }
    errors
}
