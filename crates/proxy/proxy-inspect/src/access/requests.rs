//! Finds the hosts, listeners and nodes that a change affects, and compares each combination.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::NodeName;
use proxy_config::analysis::{IndexedSet, domains, service_of};
use proxy_config::resource::NodeSelector;
use proxy_config::{Authority, Kind, Resource, ResourceId, Router, VirtualHost};

use super::comparison::Comparison;
use super::findings::{CONDITIONS_PER_STEP, Findings};
use super::sites::{Entrance, Match, Site, Sites};
use super::transport::predecessors;
use super::ways::Place;

/// Returns `None` at the limit of work.
pub(super) fn compare(
    before: &IndexedSet,
    after: &IndexedSet,
    changed: &[ResourceId],
    findings: &mut Findings,
) -> Option<()> {
    if !changed
        .iter()
        .any(|it| matches!(it.kind, Kind::Listener | Kind::VirtualHost))
    {
        return Some(());
    }
    let (old, new) = (Sites::new(before), Sites::new(after));
    let change = Change {
        old: &old,
        new: &new,
    };
    let versions = changed
        .iter()
        .flat_map(|id| [before.resource(id), after.resource(id)]);
    let mut hosts = BTreeSet::from_iter(versions.flatten().flat_map(|it| domains(it)));
    for listener in &new.listeners {
        if old.listeners.iter().any(|it| routes_alike(it, listener)) {
            continue;
        }
        for site in new.all().filter(|it| listener.serves(it)) {
            hosts.extend(domains(site.resource));
            if !listener.spec.is_http() {
                change.connections(listener, site, findings)?;
            }
        }
    }
    let mut comparisons = BTreeMap::new();
    for authority in hosts {
        change.add_host(authority, &mut comparisons, findings)?;
    }
    comparisons.values().try_for_each(|it| it.run(findings))
}

/// What the result of a comparison depends on. Domains for which this is equal share one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Inputs {
    old: Option<PlaceId>,
    new: PlaceId,
    former: Vec<PlaceId>,
    is_retired: bool,
    is_new_host: bool,
    /// Set if a route or a rule tests it.
    host: Option<String>,
}

/// A listener and a site.
type PlaceId = (Option<ResourceId>, ResourceId);

impl Inputs {
    fn of(comparison: &Comparison<'_>) -> Self {
        let Comparison {
            old, new, former, ..
        } = comparison;
        let mut places = old.iter().chain([new]).chain(former);
        Self {
            old: old.map(key),
            new: key(*new),
            former: former.iter().copied().map(key).collect(),
            is_retired: comparison.is_retired,
            is_new_host: comparison.is_new_host,
            host: (places.any(|it| it.reads_host())).then(|| comparison.host.clone()),
        }
    }
}

fn routes_alike(old: &Entrance<'_>, new: &Entrance<'_>) -> bool {
    let (a, b) = (old.spec, new.spec);
    (a.bind, a.protocol, &a.to, &a.routes) == (b.bind, b.protocol, &b.to, &b.routes)
        && old.resource.id() == new.resource.id()
        && old.resource.nodes() == new.resource.nodes()
        && a.redirect_to_https == b.redirect_to_https
        && old.guards == new.guards
        && old.has_grpc_web() == new.has_grpc_web()
}

fn key(place: Place<'_>) -> PlaceId {
    let listener = place.listener.map(|it| it.resource.id());
    (listener, place.site.resource.id())
}

struct Change<'a> {
    old: &'a Sites<'a>,
    new: &'a Sites<'a>,
}

impl<'a> Change<'a> {
    fn replaced_by(&self, listener: &Entrance<'_>) -> Vec<&'a Entrance<'a>> {
        let found = predecessors(self.old.set, listener.resource, listener.spec);
        let all = self.old.listeners.iter();
        all.filter(|old| found.iter().any(|it| std::ptr::eq(*it, old.spec)))
            .collect()
    }

    fn connections(
        &self,
        listener: &'a Entrance<'a>,
        site: &'a Site<'a>,
        findings: &mut Findings,
    ) -> Option<()> {
        let mut places = Vec::new();
        for old in self.replaced_by(listener) {
            let sites = self.old.all().filter(|it| old.serves(it));
            places.extend(sites.map(|site| {
                Some(Place {
                    listener: Some(old),
                    site,
                })
            }));
        }
        if places.is_empty() {
            places.push(None);
        }
        let label = listener.resource.id().to_string();
        for old in places {
            let new = Place {
                listener: Some(listener),
                site,
            };
            Comparison {
                before: self.old,
                old,
                new,
                former: Vec::new(),
                is_retired: false,
                is_new_host: false,
                host: String::new(),
                labels: vec![label.clone()],
            }
            .run(findings)?;
        }
        Some(())
    }

    fn former_places(&self, matches: &[Match<'a>], authority: &Authority) -> Vec<Place<'a>> {
        let listing = matches.iter().filter(|it| it.domains.contains(&authority));
        listing.flat_map(|it| self.old.places_of(it.site)).collect()
    }

    fn http_listeners(&self) -> impl Iterator<Item = &'a Entrance<'a>> {
        self.new.listeners.iter().filter(|it| it.spec.is_http())
    }

    fn add_host(
        &self,
        authority: &Authority,
        comparisons: &mut BTreeMap<Inputs, Comparison<'a>>,
        findings: &mut Findings,
    ) -> Option<()> {
        let label = authority.to_string();
        let host = label.replace('*', "any-host");
        let (old, new) = (self.old.matching(&host), self.new.matching(&host));
        let service = service_of(authority).map(|name| ResourceId {
            kind: Kind::Service,
            name,
        });
        let default_route = service.and_then(|id| Some(self.new.site(self.new.set.resource(&id)?)));
        let listeners: Vec<Option<&Entrance<'_>>> = match default_route {
            Some(_) => vec![None],
            None => self.http_listeners().map(Some).collect(),
        };
        let former = self.former_places(&old, authority);
        let is_retired =
            default_route.is_none() && !new.iter().any(|it| it.domains.contains(&authority));
        // A site may also list the domain with another port. The matching ones are quicker to find.
        let matched = old.iter().flat_map(|it| it.domains.iter().copied());
        let mut old_domains = matched.chain(old.iter().flat_map(|it| domains(it.site.resource)));
        let is_new_host =
            default_route.is_none() && old_domains.all(|it| it.domain != authority.domain);
        findings.spend(listeners.len() * new.len() / CONDITIONS_PER_STEP)?;
        for listener in listeners {
            if listener.is_some_and(|it| !new.iter().any(|found| it.serves(found.site))) {
                continue;
            }
            let replaced = listener.map(|it| self.replaced_by(it)).unwrap_or_default();
            let entrances = replaced
                .iter()
                .copied()
                .chain(listener)
                .map(|it| it.resource);
            for node in nodes(
                old.iter()
                    .chain(&new)
                    .map(|it| it.site.resource)
                    .chain(entrances),
            ) {
                findings.spend(1 + (old.len() + new.len()) / CONDITIONS_PER_STEP)?;
                let fallback = default_route.map(|site| Place {
                    listener: None,
                    site,
                });
                let Some(new) = node.place(listener, &new, &host).or(fallback) else {
                    continue;
                };
                let old = match listener {
                    Some(_) => replaced
                        .iter()
                        .find_map(|it| node.place(Some(*it), &old, &host)),
                    None => node.place(None, &old, &host),
                };
                let comparison = Comparison {
                    before: self.old,
                    old,
                    new,
                    former: former.clone(),
                    is_retired,
                    is_new_host,
                    host: host.clone(),
                    labels: Vec::new(),
                };
                let shared = comparisons.entry(Inputs::of(&comparison));
                let labels = &mut shared.or_insert(comparison).labels;
                if labels.last() != Some(&label) {
                    labels.push(label.clone());
                }
            }
        }
        Some(())
    }
}

/// A node that may exist.
#[derive(Default, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Node {
    name: Option<NodeName>,
    labels: BTreeMap<String, String>,
}

impl Node {
    fn has(&self, resource: &Resource) -> bool {
        match resource.nodes() {
            None => true,
            Some(NodeSelector::Names(names)) => {
                self.name.as_ref().is_some_and(|it| names.contains(it))
            }
            Some(NodeSelector::Labels(labels)) => labels
                .iter()
                .all(|(key, it)| self.labels.get(key) == Some(it)),
        }
    }

    /// The site that the listener's router selects for `host` on this node.
    fn place<'a>(
        &self,
        listener: Option<&'a Entrance<'a>>,
        matches: &[Match<'a>],
        host: &str,
    ) -> Option<Place<'a>> {
        let attached = matches.iter().filter(|Match { site, .. }| {
            self.has(site.resource)
                && listener.map_or(site.is_internal, |it| {
                    self.has(it.resource) && it.serves(site)
                })
        });
        let router = Router::new(attached.map(|Match { site, domains }| {
            let domains = domains.iter().copied().cloned();
            Arc::new(VirtualHost::new(site.resource.name(), domains, Vec::new()))
        }));
        let name = router.virtual_host(host)?.name();
        let mut sites = matches.iter().map(|it| it.site);
        let site = sites.find(|it| it.resource.name() == *name)?;
        Some(Place { listener, site })
    }
}

/// A node for no selector, for each one, and for each pair.
fn nodes<'a>(resources: impl Iterator<Item = &'a Resource>) -> BTreeSet<Node> {
    let mut single = BTreeSet::from([Node::default()]);
    for selector in resources.filter_map(Resource::nodes) {
        match selector {
            NodeSelector::Names(names) => single.extend(names.iter().map(|it| Node {
                name: Some(it.clone()),
                labels: BTreeMap::new(),
            })),
            NodeSelector::Labels(labels) => {
                single.insert(Node {
                    name: None,
                    labels: labels.clone(),
                });
            }
        }
    }
    let mut all = BTreeSet::new();
    for other in single.iter().filter(|it| it.name.is_none()) {
        for mut node in single.iter().cloned() {
            node.labels.extend(other.labels.clone());
            all.insert(node);
        }
    }
    all
}
