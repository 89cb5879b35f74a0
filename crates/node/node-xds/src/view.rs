//! The resources that one class of clients gets, updated in proportion to each change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_report::view::XdsUnsupported;
use proxy_config::compiled::{Cluster, CompiledConfig};
use proxy_config::{Compiled, compile};
use xds_resources::{Credentials, Flavor, ResourceType, Resources, Translator, Unsupported};
use xds_server::Snapshot;

use crate::credentials::NodeCredentials;
use crate::endpoints::{Changes, Endpoints, is_foreign};
use crate::profile::{Profile, ViewKey};

/// The config of the clients that share a [`ViewKey`].
pub(crate) struct View {
    /// The client that the config is compiled for. It stands for the whole class.
    pub(crate) profile: Profile,
    compiled: Option<Compiled>,
    /// The clusters of `compiled`, by key.
    clusters: BTreeMap<Arc<str>, Arc<Cluster>>,
    /// Those of them that this node's own config lacks.
    foreign: BTreeMap<Arc<str>, Arc<Cluster>>,
    /// The clusters whose endpoints have yet to be built again.
    stale: BTreeSet<Arc<str>>,
    needs_translation: bool,
    translator: Translator,
    /// The translator's last result, without the endpoints of the config's clusters.
    translated: Resources,
    unsupported: Vec<Unsupported>,
    resources: Resources,
    snapshot: Option<Arc<Snapshot>>,
}

/// What every view is updated from.
pub(crate) struct Inputs<'a> {
    /// This node's own config.
    pub(crate) own: &'a CompiledConfig,
    pub(crate) credentials: &'a NodeCredentials,
    pub(crate) have_credentials_changed: bool,
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) changes: &'a Changes,
}

impl View {
    pub(crate) fn new(profile: Profile) -> Self {
        Self {
            translator: Translator::new(profile.flavor()),
            profile,
            compiled: None,
            clusters: BTreeMap::new(),
            foreign: BTreeMap::new(),
            stale: BTreeSet::new(),
            needs_translation: false,
            translated: Resources::default(),
            unsupported: Vec::new(),
            resources: Resources::default(),
            snapshot: None,
        }
    }

    /// Selects the clients' part of the resources that the node has applied. `before` is the node's
    /// config at the previous call.
    pub(crate) fn compile(&mut self, own: &Compiled, before: &CompiledConfig) {
        let (target, previous) = (self.profile.target(), self.compiled.take());
        let revision = own.config.config_revision;
        let compiled = match own.checked() {
            Some(checked) => checked.compile(&target, previous.as_ref(), revision),
            None => compile(own.applied(), &target, previous.as_ref(), revision),
        };
        let previous = previous.map(|it| it.config).unwrap_or_default();
        let clusters = &compiled.config.clusters;
        let changes = clusters.changed_since(&previous.clusters);
        let changes = changes.chain(own.config.clusters.changed_since(&before.clusters));
        for changed in changes.filter_map(|change| change.after.or(change.before)) {
            let key = &changed.key;
            self.clusters.remove(key);
            self.foreign.remove(key);
            self.stale.insert(key.clone());
            if let Some(cluster) = clusters.get(&changed.name) {
                self.clusters.insert(key.clone(), cluster.clone());
                if is_foreign(cluster, &own.config) {
                    self.foreign.insert(key.clone(), cluster.clone());
                }
            }
        }
        (self.compiled, self.needs_translation) = (Some(compiled), true);
    }

    pub(crate) fn foreign_clusters(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.foreign.values()
    }

    /// `None` before the first [`Self::update`].
    pub(crate) fn snapshot(&self) -> Option<&Arc<Snapshot>> {
        self.snapshot.as_ref()
    }

    /// Makes a new snapshot if anything has changed. The first takes the history of `similar`.
    pub(crate) fn update(
        &mut self,
        key: &ViewKey,
        inputs: &Inputs<'_>,
        similar: Option<&Snapshot>,
    ) {
        let Some(config) = self.compiled.as_ref().map(|it| Arc::clone(&it.config)) else {
            return;
        };
        let translates = std::mem::take(&mut self.needs_translation)
            || (key.is_authenticated && inputs.have_credentials_changed);
        if translates && let Some(compiled) = self.compiled.clone() {
            let credentials: &dyn Credentials = &inputs.credentials.for_client(&compiled);
            self.translate(&config, key.is_authenticated.then_some(credentials));
        }
        if !self.update_endpoints(key, inputs) && !translates {
            return;
        }
        let revision = config.config_revision.0.cast_signed();
        let mut snapshot = Snapshot::new(self.resources.clone(), revision);
        if key.flavor == Flavor::Grpc {
            let fallback = move |name: &str| xds_resources::grpc_listener(&config, name);
            snapshot = snapshot.with_listener_fallback(Arc::new(fallback));
        }
        self.snapshot = Some(Arc::new(match (&self.snapshot, similar) {
            (Some(previous), _) => snapshot.after(previous),
            (None, Some(similar)) => snapshot.with_history_of(similar),
            (None, None) => snapshot,
        }));
    }

    fn translate(&mut self, config: &CompiledConfig, credentials: Option<&dyn Credentials>) {
        let translation = self.translator.translate(config, credentials);
        let before = std::mem::replace(&mut self.translated, translation.resources);
        for kind in ResourceType::ALL {
            for name in self.translated.changed_since(&before, kind) {
                match self.translated.get(kind, name) {
                    Some(resource) => self.resources.insert(Arc::clone(resource)),
                    None => self.resources.remove(kind, name),
                };
                let has_endpoints = self.translated.get(ResourceType::Endpoints, name).is_some();
                if kind == ResourceType::Cluster && !has_endpoints {
                    self.stale.insert(name.clone());
                }
            }
        }
        self.unsupported = translation.unsupported;
    }

    /// Returns whether any endpoints changed.
    fn update_endpoints(&mut self, key: &ViewKey, inputs: &Inputs<'_>) -> bool {
        let mut stale = std::mem::take(&mut self.stale);
        stale.extend(inputs.changes.keys.iter().cloned());
        if inputs.changes.all {
            stale.extend(self.clusters.keys().cloned());
        } else if inputs.changes.foreign {
            stale.extend(self.foreign.keys().cloned());
        }
        let mut has_changed = false;
        for name in stale {
            let Some(cluster) = self.clusters.get(&name).filter(|_| self.uses_eds(&name)) else {
                has_changed |= self.resources.remove(ResourceType::Endpoints, &name);
                continue;
            };
            let discovered = inputs.endpoints.discovered(cluster, inputs.own);
            let is_served = self.resources.get(ResourceType::Endpoints, &name).is_some();
            if discovered.is_none() && is_served {
                // Routes use the cluster until the newer config arrives here.
                continue;
            }
            let members = discovered.as_ref().unwrap_or(cluster).endpoints.iter();
            let members = members.map(|it| (it, inputs.endpoints.health(cluster, it)));
            let zone = key.zone.as_deref();
            let resource = xds_resources::endpoints(key.flavor, cluster, zone, members);
            has_changed |= self.resources.insert(resource);
        }
        has_changed
    }

    fn uses_eds(&self, cluster: &str) -> bool {
        let resource = self.translated.get(ResourceType::Cluster, cluster);
        let mut references = resource.into_iter().flat_map(|it| it.references.iter());
        references.any(|reference| reference.kind == ResourceType::Endpoints)
    }

    /// The clusters that these route configurations forward to.
    fn clusters_of(&self, routes: &BTreeSet<Arc<str>>) -> BTreeSet<&Arc<str>> {
        (routes.iter())
            .filter_map(|name| self.translated.get(ResourceType::Route, name))
            .flat_map(|route| route.references.iter())
            .filter(|reference| reference.kind == ResourceType::Cluster)
            .map(|reference| &reference.name)
            .collect()
    }

    /// What its clients do not get. An Envoy serves the whole view, but gRPC clients use only
    /// `grpc_routes`, the route configurations of the hosts that they dial.
    pub(crate) fn unsupported(&self, grpc_routes: &BTreeSet<Arc<str>>) -> Vec<XdsUnsupported> {
        let mut unprobed = Vec::from_iter(self.foreign.values().filter(|it| it.probe.is_some()));
        let (kind, untranslated) = match self.profile.flavor() {
            Flavor::Envoy => ("envoy", self.unsupported.clone()),
            Flavor::Grpc => {
                let used = self.clusters_of(grpc_routes);
                unprobed.retain(|cluster| used.contains(&cluster.key));
                let in_routes = self.translator.unsupported_in_grpc_routes(grpc_routes);
                ("grpc", in_routes.cloned().collect())
            }
        };
        let unprobed = unprobed.into_iter().map(|cluster| Unsupported {
            resource: format!("Cluster/{}", cluster.name),
            path: "probe".to_owned(),
            consequence: format!(
                "{} endpoint counts as healthy, because the cluster's `nodes` excludes the server",
                if cluster.fails_closed() {
                    "no"
                } else {
                    "every"
                }
            ),
            refuses: cluster.fails_closed(),
        });
        let all = untranslated.into_iter().chain(unprobed);
        all.map(|it| XdsUnsupported {
            kind: kind.to_owned(),
            resource: it.resource,
            path: it.path,
            consequence: it.consequence,
            refuses: it.refuses,
        })
        .collect()
    }
}
