//! The fields that a change touches, and what can judge each of them.
//!
//! The comparison follows the JSON Schema, so it covers fields that no other code knows about. Its
//! cost is that of the changed resources, of those that use a changed Secret or Plugin,
//! and of the listeners if a Cluster's protocol changes.
//! No result holds a field's value.

mod align;
mod class;
mod schema;
mod table;
#[cfg(test)]
mod tests;
mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::iter::zip;

use proxy_config::analysis::IndexedSet;
use proxy_config::compiled::ResourceName;
use proxy_config::resource::{RouteSpec, Spec};
use proxy_config::{ConfigSet, Kind, Resource, ResourceId};
use serde_json::Value;

use crate::scope::TrafficPart;
pub use class::{Check, Class, Traffic};
use schema::Field;
pub use walk::Edit;
use walk::{Difference, RoutePositions};

/// A field that differs between two configs, or a whole resource, route or filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedField {
    /// Its resource.
    pub resource: ResourceId,
    /// Such as `routes[2].timeout`; empty for the whole resource. Only routes and filters have an
    /// index, which is that in the new config unless they were removed.
    pub path: String,
    /// How it changed.
    pub edit: Edit,
    /// What can judge it. What was added has the greatest class of its fields. A Secret or Plugin
    /// is listed once for each class of the fields that refer to it.
    pub class: Class,
    /// Where the traffic or the check must occur: in any one of these. A route is listed for each
    /// config that has it.
    pub parts: Vec<TrafficPart>,
}

impl ChangedField {
    /// Whether it decides only where traffic goes once that has its route. Other replayed fields may
    /// also admit refused traffic, or hand traffic to a route with other settings.
    pub fn is_destination(&self) -> bool {
        let name = self.path.split('.').find(|it| !it.starts_with("routes["));
        self.edit == Edit::Changed
            && matches!(
                name,
                Some("to" | "subset" | "rewrite" | "redirect" | "respond")
            )
    }
}

/// The fields that differ, including those without effect on traffic.
pub fn changed(before: &ConfigSet, after: impl Into<IndexedSet>) -> Vec<ChangedField> {
    let indexed: IndexedSet = after.into();
    let after = &*indexed;
    let (mut fields, mut referenced) = (Vec::new(), BTreeMap::new());
    for id in after.changed_since(before) {
        let versions = [before, after].map(|it| it.resource(&id));
        let [old, new] = documents(versions.map(|it| it.map(|it| &**it)));
        for mut it in walk::differences(id.kind, &old, &new) {
            let differs = |key: &str| old["labels"][key] != new["labels"][key];
            if id.kind == Kind::Service
                && it.path == "labels"
                && !segment_labels(after).any(differs)
            {
                it.class = Class::NoEffect;
            }
            // A TCP or UDP session counts as served even if its reply is a protocol error.
            if matches!(&*it.path, "protocol" | "proxy_protocol" | "tls")
                && it.edit != Edit::Added
                && carries_opaque_bytes(after, &id)
            {
                it.class = it.class.max(Class::Traffic(Traffic::Content));
            }
            fields.push(ChangedField {
                parts: parts(after, &id, &[&old, &new], &it),
                resource: id.clone(),
                path: it.path,
                edit: it.edit,
                class: it.class,
            });
        }
        // A field that starts or stops referring to a resource has changed itself.
        if let [Some(was), Some(is)] = versions
            && matches!(id.kind, Kind::Secret | Kind::Plugin)
            && was.spec != is.spec
        {
            referenced.insert(id, [old, new]);
        }
    }
    if !referenced.is_empty() {
        let used = uses(&indexed, &referenced);
        let ids = BTreeSet::from_iter(used.iter().map(|it| &it.resource));
        fields.retain(|it| it.class != Class::NoEffect || !ids.contains(&it.resource));
        fields.extend(used);
    }
    fields
}

/// Whether each request keeps its route, and each redirect its target.
pub fn keeps_routing(before: &ConfigSet, after: &ConfigSet) -> bool {
    changed(before, after).iter().all(|field| {
        let name = field.path.split('.').find(|it| !it.starts_with("routes["));
        match field.resource.kind {
            // `cors` and `grpc_web` change what routes match, and a route's name is its series.
            Kind::VirtualHost => !matches!(
                name.and_then(|it| it.split('[').next()).unwrap_or_default(),
                "" | "nodes"
                    | "listeners"
                    | "domains"
                    | "escaped_slashes"
                    | "routes"
                    | "match"
                    | "name"
                    | "redirect"
                    | "filters"
                    | "skip_filters"
            ),
            kind => kind == Kind::Cluster || field.class == Class::NoEffect,
        }
    })
}

/// Whether `id` is a listener that does not speak HTTP, or a Cluster behind one.
fn carries_opaque_bytes(config: &ConfigSet, id: &ResourceId) -> bool {
    config.of_kind(Kind::Listener).any(|listener| {
        let targets = || listener.spec.references(listener.namespace());
        matches!(&listener.spec, Spec::Listener(it) if !it.is_http())
            && (listener.id() == *id || targets().iter().any(|it| it.target == *id))
    })
}

/// The labels by which Segments select Services. Nothing reads a Service's other labels.
fn segment_labels(config: &ConfigSet) -> impl Iterator<Item = &str> {
    let segments = config.of_kind(Kind::Segment);
    let keys = segments.filter_map(|it| match &it.spec {
        Spec::Segment(spec) => Some(spec.service_labels.as_ref()?.keys()),
        _ => None,
    });
    keys.flatten().map(String::as_str)
}

/// Both versions of a resource. The routes that they share at their start and at their end are left
/// empty, because converting thousands of them would cost more than the rest of the comparison.
fn documents(versions: [Option<&Resource>; 2]) -> [Value; 2] {
    let specs = versions.map(|it| it.map(|it| &it.spec));
    let [Some(Spec::VirtualHost(old)), Some(Spec::VirtualHost(new))] = specs else {
        return versions.map(|it| it.map_or(Value::Null, document));
    };
    let is_same = |(old, new): &(&RouteSpec, &RouteSpec)| old == new;
    let start = zip(&old.routes, &new.routes).take_while(is_same).count();
    let [old, new] = [old, new].map(|it| it.routes[start..].iter().rev());
    let end = zip(old, new).take_while(is_same).count();
    versions.map(|version| {
        let mut copy = version.cloned();
        if let Some(Spec::VirtualHost(spec)) = copy.as_mut().map(|it| &mut it.spec) {
            let last = spec.routes.len() - end;
            spec.routes[..start].fill_with(RouteSpec::default);
            spec.routes[last..].fill_with(RouteSpec::default);
        }
        copy.as_ref().map_or(Value::Null, document)
    })
}

fn document(resource: &Resource) -> Value {
    serde_json::to_value(resource.stored()).expect("every field has a JSON form")
}

/// Classifies changed Secrets and Plugins, given in both versions, by the fields that use them.
fn uses(config: &IndexedSet, changed: &BTreeMap<ResourceId, [Value; 2]>) -> Vec<ChangedField> {
    let mut uses = BTreeMap::<_, BTreeSet<TrafficPart>>::new();
    let users = changed.keys().flat_map(|id| config.referrers(id));
    for user in BTreeMap::from_iter(users.map(|it| (it.id(), it))).into_values() {
        let mut json = None;
        let is_changed = |id: &ResourceId| changed.contains_key(id);
        for reference in user.spec.references_to(user.namespace(), &is_changed) {
            let [old, new] = &changed[&reference.target];
            let json = &*json.get_or_insert_with(|| document(user));
            let steps = reference.path.replace(']', "").replace(['.', '['], "/");
            let key = json.pointer(&format!("/{steps}/key"));
            let path = match key.and_then(Value::as_str) {
                Some(key) if old["values"][key] == new["values"][key] => continue,
                Some(key) => format!("values.{key}"),
                None => String::new(),
            };
            let route = steps.strip_prefix("routes/");
            let route = route.and_then(|it| it.split('/').next()?.parse::<usize>().ok());
            let names = steps.split('/').filter(|it| it.parse::<usize>().is_err());
            let field = Difference {
                class: names.fold(Field::root(user.kind()), Field::child).class,
                path: reference.path,
                edit: Edit::Changed,
                route: [None, route],
            };
            let known = uses.entry((reference.target, path, field.class));
            known
                .or_default()
                .extend(parts(config, &user.id(), &[json], &field));
        }
    }
    let fields = uses
        .into_iter()
        .map(|((resource, path, class), parts)| ChangedField {
            resource,
            path,
            edit: Edit::Changed,
            class,
            parts: Vec::from_iter(parts),
        });
    fields.collect()
}

/// The traffic that a field of the resource `id` applies to.
fn parts(
    config: &ConfigSet,
    id: &ResourceId,
    versions: &[&Value],
    field: &Difference,
) -> Vec<TrafficPart> {
    let name = id.name.clone();
    let services = || config.of_kind(Kind::Service).map(|it| it.name());
    match id.kind {
        Kind::Defaults => vec![TrafficPart::All],
        Kind::Listener if field.class == Class::Traffic(Traffic::Handshakes) => {
            vec![TrafficPart::Handshakes(name)]
        }
        Kind::Listener => vec![TrafficPart::Listener(name)],
        Kind::VirtualHost if field.route == [None, None] => vec![TrafficPart::Host(name)],
        Kind::VirtualHost => routes(&name, field.route),
        Kind::Cluster => vec![TrafficPart::Cluster(name)],
        Kind::Service => vec![TrafficPart::Service(name)],
        Kind::Segment => services().map(TrafficPart::Service).collect(),
        Kind::Authorization | Kind::Settings => {
            let mut covered = BTreeSet::new();
            for version in versions.iter().filter(|it| !it.is_null()) {
                let own = (id.kind == Kind::Settings).then_some(&*name.name);
                match version["service"].as_str().or(own) {
                    Some(service) => covered.extend([ResourceName {
                        namespace: name.namespace.clone(),
                        name: service.into(),
                    }]),
                    None => covered.extend(services().filter(|it| it.namespace == name.namespace)),
                }
            }
            covered.into_iter().map(TrafficPart::Service).collect()
        }
        Kind::Secret | Kind::Plugin | Kind::RolloutPolicy | Kind::KeyPolicy => Vec::new(),
    }
}

fn routes(host: &ResourceName, positions: RoutePositions) -> Vec<TrafficPart> {
    let sides = positions.into_iter().zip([true, false]);
    let routes = sides.filter_map(|(index, is_old)| {
        Some(TrafficPart::Route {
            host: host.clone(),
            is_old,
            index: index?,
        })
    });
    routes.collect()
}
