//! A model of Envoy's xDS client: warming, draining, paused CDS, and partly applied responses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use xds_resources::ResourceType::{Cluster, Endpoints, Listener, Route, Secret};
use xds_resources::{Resource, ResourceType};

use super::config::is_invalid;
use crate::message::{Names, Protocol, Request, Response, Resume};

type Name = Arc<str>;

#[derive(Default)]
struct TypeState {
    active: BTreeMap<Name, Arc<Resource>>,
    warming: BTreeMap<Name, Arc<Resource>>,
    /// What the client reports when it reconnects.
    versions: BTreeMap<Name, u64>,
    has_version: bool,
    subscribed: BTreeSet<Name>,
    /// A rejection also ends the warming of a listener.
    rejected: BTreeSet<Name>,
    is_open: bool,
    replies: VecDeque<(u64, Option<String>)>,
}

pub(super) struct Envoy {
    protocol: Protocol,
    types: [TypeState; 5],
    /// The warming clusters that still need a response with their endpoints.
    needs_endpoints: BTreeSet<Name>,
    draining: Vec<Arc<Resource>>,
    is_initialized: bool,
    pub(super) requests: VecDeque<Request>,
}

impl Envoy {
    pub(super) fn new(protocol: Protocol) -> Self {
        let mut envoy = Self {
            protocol,
            types: Default::default(),
            needs_endpoints: BTreeSet::new(),
            draining: Vec::new(),
            is_initialized: false,
            requests: VecDeque::new(),
        };
        envoy.send_requests();
        envoy
    }

    pub(super) fn active(&self, kind: ResourceType) -> &BTreeMap<Name, Arc<Resource>> {
        &self.types[kind as usize].active
    }

    pub(super) fn receive(&mut self, response: &Response) {
        let kind = response.kind;
        let is_wildcard = matches!(kind, Cluster | Listener);
        let state = &self.types[kind as usize];
        let mut removed = response.removed.clone();
        if is_wildcard && self.protocol == Protocol::StateOfTheWorld {
            let known = state.active.keys().chain(state.warming.keys());
            let is_listed = |name: &Name| response.resources.iter().any(|it| it.name == *name);
            removed.extend(known.filter(|name| !is_listed(name)).cloned());
        }
        for name in removed {
            self.remove(kind, &name);
        }
        let mut error = None;
        for resource in &response.resources {
            if !is_wildcard && !self.needed(kind).contains(&resource.name) {
                continue;
            }
            if is_invalid(resource) {
                error = Some(format!("{} is invalid", resource.name));
                let state = &mut self.types[kind as usize];
                state.rejected.insert(resource.name.clone());
            } else {
                self.apply(resource);
            }
        }
        let state = &mut self.types[kind as usize];
        state.has_version |= error.is_none();
        state.replies.push_back((response.nonce, error));
        self.is_initialized |= kind == Cluster;
        self.finish_warming();
        self.send_requests();
    }

    fn remove(&mut self, kind: ResourceType, name: &Name) {
        let state = &mut self.types[kind as usize];
        state.versions.remove(name);
        if matches!(kind, Cluster | Endpoints) {
            self.needs_endpoints.remove(name);
        }
        // Envoy ignores the removal of the other types.
        if matches!(kind, Cluster | Listener) {
            state.warming.remove(name);
            let old = state.active.remove(name);
            self.draining.extend(old.filter(|_| kind == Listener));
        }
    }

    fn apply(&mut self, resource: &Arc<Resource>) {
        let (name, state) = (&resource.name, &mut self.types[resource.kind as usize]);
        state.versions.insert(name.clone(), resource.version);
        if resource.kind == Endpoints {
            self.needs_endpoints.remove(name);
        }
        let newest = state.warming.get(name).or_else(|| state.active.get(name));
        if !matches!(resource.kind, Cluster | Listener) {
            state.active.insert(name.clone(), resource.clone());
        } else if newest != Some(resource) {
            state.warming.insert(name.clone(), resource.clone());
            if resource.kind == Cluster {
                self.needs_endpoints.insert(name.clone());
            }
        }
    }

    fn finish_warming(&mut self) {
        for kind in [Cluster, Listener] {
            for (name, resource) in self.types[kind as usize].warming.clone() {
                let is_warm = resource.references.iter().all(|it| match it.kind {
                    Endpoints => !self.needs_endpoints.contains(&name),
                    Secret | Route => {
                        let state = &self.types[it.kind as usize];
                        state.active.contains_key(&it.name) || state.rejected.contains(&it.name)
                    }
                    Cluster | Listener => true,
                });
                if is_warm {
                    let state = &mut self.types[kind as usize];
                    state.warming.remove(&name);
                    let old = state.active.insert(name, resource);
                    self.draining.extend(old.filter(|_| kind == Listener));
                }
            }
        }
    }

    /// Envoy's initial fetch timeout.
    pub(super) fn time_out_warming_clusters(&mut self) {
        let clusters = &mut self.types[Cluster as usize];
        clusters.active.append(&mut clusters.warming);
        self.needs_endpoints.clear();
        self.send_requests();
    }

    pub(super) fn finish_draining(&mut self) {
        self.draining.clear();
        self.send_requests();
    }

    pub(super) fn reconnect(&mut self) {
        self.requests.clear();
        for state in &mut self.types {
            state.is_open = false;
            state.subscribed.clear();
            state.replies.clear();
        }
        self.send_requests();
    }

    fn needed(&self, kind: ResourceType) -> BTreeSet<Name> {
        let parents = [Cluster, Listener].map(|parent| &self.types[parent as usize]);
        let parents = parents
            .iter()
            .flat_map(|it| it.active.values().chain(it.warming.values()));
        let references = parents.chain(&self.draining).flat_map(|it| &it.references);
        let references = references.filter(|it| it.kind == kind && kind != Cluster);
        references.map(|it| it.name.clone()).collect()
    }

    fn send_requests(&mut self) {
        let is_warming = !self.types[Cluster as usize].warming.is_empty();
        let is_open = self.types[Cluster as usize].is_open;
        let order = match is_open {
            true => [Endpoints, Secret, Route, Cluster, Listener],
            false => ResourceType::ALL,
        };
        for kind in order {
            let has_listeners = self.types[Listener as usize].has_version;
            let is_paused = match kind {
                Cluster => is_warming,
                Listener => !self.is_initialized || (is_warming && !has_listeners),
                _ => false,
            };
            if !is_paused {
                self.send_type(kind);
            }
        }
    }

    fn send_type(&mut self, kind: ResourceType) {
        let needed = self.needed(kind);
        let is_wildcard = matches!(kind, Cluster | Listener);
        let state = &mut self.types[kind as usize];
        if !is_wildcard {
            state.active.retain(|name, _| needed.contains(name));
            state.rejected.retain(|name| needed.contains(name));
            state.versions.retain(|name, _| needed.contains(name));
        }
        while needed != state.subscribed
            || !state.replies.is_empty()
            || (is_wildcard && !state.is_open)
        {
            let names = match self.protocol {
                Protocol::StateOfTheWorld => Names::All(texts(needed.iter())),
                Protocol::Delta => Names::Changes {
                    subscribe: texts(needed.difference(&state.subscribed)),
                    unsubscribe: texts(state.subscribed.difference(&needed)),
                },
            };
            let mut resume = Resume::default();
            if self.protocol == Protocol::Delta {
                let versions = state.versions.iter();
                resume
                    .versions
                    .extend(versions.map(|(name, it)| (name.to_string(), Some(*it))));
            }
            let (nonce, error) = state.replies.pop_front().unzip();
            self.requests.push_back(Request {
                kind,
                names,
                nonce,
                error: error.flatten(),
                resume: (state.has_version && !state.is_open).then_some(resume),
            });
            state.subscribed = needed.clone();
            state.is_open = true;
        }
    }

    /// A cluster that a listener or a route in use sends traffic to, and that cannot serve it.
    pub(super) fn missing_cluster(&self) -> Option<&str> {
        let listeners = self.active(Listener).values();
        let routes = (listeners.clone().chain(&self.draining))
            .flat_map(|listener| &listener.references)
            .filter(|it| it.kind == Route)
            .filter_map(|it| self.active(Route).get(&it.name));
        let references = listeners.chain(routes).flat_map(|it| &it.references);
        let mut clusters = references
            .filter(|it| it.kind == Cluster)
            .map(|it| &*it.name);
        clusters.find(|name| {
            !self.active(Cluster).contains_key(*name) || !self.active(Endpoints).contains_key(*name)
        })
    }
}

fn texts<'a>(names: impl Iterator<Item = &'a Name>) -> Vec<String> {
    names.map(|name| name.to_string()).collect()
}
