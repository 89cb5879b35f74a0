//! Finds the resources in the input: bootstraps, xDS resource lists and config dumps.

use super::extension::Extension;
use super::read::Read;
use crate::field::Field;
use crate::finding::Impact;

/// The resources of all input files.
#[derive(Default)]
pub(super) struct Input<'a> {
    pub(super) bootstraps: Vec<Field<'a>>,
    pub(super) listeners: Vec<Field<'a>>,
    pub(super) clusters: Vec<Field<'a>>,
    pub(super) route_configs: Vec<Field<'a>>,
    pub(super) assignments: Vec<Field<'a>>,
    pub(super) secrets: Vec<Field<'a>>,
    /// Whether the input has what LDS delivers, even if that is an empty list.
    pub(super) has_lds: bool,
    /// The same for CDS.
    pub(super) has_cds: bool,
}

/// The lists of a config dump: the list's name, the path to the resource in each entry, and the
/// resource's type.
const DUMPED: &[(&str, &str, &str)] = &[
    ("static_listeners", "listener", "Listener"),
    ("dynamic_listeners", "listener", "Listener"),
    ("static_clusters", "cluster", "Cluster"),
    ("dynamic_active_clusters", "cluster", "Cluster"),
    (
        "dynamic_route_configs",
        "route_config",
        "RouteConfiguration",
    ),
    (
        "dynamic_endpoint_configs",
        "endpoint_config",
        "ClusterLoadAssignment",
    ),
    ("static_secrets", "secret", "Secret"),
    ("dynamic_active_secrets", "secret", "Secret"),
];

impl<'a> Input<'a> {
    pub(super) fn read(documents: &[Field<'a>]) -> Self {
        let mut input = Self::default();
        for &document in documents {
            if document.has("configs") {
                input.add_dump(document);
            } else if document.has("resources") {
                document.same_all(&[
                    "version_info",
                    "type_url",
                    "nonce",
                    "control_plane",
                    "canary",
                ]);
                for resource in document.list("resources") {
                    input.add_listed(resource);
                }
            } else if document.has("@type") || guess_type(document).is_some() {
                input.add_listed(document);
            } else {
                input.add_bootstrap(document);
            }
        }
        input
    }

    fn add_bootstrap(&mut self, bootstrap: Field<'a>) {
        self.bootstraps.push(bootstrap);
        if let Some(resources) = bootstrap.get("static_resources") {
            self.listeners.extend(resources.list("listeners"));
            self.clusters.extend(resources.list("clusters"));
            self.secrets.extend(resources.list("secrets"));
        }
    }

    fn add_listed(&mut self, mut entry: Field<'a>) {
        // Delta xDS wraps each resource.
        if let Some(inner) = entry.get("resource") {
            entry.same_all(&[
                "@type",
                "name",
                "version",
                "aliases",
                "ttl",
                "cache_control",
            ]);
            entry = inner;
        }
        let any = Extension::of_any(entry);
        let Some(resource) = any.config else { return };
        let kind = guess_type(resource).filter(|_| any.kind.is_empty());
        let kind = kind.unwrap_or(&any.kind);
        self.has_lds |= kind == "Listener";
        self.has_cds |= kind == "Cluster";
        self.add(kind, resource);
    }

    fn add(&mut self, kind: &str, resource: Field<'a>) {
        resource.same_all(&["@type"]);
        match kind {
            "Bootstrap" => self.add_bootstrap(resource),
            "Listener" => self.listeners.push(resource),
            "Cluster" => self.clusters.push(resource),
            "RouteConfiguration" => self.route_configs.push(resource),
            "ClusterLoadAssignment" => self.assignments.push(resource),
            "Secret" => self.secrets.push(resource),
            _ => resource.dropped(
                Impact::Routing,
                "this type of resource is not converted; only listeners, route configurations, \
                 clusters, endpoints and secrets are",
            ),
        }
    }

    /// Reads the output of the admin interface's `/config_dump`.
    fn add_dump(&mut self, dump: Field<'a>) {
        let sections = dump.list("configs");
        let has_bootstrap = sections.iter().any(|section| section.has("bootstrap"));
        for section in sections {
            let kind = Extension::of_any(section).kind;
            self.has_lds |= kind == "ListenersConfigDump";
            self.has_cds |= kind == "ClustersConfigDump";
            // These repeat what the listeners and clusters hold.
            section.same_all(&["static_route_configs", "static_endpoint_configs"]);
            section.same_all(&["version_info", "last_updated"]);
            section.drop_each(
                &["dynamic_warming_clusters", "dynamic_warming_secrets"],
                Impact::Behavior,
                "Envoy was not using these yet, so they are left out; dump the config again",
            );
            if let Some(bootstrap) = section.get("bootstrap") {
                self.add_bootstrap(bootstrap);
            }
            for &(list, inner, kind) in DUMPED {
                if has_bootstrap && list.starts_with("static_") {
                    section.same_all(&[list]);
                    continue;
                }
                for resource in section
                    .list(list)
                    .into_iter()
                    .filter_map(|it| dumped(it, inner))
                {
                    self.add(kind, resource);
                }
            }
        }
    }
}

/// The resource in an entry of a config dump.
fn dumped<'a>(entry: Field<'a>, inner: &str) -> Option<Field<'a>> {
    entry.same_all(&["name", "version_info", "last_updated", "client_status"]);
    entry.drop_each(
        &["warming_state", "draining_state", "error_state"],
        Impact::Behavior,
        "only the version that Envoy was serving is converted",
    );
    let state = entry.get("active_state").unwrap_or(entry);
    state.same_all(&["version_info", "last_updated"]);
    state.get(inner)
}

/// Recognizes a resource that has no `@type` by its fields.
fn guess_type(resource: Field<'_>) -> Option<&'static str> {
    const TYPICAL: &[(&str, &str)] = &[
        ("filter_chains", "Listener"),
        ("virtual_hosts", "RouteConfiguration"),
        ("load_assignment", "Cluster"),
        ("eds_cluster_config", "Cluster"),
        ("cluster_name", "ClusterLoadAssignment"),
    ];
    let found = TYPICAL.iter().find(|(field, _)| resource.has(field));
    found.map(|(_, kind)| *kind)
}
