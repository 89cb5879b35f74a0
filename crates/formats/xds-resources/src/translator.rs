//! Translates a whole config to dynamic resources, and reuses those that did not change.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use proxy_config::compiled::{
    Cluster, Clusters, CompiledConfig, HttpListener, Listener, Protocol, ResourceName,
};
use proxy_config::{Domain, Kind, VirtualHost};
use serde_json::{Value, json};

use crate::context::{Collected, Context, Credentials, Flavor, Place, Refusal, Unsupported};
use crate::json::{ads, fingerprint, merged};
use crate::resource::{Resource, ResourceType, Resources};
use crate::route_config::{Ports, RouteConfig};
use crate::wire::{self, EncodeError, Encoded};
use crate::{cluster, grpc, listener, tls};

/// A config as one kind of client gets it.
#[derive(Debug, Clone, Default)]
pub struct Translation {
    /// Everything but the endpoints of the config's clusters.
    pub resources: Resources,
    /// What the client cannot express, in order.
    pub unsupported: Vec<Unsupported>,
}

/// Translates successive versions of a config. Only changed clusters and virtual hosts are
/// translated again.
pub struct Translator {
    flavor: Flavor,
    has_credentials: bool,
    resources: Resources,
    clusters: Clusters,
    /// By key. A client gets one with a certificate only if it uses it.
    translated_clusters: BTreeMap<Arc<str>, TranslatedCluster>,
    routes: BTreeMap<ResourceName, Routes>,
    /// The resources of the last translation.
    served: BTreeSet<(ResourceType, Arc<str>)>,
}

struct TranslatedCluster {
    resource: Option<Arc<Resource>>,
    collected: Collected,
}

/// The translated routes of a listener.
struct Routes {
    listener: Arc<Listener>,
    /// See [`listener::guarantees`]. Null for gRPC.
    guarantees: Value,
    ports: Ports,
    hosts: BTreeMap<ResourceName, Host>,
    /// One route configuration for Envoy. For gRPC, one for each host.
    resources: Vec<Arc<Resource>>,
    collected: Collected,
}

struct Host {
    source: Arc<VirtualHost>,
    encoded: Encoded,
    /// For gRPC, `encoded` as a resource of its own.
    resource: Option<Arc<Resource>>,
    collected: Collected,
}

impl From<EncodeError> for Refusal {
    fn from(error: EncodeError) -> Self {
        Self::new("", error.to_string())
    }
}

impl Translator {
    /// Creates a translator for one kind of client.
    pub fn new(flavor: Flavor) -> Self {
        Self {
            flavor,
            has_credentials: false,
            resources: Resources::default(),
            clusters: Clusters::default(),
            translated_clusters: BTreeMap::new(),
            routes: BTreeMap::new(),
            served: BTreeSet::new(),
        }
    }

    /// Translates `config`. Without `credentials`, whatever needs any refuses its traffic.
    pub fn translate(
        &mut self,
        config: &CompiledConfig,
        credentials: Option<&dyn Credentials>,
    ) -> Translation {
        if self.has_credentials != credentials.is_some() {
            *self = Self::new(self.flavor);
            self.has_credentials = credentials.is_some();
        }
        self.update_clusters(&config.clusters, credentials);
        let mut collected = Collected::default();
        let mut served = Vec::new();
        let mut previous = mem::take(&mut self.routes);
        for (name, listener) in &config.listeners {
            let mut cx = Context::dynamic(credentials);
            match self.listener(config, listener, previous.remove(name), &mut cx) {
                Ok(resources) => {
                    served.extend(resources);
                    collected.extend(&cx.collected);
                }
                Err(refusal) => {
                    let unsupported = listener::refusal(listener, &refusal);
                    collected.unsupported.insert(unsupported);
                }
            }
        }
        if self.flavor == Flavor::Grpc {
            served.extend(grpc_listeners(config, &self.resources).chain(grpc::refusing_cluster()));
        }
        served.extend(self.served_clusters(&served, &mut collected));
        served.extend(dependencies(&mut collected, credentials));
        self.replace_served(served);
        Translation {
            resources: self.resources.clone(),
            unsupported: collected.unsupported.into_iter().collect(),
        }
    }

    /// What a gRPC client does not get in the route configurations with these names, as of the last
    /// translation. A route reports the clusters that it cannot use.
    pub fn unsupported_in_grpc_routes<'a>(
        &'a self,
        names: &'a BTreeSet<Arc<str>>,
    ) -> impl Iterator<Item = &'a Unsupported> {
        (self.routes.values())
            .flat_map(|routes| routes.resources.iter().zip(routes.hosts.values()))
            .filter(|(resource, _)| names.contains(&resource.name))
            .flat_map(|(_, host)| &host.collected.unsupported)
    }

    fn update_clusters(&mut self, clusters: &Clusters, credentials: Option<&dyn Credentials>) {
        let previous = mem::replace(&mut self.clusters, clusters.clone());
        for change in clusters.changed_since(&previous) {
            if let Some(old) = change.before {
                self.translated_clusters.remove(&old.key);
            }
            if let Some(cluster) = change.after.filter(|it| cluster::is_served(it)) {
                self.add_cluster(cluster, Context::dynamic(credentials));
            }
        }
    }

    fn add_cluster(&mut self, cluster: &Cluster, mut cx: Context<'_>) {
        let json = match self.flavor {
            Flavor::Envoy => Some(cluster::translate(
                cluster,
                cluster::eds(&cluster.key),
                &mut cx,
            )),
            Flavor::Grpc => grpc::cluster(cluster, &mut cx),
        };
        let encoded = json.map(|json| wire::encode(ResourceType::Cluster, &json));
        let resource = encoded.transpose().unwrap_or_else(|error| {
            let at = Place::new(Kind::Cluster, &cluster.name);
            cx.report(at.refusal(&error.into(), "clients do not get this cluster"));
            None
        });
        let translated = TranslatedCluster {
            resource: resource.map(Arc::new),
            collected: cx.collected,
        };
        self.translated_clusters
            .insert(cluster.key.clone(), translated);
    }

    /// The clusters that `users` refer to, and all others that have no certificate: a client that
    /// fails over from another node may still route to them.
    fn served_clusters(
        &self,
        users: &[Arc<Resource>],
        collected: &mut Collected,
    ) -> Vec<Arc<Resource>> {
        let references = users.iter().flat_map(|user| &user.references);
        let references = references.filter(|it| it.kind == ResourceType::Cluster);
        let keys: BTreeSet<_> = references.map(|it| &*it.name).collect();
        let mut resources = Vec::new();
        for (key, cluster) in &self.translated_clusters {
            if keys.contains(&**key) {
                collected.extend(&cluster.collected);
            } else if !cluster.collected.certificates.is_empty() {
                continue;
            }
            resources.extend(cluster.resource.clone());
        }
        resources
    }

    /// A listener and its routes.
    fn listener(
        &mut self,
        config: &CompiledConfig,
        listener: &Arc<Listener>,
        previous: Option<Routes>,
        cx: &mut Context<'_>,
    ) -> Result<Vec<Arc<Resource>>, Refusal> {
        let mut resources = Vec::new();
        if let Protocol::Http(http) = &listener.protocol {
            let guarantees = match self.flavor {
                Flavor::Envoy => listener::guarantees(listener, http, config),
                Flavor::Grpc => Value::Null,
            };
            let routes = match previous {
                Some(it) if Arc::ptr_eq(&it.listener, listener) && it.guarantees == guarantees => {
                    it
                }
                _ if self.flavor == Flavor::Grpc => Routes::for_grpc(listener, http, previous)?,
                _ => Routes::for_envoy(listener, http, guarantees, previous, cx.credentials)?,
            };
            resources.clone_from(&routes.resources);
            cx.collected.extend(&routes.collected);
            self.routes.insert(listener.name.clone(), routes);
        }
        if self.flavor == Flavor::Envoy {
            let name = resources.first().map(|routes| &*routes.name);
            let rds = json!({"rds": {"config_source": ads(), "route_config_name": name}});
            let json = listener::translate(listener, config, rds, cx)?;
            resources.push(wire::encode(ResourceType::Listener, &json)?.into());
        }
        Ok(resources)
    }

    fn replace_served(&mut self, resources: Vec<Arc<Resource>>) {
        let names = resources.iter().map(|it| (it.kind, it.name.clone()));
        let previous = mem::replace(&mut self.served, names.collect());
        for (kind, name) in previous.difference(&self.served) {
            self.resources.remove(*kind, name);
        }
        for resource in resources {
            self.resources.insert(resource);
        }
    }
}

impl Routes {
    fn new(listener: &Arc<Listener>, ports: Ports, collected: Collected) -> Self {
        Self {
            listener: listener.clone(),
            guarantees: Value::Null,
            ports,
            hosts: BTreeMap::new(),
            resources: Vec::new(),
            collected,
        }
    }

    fn for_envoy(
        listener: &Arc<Listener>,
        http: &HttpListener,
        guarantees: Value,
        previous: Option<Self>,
        credentials: Option<&dyn Credentials>,
    ) -> Result<Self, Refusal> {
        let mut cx = Context::dynamic(credentials);
        let config = RouteConfig::new(listener, http, &mut cx)?;
        let mut routes = Self::new(listener, config.ports.clone(), cx.collected);
        routes.add_hosts(
            http,
            previous,
            credentials,
            |host, cx| json!({"virtual_hosts": [config.host(host, cx)]}),
        )?;
        // A draining listener keeps its subscription. Under one name, it would get routes that rely
        // on filters or checks which it does not have, and serve them unprotected.
        let slots: Value = routes.collected.http_filters.keys().cloned().collect();
        let suffix = fingerprint(&json!([slots, guarantees]));
        let name = format!("{}/{suffix}", listener::key(&listener.name));
        routes.guarantees = guarantees;
        let fields = merged(json!({"name": name}), config.fields);
        let mut encoded = Encoded::new(ResourceType::Route, &fields)?;
        for host in routes.hosts.values() {
            encoded.append(&host.encoded);
        }
        routes.resources = vec![encoded.into_resource(ResourceType::Route, &name).into()];
        Ok(routes)
    }

    fn for_grpc(
        listener: &Arc<Listener>,
        http: &HttpListener,
        previous: Option<Self>,
    ) -> Result<Self, Refusal> {
        let mut routes = Self::new(listener, Ports::default(), Collected::default());
        routes.add_hosts(http, previous, None, |host, cx| {
            grpc::route_config(listener, host, cx)
        })?;
        for host in routes.hosts.values_mut() {
            let resource = host.resource.get_or_insert_with(|| {
                let name = grpc::route_name(listener, &host.source);
                let encoded = mem::take(&mut host.encoded);
                encoded.into_resource(ResourceType::Route, &name).into()
            });
            routes.resources.push(Arc::clone(resource));
        }
        Ok(routes)
    }

    fn add_hosts(
        &mut self,
        http: &HttpListener,
        previous: Option<Self>,
        credentials: Option<&dyn Credentials>,
        translate: impl Fn(&VirtualHost, &mut Context<'_>) -> Value,
    ) -> Result<(), EncodeError> {
        // A listener keeps its list of filters while only its virtual hosts change.
        let is_reusable = |it: &Self| {
            it.ports == self.ports && Arc::ptr_eq(it.listener.filters(), self.listener.filters())
        };
        let previous = previous.filter(is_reusable);
        let mut previous = previous.map(|routes| routes.hosts).unwrap_or_default();
        for source in http.router.virtual_hosts() {
            let host = match previous.remove(source.name()) {
                Some(host) if Arc::ptr_eq(&host.source, source) => host,
                _ => {
                    let mut cx = Context::dynamic(credentials);
                    Host {
                        source: source.clone(),
                        encoded: Encoded::new(ResourceType::Route, &translate(source, &mut cx))?,
                        resource: None,
                        collected: cx.collected,
                    }
                }
            };
            self.collected.extend(&host.collected);
            self.hosts.insert(source.name().clone(), host);
        }
        Ok(())
    }
}

/// A listener for each exact domain. One of `previous` is reused if it names the same routes, because
/// nothing else in it varies.
fn grpc_listeners(
    config: &CompiledConfig,
    previous: &Resources,
) -> impl Iterator<Item = Arc<Resource>> {
    let domains = config
        .virtual_hosts
        .values()
        .flat_map(|host| host.domains());
    let exact = domains.filter(|it| matches!(it.domain, Domain::Exact(_)));
    exact.filter_map(|domain| {
        let name = domain.to_string();
        let routes = grpc::routes_for(config, &name)?;
        match previous.get(ResourceType::Listener, &name) {
            Some(it) if matches!(&*it.references, [only] if *only.name == *routes) => {
                Some(Arc::clone(it))
            }
            _ => grpc::listener_with_routes(&name, &routes).map(Arc::new),
        }
    })
}

/// The secrets, and the clusters for URLs.
fn dependencies(
    collected: &mut Collected,
    credentials: Option<&dyn Credentials>,
) -> Vec<Arc<Resource>> {
    let clusters = collected.clusters.values();
    let mut encoded: Vec<_> = clusters
        .map(|json| wire::encode(ResourceType::Cluster, json))
        .collect();
    for (name, certificate) in &collected.certificates {
        match tls::secret(name, certificate, credentials) {
            Ok(json) => encoded.push(wire::encode(ResourceType::Secret, &json)),
            Err(unsupported) => {
                collected.unsupported.insert(unsupported);
            }
        }
    }
    let expect = |it: Result<_, _>| it.expect("these have the same fields for every config");
    encoded.into_iter().map(expect).map(Arc::new).collect()
}
