//! Turns linked resources into the config that one node runs.
//!
//! Applies the `nodes` selectors and compiles listeners for the node's address. It is incremental:
//! whatever did not change keeps its `Arc`. Nothing is rejected here; that happens in `link`.

pub(crate) mod authorization;
pub(crate) mod boundary;
mod exposures;
pub(crate) mod managed;
mod plain_text;
mod routers;
mod secret_headers;
mod services;
pub(crate) mod warnings;
mod withdrawal;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use model::ConfigRevision;
use proxy_syntax::Diagnostic;

use crate::kind::authorization::decision::Policy;
use crate::kind::cluster::ClusterSpec;
use crate::kind::defaults::Defaults;
use crate::kind::filter::{FilterConfig, FilterKind};
use crate::kind::key_policy;
use crate::kind::listener::{Listener, ListenerSpec};
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::settings::SettingsSpec;
use crate::kind::settings::compiled::Settings;
use crate::kind::virtual_host::VirtualHostSpec;
use crate::kind::virtual_host::router::VirtualHost;
use crate::kind::{Kind, ResourceKind};
use crate::pipeline::clusters::Clusters;
use crate::pipeline::filters::Filters;
use crate::pipeline::indexed::IndexedSet;
use crate::pipeline::link::Linked;
use crate::pipeline::services::Services;
use crate::pipeline::set::ConfigSet;
use crate::pipeline::upstreams::{Upstream, upstreams};
use crate::policy::headers::secret::SecretHeader;
use crate::value::address::Address;
use crate::value::host::normalize_host;
use crate::value::name::{DEFAULT_NAMESPACE, ResourceName};
use crate::value::selector::TargetNode;
use crate::value::service_host::is_service_domain;

/// The maximum number of resources in a mesh, including implicit clusters. A change that would
/// exceed it is rejected.
pub const RESOURCES_MAX: usize = 100_000;

/// Everything one node's proxy needs, compiled for that node.
#[derive(Debug, Clone, Default)]
pub struct CompiledConfig {
    /// The config revision that this was compiled from.
    pub config_revision: ConfigRevision,
    /// The listeners of this node.
    pub listeners: BTreeMap<ResourceName, Arc<Listener>>,
    /// The virtual hosts of this node, including the default ones of Services.
    pub virtual_hosts: OrdMap<ResourceName, Arc<VirtualHost>>,
    /// The virtual hosts that have a route with `files`.
    pub file_hosts: OrdSet<ResourceName>,
    /// The clusters of this node, including the two of each Service.
    pub clusters: Clusters,
    /// The Services of the mesh.
    pub services: Services,
    /// The Settings by the name of their Service, with this node's overrides applied.
    pub settings: OrdMap<ResourceName, Arc<Settings>>,
    /// Which calls between services are allowed. Keeps its `Arc` while its inputs are unchanged.
    pub policy: Arc<Policy>,
    /// The filters of this node's listeners, virtual hosts and routes.
    pub filters: Filters,
    /// The header values that come from Secrets, by the resource that sets them.
    pub secret_headers: OrdMap<ResourceId, Vec<Arc<SecretHeader>>>,
    /// The loopback addresses and sockets that each resource outside `default` names.
    pub node_upstreams: OrdMap<ResourceId, Vec<Address>>,
    /// Mesh-wide settings.
    pub defaults: Arc<Defaults>,
    /// The node's zone.
    pub zone: Option<Arc<str>>,
}

impl CompiledConfig {
    /// Whether listeners refuse requests with this host. A service that passed one on through the
    /// proxy port would call the Service that the client chose, with its own identity.
    pub fn refuses_at_edge(&self, host: &str) -> bool {
        !self.services.is_empty() && normalize_host(host).is_ok_and(|host| is_service_domain(&host))
    }

    /// Whether a listener of this node serves the managed certificate of this issuer for `host`.
    pub fn needs_certificate(&self, issuer: &str, host: &str) -> bool {
        let mut listeners = self.listeners.values();
        listeners.any(|listener| listener.needs_certificate(issuer, host))
    }
}

/// A consistent set of resources, as admission accepts it. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Validated {
    linked: Linked,
}

impl Validated {
    /// Like [`validate_config`], but revalidates only what differs from this set.
    ///
    /// # Errors
    /// All diagnostics.
    pub fn next(&self, set: &ConfigSet) -> Result<Self, Vec<Diagnostic>> {
        let linked = self.linked.advance(set);
        let mut errors = linked.errors();
        errors.extend(key_policy::count_error(
            set.of_kind(Kind::KeyPolicy).count(),
        ));
        let count = set.len() + linked.implicit_clusters.len();
        if count > RESOURCES_MAX {
            let text = format!(
                "the config would have {count} resources, more than the limit of {RESOURCES_MAX}; \
                 remove some"
            );
            errors.push(Diagnostic::new("config", "", &text));
        }
        if errors.is_empty() {
            Ok(Self { linked })
        } else {
            Err(errors)
        }
    }

    /// Whether this holds exactly the resources of `set`.
    pub fn is_same_as(&self, set: &ConfigSet) -> bool {
        self.linked.is(set)
    }

    /// Like [`compile`], but shares the node-independent parts with this set.
    pub fn compile(
        &self,
        target: &TargetNode,
        previous: Option<&Compiled>,
        config_revision: ConfigRevision,
    ) -> Compiled {
        let previous = previous.filter(|previous| previous.target == *target);
        project(self.linked.clone(), target, previous, config_revision)
    }

    /// An error for each host under `.skein` that would move to the edge listeners, because the
    /// last Service of `older` is gone. Only admission checks this: a node may skip versions, and
    /// must accept any config that is valid by itself.
    pub fn hosts_exposed_since(&self, older: &Self) -> Vec<Diagnostic> {
        if self.resources().has_services() || !older.resources().has_services() {
            return Vec::new();
        }
        let text = "without any Service, the edge listeners would serve this host; delete it before \
                    the last Service";
        let hosts = self.linked.service_hosts();
        let hosts = hosts.filter_map(|id| self.resources().resource(id));
        hosts.map(|host| host.diagnostic("domains", text)).collect()
    }

    /// An error for each edge route that a Service does not permit, among those that the change from
    /// `older` affects. Only admission checks this, so that a node keeps serving an earlier route.
    pub fn foreign_edge_routes_since(&self, older: &Self) -> Vec<Diagnostic> {
        if !self.resources().has_services() {
            return Vec::new();
        }
        let services = self.linked.rerouted_services(&older.linked);
        services
            .iter()
            .flat_map(|id| self.linked.foreign_edge_routes(id))
            .collect()
    }

    /// The resources.
    pub fn resources(&self) -> &ConfigSet {
        &self.linked.applied
    }

    /// The compiled form of a VirtualHost.
    pub fn virtual_host(&self, name: &ResourceName) -> Option<Arc<VirtualHost>> {
        self.linked.outputs.get::<VirtualHostSpec>(name)
    }

    /// The `wasm` filters, on any node, whose module or settings are new to their resource. If one
    /// set was derived from the other, the cost is proportional to the difference.
    pub fn wasm_filters_changed_since(&self, older: &Self) -> Vec<Arc<FilterConfig>> {
        let mut changed = Vec::new();
        for id in self.linked.changed_since(&older.linked) {
            let (before, after) = (older.wasm_filters(&id), self.wasm_filters(&id));
            let is_new = |new: &Arc<FilterConfig>| before.iter().all(|old| old.kind != new.kind);
            changed.extend(after.into_iter().filter(is_new));
        }
        changed
    }

    fn wasm_filters(&self, id: &ResourceId) -> Vec<Arc<FilterConfig>> {
        let outputs = &self.linked.outputs;
        let filters = match id.kind {
            Kind::Listener => {
                let listener = outputs.get::<ListenerSpec>(&id.name);
                listener.map(|listener| listener.filters().to_vec())
            }
            Kind::VirtualHost => {
                let host = outputs.get::<VirtualHostSpec>(&id.name);
                host.map(|host| host.filters().cloned().collect())
            }
            _ => None,
        };
        let mut filters = filters.unwrap_or_default();
        filters.retain(|filter| matches!(filter.kind, FilterKind::Wasm(_)));
        filters
    }
}

impl From<&Validated> for IndexedSet {
    fn from(config: &Validated) -> Self {
        Self::of_linked(&config.linked)
    }
}

/// Validates a whole config: every value parses, every reference resolves, no two resources
/// conflict on any node, and every `expect` passes.
///
/// # Errors
/// All diagnostics.
pub fn validate_config(set: &ConfigSet) -> Result<Validated, Vec<Diagnostic>> {
    Validated::default().next(set)
}

/// The config that one node runs, and the resources that it could not apply. Cloning copies only
/// the diagnostics.
#[derive(Debug, Clone)]
pub struct Compiled {
    /// What the proxy runs.
    pub config: Arc<CompiledConfig>,
    /// The diagnostics of rejected resources. Each such resource keeps its previous version, or is
    /// absent if it had none.
    pub rejected: Vec<Diagnostic>,
    linked: Linked,
    target: TargetNode,
}

impl Compiled {
    /// The node-independent part, if nothing was rejected.
    pub fn checked(&self) -> Option<Validated> {
        let linked = self.linked.clone();
        self.rejected.is_empty().then_some(Validated { linked })
    }

    /// The applied resources, with the previous version of any that was rejected. A node saves this
    /// as its last known good config.
    pub fn applied(&self) -> &ConfigSet {
        &self.linked.applied
    }
}

/// Compiles the consistent part of `set` for one node. With a `previous` result for the same node,
/// the cost is proportional to the change, and whatever did not change keeps its `Arc`.
pub fn compile(
    set: &ConfigSet,
    target: &TargetNode,
    previous: Option<&Compiled>,
    config_revision: ConfigRevision,
) -> Compiled {
    let previous = previous.filter(|previous| previous.target == *target);
    let linked = match previous {
        Some(previous) => previous.linked.advance(set),
        None => Linked::default().advance(set),
    };
    project(linked, target, previous, config_revision)
}

/// Selects the part of `linked` that one node runs. `previous` must be for the same node.
fn project(
    linked: Linked,
    target: &TargetNode,
    previous: Option<&Compiled>,
    config_revision: ConfigRevision,
) -> Compiled {
    let empty = Linked::default();
    let before = previous.map_or(&empty, |previous| &previous.linked);
    let mut config = match previous {
        Some(previous) => CompiledConfig::clone(&previous.config),
        None => CompiledConfig::default(),
    };
    config.config_revision = config_revision;
    config.defaults = linked.defaults.clone();
    config.zone = target.labels.get("zone").map(|zone| zone.as_str().into());
    let projection = Projection {
        linked: &linked,
        before,
        target,
        touched: &linked.changed_since(before),
    };
    projection.clusters(&mut config);
    projection.withdrawn_clusters(&mut config);
    projection.virtual_hosts(&mut config);
    projection.listeners(&mut config);
    projection.services(&mut config);
    projection.settings(&mut config);
    projection.policy(&mut config);
    projection.filters(&mut config);
    projection.secret_headers(&mut config);
    projection.node_upstreams(&mut config);
    Compiled {
        config: Arc::new(config),
        rejected: linked.errors(),
        linked,
        target: target.clone(),
    }
}

/// Updates one node's config from one linked state to the next.
struct Projection<'a> {
    linked: &'a Linked,
    before: &'a Linked,
    target: &'a TargetNode,
    touched: &'a BTreeSet<ResourceId>,
}

impl<'a> Projection<'a> {
    /// The resource, if it is applied and selects this node.
    fn selected(&self, state: &'a Linked, id: &ResourceId) -> Option<&'a Arc<Resource>> {
        let resource = state.applied.resource(id)?;
        let nodes = resource.nodes();
        nodes
            .is_none_or(|nodes| nodes.selects(self.target))
            .then_some(resource)
    }

    /// The compiled resource, if it is applied and selects this node.
    fn output<K: ResourceKind>(&self, name: &ResourceName) -> Option<Arc<K::Compiled>> {
        let id = ResourceId {
            kind: K::KIND,
            name: name.clone(),
        };
        // An implicit cluster has no selector.
        if !self.linked.implicit_clusters.contains(&id) {
            self.selected(self.linked, &id)?;
        }
        self.linked.outputs.get::<K>(name)
    }

    fn touched(&self, kind: Kind) -> impl Iterator<Item = &'a ResourceId> {
        self.touched.iter().filter(move |id| id.kind == kind)
    }

    fn clusters(&self, config: &mut CompiledConfig) {
        for id in self.touched(Kind::Cluster) {
            match self.output::<ClusterSpec>(&id.name) {
                Some(cluster) => config.clusters.insert(id.name.clone(), cluster),
                None => config.clusters.remove(&id.name),
            }
        }
    }

    fn virtual_hosts(&self, config: &mut CompiledConfig) {
        for id in self.touched(Kind::VirtualHost) {
            let host = self.output::<VirtualHostSpec>(&id.name);
            let has_files = (host.iter().flat_map(|it| it.routes()))
                .any(|(_, route)| route.action.files().is_some() || route.maintenance.is_some());
            match has_files {
                true => config.file_hosts.insert(id.name.clone()),
                false => config.file_hosts.remove(&id.name),
            };
            match host {
                Some(host) => config.virtual_hosts.insert(id.name.clone(), host),
                None => config.virtual_hosts.remove(&id.name),
            };
        }
    }

    fn settings(&self, config: &mut CompiledConfig) {
        let previous = config.settings.clone();
        // Remove first, because a Service may pass from one Settings to another.
        let old = self
            .touched(Kind::Settings)
            .filter_map(|id| self.before.applied.resource(id));
        for service in old.filter_map(|it| it.settings_service()) {
            config.settings.remove(&service);
        }
        let new = self
            .touched(Kind::Settings)
            .filter_map(|id| self.output::<SettingsSpec>(&id.name));
        for settings in new.map(|it| Arc::new(it.for_node(self.target))) {
            let unchanged = previous
                .get(&settings.service)
                .filter(|it| **it == settings);
            let settings = unchanged.cloned().unwrap_or(settings);
            config.settings.insert(settings.service.clone(), settings);
        }
    }

    /// Runs after [`Self::listeners`].
    fn filters(&self, config: &mut CompiledConfig) {
        for id in self.touched(Kind::Listener) {
            let listener = config.listeners.get(&id.name);
            let filters = listener.map(|listener| listener.filters().clone());
            config.filters.set(id, filters.unwrap_or_default());
        }
        for id in self.touched(Kind::VirtualHost) {
            let host = self.output::<VirtualHostSpec>(&id.name);
            let filters = host.map(|host| host.filters().cloned().collect());
            config.filters.set(id, filters.unwrap_or_default());
        }
    }

    fn node_upstreams(&self, config: &mut CompiledConfig) {
        for id in self.touched {
            if &*id.name.namespace == DEFAULT_NAMESPACE {
                continue;
            }
            let all = self.selected(self.linked, id).map(|it| upstreams(it));
            let local = all.iter().flatten().filter_map(Upstream::local_address);
            match Vec::from_iter(local.cloned()) {
                local if local.is_empty() => config.node_upstreams.remove(id),
                local => config.node_upstreams.insert(id.clone(), local),
            };
        }
    }
}
