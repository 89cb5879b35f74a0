//! Validation between resources: references must resolve and claims must not conflict.
//!
//! When two resources are incompatible, the one that changed is rejected. The rules must hold on
//! any node that the selectors allow, whichever nodes exist.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::num::NonZeroU16;

use proxy_syntax::{Diagnostic, nearest};

use super::{Linked, Rejection};
use crate::kind::Kind;
use crate::kind::dependency::{Claim, Dependency, Rule};
use crate::kind::resource::{Resource, ResourceId};
use crate::validation::Report;
use crate::value::selector::may_overlap;

/// Checks one resource against all other applied resources. `changes` are the resources that may be
/// rejected.
pub(super) fn validate_links(
    linked: &Linked,
    resource: &Resource,
    changes: &BTreeSet<ResourceId>,
) -> Vec<Rejection> {
    let id = resource.id();
    let is_changed = changes.contains(&id);
    let mut rejections = Vec::new();
    let mut reject = |culprit: &ResourceId, diagnostic: Diagnostic| {
        rejections.push(Rejection {
            culprit: culprit.clone(),
            diagnostic,
        });
    };
    // A Secret can make an unchanged Settings too large.
    let mut changed_secret = None;
    // The applied resources are consistent, so a link between two unchanged ones holds.
    let is_affected = |target: &ResourceId| is_changed || changes.contains(target);
    for dependency in resource
        .spec
        .references_to(resource.namespace(), &is_affected)
    {
        if !is_changed && dependency.target.kind == Kind::Secret {
            changed_secret = Some(dependency.target.clone());
        }
        let culprit = if is_changed { &id } else { &dependency.target };
        let Some(target) = linked.applied.resolve(&dependency.target) else {
            let text = not_found(linked, resource, &dependency, !is_changed);
            let diagnostic = Diagnostic {
                is_unresolved: true,
                ..resource.diagnostic(&dependency.path, &text)
            };
            reject(culprit, diagnostic);
            continue;
        };
        // A namespace that no longer reaches the target must not keep its owner from changing it.
        if target.is_withdrawn_from(resource.namespace()) {
            continue;
        }
        for Rule { path, check } in &dependency.rules {
            if let Some(text) = check(resource, &target) {
                let path = path.as_ref().unwrap_or(&dependency.path);
                reject(culprit, resource.diagnostic(path, &text));
            }
        }
    }
    for Claim {
        key,
        path,
        conflict,
    } in resource.spec.claims()
    {
        for other_id in linked.index.claimants(key) {
            // If both changed, the later one by name is rejected.
            let is_culprit = is_changed && (!changes.contains(other_id) || id > *other_id);
            if is_culprit
                && let Some(other) = linked.applied.resource(other_id)
                && may_overlap(resource.nodes(), other.nodes())
                && let Some(text) = conflict(resource, other)
            {
                reject(&id, resource.diagnostic(&path, &text));
            }
        }
    }
    // The `expect` of another namespace must not keep an owner from withdrawing.
    if resource.kind() == Kind::VirtualHost && !linked.withdrawn_targets(resource).is_empty() {
        return rejections;
    }
    let report = Report::collect(|at| resource.spec.verify(&linked.context(resource, changes), at));
    for error in report.errors {
        let secret = changed_secret
            .as_ref()
            .filter(|_| id.kind == Kind::Settings);
        let diagnostic = resource.diagnostic(&error.path, &error.text);
        reject(secret.unwrap_or(&id), diagnostic);
    }
    rejections
}

/// The error for an unresolved reference, with the closest name that it could have meant.
fn not_found(
    linked: &Linked,
    referrer: &Resource,
    dependency: &Dependency<'_>,
    is_deleted: bool,
) -> String {
    let (kind, namespace) = (dependency.target.kind, referrer.namespace());
    if is_deleted {
        return format!(
            "there is no {kind} `{}` after this change, but it is still used here; remove this \
             reference first, or keep the {kind}",
            dependency.written
        );
    }
    let resources = linked.applied.resources();
    let known: Vec<String> = resources
        .filter(|resource| resource.kind() == kind)
        .filter_map(|resource| match resource.name() {
            name if name.namespace == *namespace => Some(name.name.to_string()),
            _ if dependency.is_namespace_local => None,
            name => Some(format!("{}/{}", name.namespace, name.name)),
        })
        .collect();
    let written = dependency.written.to_string();
    let service = ResourceId {
        kind: Kind::Service,
        name: dependency.target.name.clone(),
    };
    let is_target = dependency.path.rsplit('.').next() == Some("to");
    let takes_address = is_target && kind == Kind::Cluster && !dependency.path.contains("mirror");
    let remedy = match nearest(&written, known.iter().map(String::as_str)) {
        _ if is_target && linked.applied.resource(&service).is_some() => {
            format!("write `{{ service: {written} }}` for the Service of this name")
        }
        _ if takes_address && written.parse::<NonZeroU16>().is_ok() => {
            format!("write `localhost:{written}` for this port on the node")
        }
        _ if takes_address && (written == "localhost" || written.parse::<Ipv4Addr>().is_ok()) => {
            format!("write `{written}:PORT` for an address")
        }
        Some(closest) => format!("did you mean `{closest}`?"),
        None if kind == Kind::Plugin => "add it with `skein plugin add NAME FILE`".to_owned(),
        None => format!("add a {kind} with this name, or refer to another"),
    };
    format!("there is no {kind} `{written}`; {remedy}")
}
