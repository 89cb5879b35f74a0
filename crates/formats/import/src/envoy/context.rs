//! What the parts of the conversion share: the resources by name, and the output.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::DEFAULT_NAMESPACE;
use serde_json::Value;

use super::input::Input;
use super::read::Read;
use crate::field::Field;
use crate::finding::Impact;
use crate::options::Options;
use crate::output::Output;

/// Resources of one type by name, with a record of which ones were asked for.
pub(super) struct Index<'a> {
    /// In input order.
    entries: Vec<(&'a str, Field<'a>)>,
    positions: BTreeMap<&'a str, usize>,
    used: BTreeSet<&'a str>,
}

impl<'a> Index<'a> {
    fn new(resources: &[Field<'a>], key: &str) -> Self {
        let (mut entries, mut positions) = (Vec::new(), BTreeMap::new());
        for &resource in resources {
            let name = resource.text_of(key).unwrap_or_default();
            if positions.contains_key(name) {
                let consequence = format!(
                    "{name:?} is defined twice, and only the first is converted; rename one, or \
                     import the files separately"
                );
                resource.dropped(Impact::Routing, &consequence);
                continue;
            }
            positions.insert(name, entries.len());
            entries.push((name, resource));
        }
        Self {
            entries,
            positions,
            used: BTreeSet::new(),
        }
    }

    pub(super) fn peek(&self, name: &str) -> Option<Field<'a>> {
        self.positions.get(name).map(|at| self.entries[*at].1)
    }

    /// Finds a resource and records that it is used.
    pub(super) fn get(&mut self, name: &str) -> Option<Field<'a>> {
        let (name, resource) = self.entries[*self.positions.get(name)?];
        self.used.insert(name);
        Some(resource)
    }

    pub(super) fn is_used(&self, name: &str) -> bool {
        self.used.contains(name)
    }

    pub(super) fn all(&self) -> Vec<(&'a str, Field<'a>)> {
        self.entries.clone()
    }

    pub(super) fn unused(&self) -> Vec<(&'a str, Field<'a>)> {
        let mut entries = self.all();
        entries.retain(|(name, _)| !self.is_used(name));
        entries
    }
}

/// Access logs and tracing, which Skein sets for the whole mesh.
#[derive(Default)]
pub(super) struct Telemetry<'a> {
    /// The first field that needs a `Defaults`.
    pub(super) origin: Option<Field<'a>>,
    pub(super) logs: Vec<Value>,
    pub(super) tracing: Option<Value>,
}

/// The state of one conversion.
pub(super) struct Context<'a, 'o> {
    pub(super) output: &'o mut Output,
    pub(super) options: &'o Options,
    pub(super) clusters: Index<'a>,
    pub(super) route_configs: Index<'a>,
    pub(super) assignments: Index<'a>,
    pub(super) secrets: Index<'a>,
    /// The clusters that are referred to but not defined, each with its first reference.
    pub(super) undefined_clusters: Vec<(&'a str, Field<'a>)>,
    /// The clusters of trace collectors and xDS servers.
    pub(super) infrastructure: BTreeSet<&'a str>,
    pub(super) telemetry: Telemetry<'a>,
    /// The bootstrap's `node.cluster`, which names the service in traces.
    pub(super) service_name: Option<&'a str>,
    /// The tracer in the bootstrap, where v2 had it.
    pub(super) tracer: Option<Field<'a>>,
    /// The Secrets that were written, by content, so that none is written twice.
    pub(super) written_secrets: BTreeMap<String, String>,
    /// Skein's name for each cluster.
    names: BTreeMap<&'a str, String>,
}

impl<'a, 'o> Context<'a, 'o> {
    pub(super) fn new(input: &Input<'a>, options: &'o Options, output: &'o mut Output) -> Self {
        let mut context = Self {
            output,
            options,
            clusters: Index::new(&input.clusters, "name"),
            route_configs: Index::new(&input.route_configs, "name"),
            assignments: Index::new(&input.assignments, "cluster_name"),
            secrets: Index::new(&input.secrets, "name"),
            undefined_clusters: Vec::new(),
            infrastructure: BTreeSet::new(),
            telemetry: Telemetry::default(),
            service_name: None,
            tracer: None,
            written_secrets: BTreeMap::new(),
            names: BTreeMap::new(),
        };
        for (name, _) in context.clusters.all() {
            context.skein_name(name);
        }
        context
    }

    /// Skein's name for the cluster that the field `name` refers to.
    pub(super) fn cluster(&mut self, name: Field<'a>) -> Option<String> {
        Some(self.cluster_named(name.text()?, name))
    }

    /// Skein's name for the cluster `name`, which `reference` sends traffic to.
    pub(super) fn cluster_named(&mut self, name: &'a str, reference: Field<'a>) -> String {
        if self.clusters.get(name).is_none() && !self.names.contains_key(name) {
            self.undefined_clusters.push((name, reference));
        }
        self.skein_name(name)
    }

    pub(super) fn skein_name(&mut self, cluster: &'a str) -> String {
        let output = &mut *self.output;
        let name = self.names.entry(cluster);
        name.or_insert_with(|| output.name("Cluster", DEFAULT_NAMESPACE, cluster))
            .clone()
    }

    /// Envoy's and Skein's name of every cluster, for a route that may lead to any of them.
    pub(super) fn cluster_names(&mut self) -> Vec<(String, String)> {
        let clusters = self.clusters.all().into_iter();
        let names =
            clusters.map(|(name, field)| (name.to_owned(), self.cluster_named(name, field)));
        names.collect()
    }

    /// Whether the input defines the cluster or refers to it.
    pub(super) fn has_cluster(&self, name: &str) -> bool {
        self.names.contains_key(name)
    }

    pub(super) fn cluster_field(&self, name: &str) -> Option<Field<'a>> {
        self.clusters.peek(name)
    }

    pub(super) fn secret(&mut self, name: &str) -> Option<Field<'a>> {
        self.secrets.get(name)
    }
}
