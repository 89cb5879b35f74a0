//! Rewrites config that was stored under the defaults of an earlier release.
//!
//! The compiler has one set of defaults. An old behaviour that was unsafe simply ends. One that was
//! stricter, or that traffic may rely on, is written out here as an ordinary setting, so that an
//! upgrade opens no port and no file. A change of a default adds its step to [`migrate`].
//!
//! Up to 0.6, the defaults depended on an *edition*: the one that the Defaults named, or else the
//! mesh's *first* one. Until the leader has committed the migration, each node migrates the stored
//! config as it loads it. The result still names the old edition, which marks it as uncommitted.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proxy_syntax::Diagnostic;

use crate::kind::cluster::ClusterSpec;
use crate::kind::defaults::DefaultsSpec;
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::virtual_host::route::RouteSpec;
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;
pub use crate::policy::edition::Edition;
use crate::policy::limits::DEFAULT_LIMIT;
use crate::policy::upstream_http::UpstreamHttp;
use crate::value::http::HeaderText;
use crate::value::name::{DEFAULT_NAMESPACE, Name};
use crate::value::path::EscapedSlashes;
use crate::value::selector::NodeSelector;
use crate::value::units::Time;

/// The edition that needs no migration.
pub const CURRENT: Edition = Edition::V0_5;
/// The first edition of a mesh that has recorded none.
pub const OLDEST: Edition = Edition::V0_2;
/// The owner that `skein serve` records. That command recognises its resources by their content,
/// and relies on the current defaults, so they are not migrated.
pub const SERVE_OWNER: &str = "skein-serve";

const OLD_CLUSTER_LIMIT: u32 = 1024;
const OLD_STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The text files that browsers display or run. All `text/*` types would take 200 entries a route.
const TEXT_TYPES: [(&str, &str); 7] = [
    ("css", "text/css; charset=utf-8"),
    ("csv", "text/csv; charset=utf-8"),
    ("htm", "text/html; charset=utf-8"),
    ("html", "text/html; charset=utf-8"),
    ("js", "text/javascript; charset=utf-8"),
    ("md", "text/markdown; charset=utf-8"),
    ("txt", "text/plain; charset=utf-8"),
];

/// The edition that the Defaults of `config` name.
pub fn named_edition(config: &ConfigSet) -> Option<Edition> {
    edition_in(config.resource(&ResourceId::defaults())?)
}

/// The edition that `resource` names, if it is the Defaults.
pub fn edition_in(resource: &Resource) -> Option<Edition> {
    match &resource.spec {
        Spec::Defaults(spec) => spec.edition,
        _ => None,
    }
}

/// The edition of the stored config from which [`migrate`] made `migrated`.
pub fn source_edition(migrated: &ConfigSet) -> Edition {
    named_edition(migrated).unwrap_or(CURRENT)
}

/// What `stored` means under today's defaults, in a mesh whose first edition is `first`. Migrating
/// the result again changes nothing.
pub fn migrate(stored: &ConfigSet, first: Edition) -> ConfigSet {
    let edition = named_edition(stored).unwrap_or(first);
    let mut migrated = stored.clone();
    if edition >= CURRENT {
        return migrated;
    }
    // Defaults that do not parse stay as they are, so that their error is still reported.
    if stored.entry(&ResourceId::defaults()).is_none() {
        migrated.insert(Resource::empty_defaults());
    }
    let mut edge_users = match edition {
        Edition::V0_2 => foreign_users(stored),
        _ => BTreeMap::new(),
    };
    edit_all(&migrated, |resource| {
        let users = edge_users.remove(&resource.id());
        match &mut resource.spec {
            Spec::Defaults(spec) => migrate_defaults(spec, edition),
            Spec::Cluster(spec) => migrate_cluster(spec),
            Spec::VirtualHost(spec) => {
                for route in &mut spec.routes {
                    migrate_route(route, edition);
                }
            }
            Spec::Service(spec) if spec.edge_namespaces.is_none() => {
                spec.edge_namespaces = users.map(|users| users.into_iter().collect());
            }
            _ => {}
        }
    })
}

/// The same as [`migrate`], in the form in which it is committed.
pub fn migrate_for_commit(stored: &ConfigSet, first: Edition) -> ConfigSet {
    edit_uncommitted(&migrate(stored, first), |spec, _| {
        if let Spec::Defaults(spec) = spec {
            spec.edition = None;
        }
    })
}

/// The step for a mesh that has agents. Up to 0.6, they got the Secrets and keys of every Service
/// without `nodes`. It is not part of [`migrate`], because only the servers decide what agents get.
pub fn keep_services_on_agents(stored: &ConfigSet) -> ConfigSet {
    let names = stored.of_kind(Kind::Service).map(|it| it.name()).collect();
    let mut migrated = stored.clone();
    for service in stored.confined(&names) {
        let mut service = service.clone();
        service.metadata.nodes = Some(NodeSelector::ALL);
        migrated.replace(service);
    }
    migrated
}

/// `migrated` without what the migration has added and 0.6 could reject: the new fields, and the
/// growth of a virtual host past the size limit. The old edition stands for them, both on 0.6 and
/// in a later [`migrate`].
pub fn readable_by_0_6(migrated: &ConfigSet) -> ConfigSet {
    edit_uncommitted(migrated, |spec, edition| match spec {
        Spec::Defaults(spec) => {
            let implied = implied_defaults(edition);
            (spec.bind_ipv6).take_if(|value| Some(*value) == implied.bind_ipv6);
            (spec.links_leave_root).take_if(|value| Some(*value) == implied.links_leave_root);
        }
        Spec::VirtualHost(spec) => {
            for route in &mut spec.routes {
                route.upgrades.take_if(|names| names.is_empty());
                if let Some(types) = charset_types(route, edition) {
                    types.retain(|key, value| !TEXT_TYPES.contains(&(key, value.as_str())));
                }
            }
        }
        _ => {}
    })
}

/// The error for newly written Defaults that name an older edition.
pub fn edition_error(config: &ConfigSet) -> Option<Diagnostic> {
    let defaults = config.resource(&ResourceId::defaults())?;
    let edition = edition_in(defaults).filter(|edition| *edition < CURRENT)?;
    let implied = implied_defaults(edition);
    let settings = [
        implied.bind_ipv6.map(|_| "`bind_ipv6: false`, "),
        (implied.links_leave_root).map(|_| "`links_leave_root: false`, "),
    ];
    let text = format!(
        "the defaults of {edition} no longer exist; remove this field, and to keep what was \
         stricter, set {}`lenient_urls: false`, `escaped_slashes: refuse` and \
         `stream_idle_timeout: 5m` here, `upgrades: []` on routes, and `limits` on Clusters",
        String::from_iter(settings.into_iter().flatten())
    );
    Some(defaults.diagnostic("edition", &text))
}

/// Applies `edit` to each migrated resource, if the Defaults name an older edition.
fn edit_uncommitted(migrated: &ConfigSet, edit: impl Fn(&mut Spec, Edition)) -> ConfigSet {
    let edition = source_edition(migrated);
    match edition {
        CURRENT => migrated.clone(),
        _ => edit_all(migrated, |resource| edit(&mut resource.spec, edition)),
    }
}

/// Applies `edit` to the resources that a migration may change.
fn edit_all(config: &ConfigSet, mut edit: impl FnMut(&mut Resource)) -> ConfigSet {
    let kinds = [
        Kind::Defaults,
        Kind::Cluster,
        Kind::VirtualHost,
        Kind::Service,
    ];
    let mut edited = config.clone();
    for original in kinds.into_iter().flat_map(|kind| config.of_kind(kind)) {
        if original.owner() != Some(SERVE_OWNER) || original.kind() == Kind::Defaults {
            let mut resource = Resource::clone(original);
            edit(&mut resource);
            edited.replace(resource);
        }
    }
    edited
}

fn implied_defaults(edition: Edition) -> DefaultsSpec {
    let mut implied = DefaultsSpec::default();
    migrate_defaults(&mut implied, edition);
    implied
}

/// The old `route_timeout` is not written: an explicit one also covers the response body, and so
/// would cut off downloads that worked.
fn migrate_defaults(spec: &mut DefaultsSpec, edition: Edition) {
    spec.edition = Some(edition);
    if edition < Edition::V0_3 {
        spec.bind_ipv6.get_or_insert(false);
    }
    if edition < Edition::V0_4 {
        spec.links_leave_root.get_or_insert(false);
    }
    spec.lenient_urls.get_or_insert(false);
    spec.escaped_slashes.get_or_insert(EscapedSlashes::Refuse);
    (spec.stream_idle_timeout).get_or_insert(Time(OLD_STREAM_IDLE_TIMEOUT));
}

fn migrate_cluster(spec: &mut ClusterSpec) {
    // Only a plain connection would now carry gRPC over HTTP/2.
    if spec.tls.is_none() && spec.proxy_protocol.is_none() {
        spec.http.get_or_insert(UpstreamHttp::H1);
    }
    // Over HTTP/1.1, `requests` has no effect.
    let is_multiplexed = spec.http() != UpstreamHttp::H1;
    let limits = &mut spec.limits;
    // Tunnels count against explicit limits, so those that are written here would newly cap them.
    if limits.connections.is_none() || (is_multiplexed && limits.requests.is_none()) {
        let requests = limits.requests.filter(|_| is_multiplexed);
        let tunnels = limits
            .connections
            .or(requests)
            .unwrap_or(DEFAULT_LIMIT)
            .max(1);
        limits.tunnels.get_or_insert(tunnels);
    }
    limits.connections.get_or_insert(OLD_CLUSTER_LIMIT);
    limits.pending.get_or_insert(OLD_CLUSTER_LIMIT);
    if is_multiplexed {
        limits.requests.get_or_insert(OLD_CLUSTER_LIMIT);
    }
}

fn migrate_route(route: &mut RouteSpec, edition: Edition) {
    if route.to.is_some() {
        route.upgrades.get_or_insert_default();
    }
    if let Some(types) = charset_types(route, edition) {
        for (extension, content_type) in TEXT_TYPES {
            if !types.keys().any(|key| key.eq_ignore_ascii_case(extension)) {
                let content_type = content_type.parse().expect("the type is a valid header");
                types.insert(extension.to_owned(), content_type);
            }
        }
    }
}

/// The `content_types` of a route whose built-in text types had a charset.
fn charset_types(
    route: &mut RouteSpec,
    edition: Edition,
) -> Option<&mut BTreeMap<String, HeaderText>> {
    let files = route.files.as_mut()?;
    (edition < Edition::V0_4 && files.builtin_types != Some(false))
        .then_some(&mut files.content_types)
}

/// The namespaces that route to each Service, and would now need its consent.
fn foreign_users(config: &ConfigSet) -> BTreeMap<ResourceId, BTreeSet<Name>> {
    let mut users = BTreeMap::<_, BTreeSet<_>>::new();
    for resource in config.resources() {
        let namespace = resource.namespace();
        for reference in resource.spec.references(namespace) {
            let target = reference.target;
            if target.kind == Kind::Service
                && ![DEFAULT_NAMESPACE, &target.name.namespace].contains(&&**namespace)
            {
                let user = resource.metadata.namespace.clone();
                users.entry(target).or_default().insert(user);
            }
        }
    }
    users.retain(|service, _| config.is_covered(service));
    users
}
