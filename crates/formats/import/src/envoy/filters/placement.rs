//! Distributes the filter chains of all routes over the listener, the hosts and the routes.
//!
//! A Skein route runs what it inherits and does not skip, and then its own filters. To replace one
//! filter it therefore skips the later ones too, and repeats them. Two kinds keep their place
//! instead: compression, whose position does not matter, and rate limits, whose bucket must stay
//! shared.

use std::collections::BTreeSet;

use serde_json::Value;

use super::filter::Filter;
use crate::field::Field;
use crate::finding::Impact;
use crate::value::unique;

/// The chains of one host's routes.
type Chains = Vec<Vec<Filter>>;

pub(crate) struct Placement {
    pub(crate) listener: Vec<Value>,
    pub(crate) hosts: Vec<HostFilters>,
}

pub(crate) struct HostFilters {
    pub(crate) own: Vec<Value>,
    pub(crate) routes: Vec<RouteFilters>,
}

pub(crate) struct RouteFilters {
    pub(crate) skipped: Vec<String>,
    pub(crate) own: Vec<Value>,
}

impl Placement {
    /// Differences are reported at `origin`.
    pub(crate) fn of(hosts: &[Chains], shares_listener: bool, origin: Field<'_>) -> Self {
        let origin = origin.peek("http_filters").unwrap_or(origin);
        let mut buckets = shared_buckets(hosts);
        if shares_listener && !buckets.is_empty() {
            let why = "each virtual host has a rate limit bucket of its own; move the limit to the \
                       listener to share one";
            origin.differs(Impact::Behavior, why);
        }
        let mut bases: Vec<_> = hosts.iter().map(usual_chain).collect();
        buckets.retain(|_| !shares_listener);
        let listener = match shares_listener {
            true => Vec::new(),
            false => common_chain(&bases, buckets),
        };
        for base in &mut bases {
            base.retain(|filter| !listener.contains(filter));
        }
        let mut names = Names::new(&listener, &bases);
        let placement = Self::named(hosts, &listener, &bases, &names, origin);
        // The listener may have another `authorize`, for connections, which must not be skipped.
        let mut routes = placement.hosts.iter().flat_map(|host| &host.routes);
        if !routes.any(|route| route.skipped.iter().any(|name| name == "authorize")) {
            return placement;
        }
        names.ambiguous.insert("authorize");
        Self::named(hosts, &listener, &bases, &names, origin)
    }

    fn named(
        hosts: &[Chains],
        listener: &[Filter],
        bases: &[Vec<Filter>],
        names: &Names,
        origin: Field<'_>,
    ) -> Self {
        let hosts = hosts.iter().zip(bases).map(|(chains, base)| {
            let inherited: Vec<_> = listener.iter().chain(base).collect();
            let labels = [names.of(listener, "listener-"), names.of(base, "")].concat();
            let route = |chain: &Vec<Filter>| route_filters(chain, &inherited, &labels, origin);
            HostFilters {
                own: entries(base, &labels[listener.len()..]),
                routes: chains.iter().map(route).collect(),
            }
        });
        Self {
            hosts: hosts.collect(),
            listener: entries(listener, &names.of(listener, "listener-")),
        }
    }
}

fn keeps_place(filter: &Filter) -> bool {
    filter.kind == "compress" || filter.bucket.is_some()
}

/// The items that occur in more than one of the lists.
fn repeated<'f>(lists: impl Iterator<Item = Vec<&'f Filter>>) -> Vec<Filter> {
    let (mut seen, mut repeated) = (BTreeSet::new(), Vec::new());
    for filter in lists.flatten() {
        if !seen.insert(&filter.bucket) && !repeated.contains(filter) {
            repeated.push(filter.clone());
        }
    }
    repeated
}

fn buckets<'f>(filters: impl Iterator<Item = &'f Filter>) -> Vec<&'f Filter> {
    unique(filters.filter(|filter| filter.bucket.is_some()))
}

/// The rate limits that apply in more than one host.
fn shared_buckets(hosts: &[Chains]) -> Vec<Filter> {
    repeated(hosts.iter().map(|host| buckets(host.iter().flatten())))
}

/// For each of Envoy's filters, what it is on most routes of a host.
fn usual_chain(chains: &Chains) -> Vec<Filter> {
    let mut usual = repeated(chains.iter().map(|chain| buckets(chain.iter())));
    let positions: BTreeSet<_> = chains.iter().flatten().map(|it| it.position).collect();
    for position in positions {
        let mut counts: Vec<(Vec<&Filter>, usize)> = Vec::new();
        for chain in chains {
            let part: Vec<_> = chain.iter().filter(|it| it.position == position).collect();
            match counts.iter_mut().find(|(known, _)| *known == part) {
                Some((_, count)) => *count += 1,
                None if part.is_empty() => {}
                None => counts.push((part, 1)),
            }
        }
        // Of equally common ones the last wins, because later routes are more general.
        let best = counts.into_iter().max_by_key(|(_, count)| *count);
        let best = best.filter(|(_, count)| *count > 1 || chains.len() == 1);
        for filter in best.into_iter().flat_map(|(part, _)| part) {
            if filter.bucket.is_none() || !usual.contains(filter) {
                usual.push(filter.clone());
            }
        }
    }
    usual.sort_by_key(|filter| filter.position);
    usual
}

/// What all hosts start with, and the `shared` rate limits.
fn common_chain(bases: &[Vec<Filter>], mut shared: Vec<Filter>) -> Vec<Filter> {
    let mut next = 0;
    let mut is_common = true;
    for filter in bases.first().into_iter().flatten() {
        if keeps_place(filter) {
            let is_everywhere = is_common && bases.iter().all(|base| base.contains(filter));
            if is_everywhere && !shared.contains(filter) {
                shared.push(filter.clone());
            }
            continue;
        }
        let ordered = |base: &'_ Vec<Filter>| {
            base.iter().filter(|it| !keeps_place(it)).nth(next) == Some(filter)
        };
        is_common &= bases.iter().all(ordered);
        next += 1;
        if is_common {
            shared.push(filter.clone());
        }
    }
    shared.sort_by_key(|filter| filter.position);
    shared
}

fn route_filters(
    chain: &[Filter],
    inherited: &[&Filter],
    names: &[String],
    origin: Field<'_>,
) -> RouteFilters {
    let mut own: Vec<_> = chain.iter().collect();
    let mut skipped = Vec::new();
    let mut effective = Vec::new();
    for (&filter, name) in inherited.iter().zip(names) {
        let candidate = match keeps_place(filter) {
            true => own.iter().position(|it| *it == filter),
            false => own.iter().position(|it| !keeps_place(it)),
        };
        match candidate.filter(|index| own[*index] == filter) {
            Some(index) => effective.push(own.remove(index)),
            None => skipped.push(name.clone()),
        }
    }
    effective.extend(&own);
    effective.retain(|filter| filter.kind != "compress");
    if !effective.is_sorted_by_key(|filter| filter.position) {
        let why = "on routes with filter settings of their own, the rate limit has another place \
                   in the chain, so that all routes share its bucket; it may count requests that \
                   another filter rejects";
        origin.differs(Impact::Behavior, why);
    }
    let own: Vec<_> = own.into_iter().cloned().collect();
    RouteFilters {
        skipped,
        own: entries(&own, &Names::default().of(&own, "")),
    }
}

fn entries(filters: &[Filter], names: &[String]) -> Vec<Value> {
    let entry = |(filter, name): (&Filter, &String)| {
        filter.to_json(Some(name.as_str()).filter(|name| *name != filter.kind))
    };
    filters.iter().zip(names).map(entry).collect()
}

/// Names filters so that a route can skip each by itself. A type's name skips all of that type.
#[derive(Default)]
struct Names {
    /// The types of which some route inherits more than one filter.
    ambiguous: BTreeSet<&'static str>,
}

impl Names {
    fn new(listener: &[Filter], hosts: &[Vec<Filter>]) -> Self {
        let mut ambiguous = BTreeSet::new();
        for host in hosts {
            let mut seen = BTreeSet::new();
            let kinds = listener.iter().chain(host).map(|filter| filter.kind);
            ambiguous.extend(kinds.filter(|kind| !seen.insert(*kind)));
        }
        Self { ambiguous }
    }

    /// The names of one list. `prefix` sets them apart from those of another level.
    fn of(&self, filters: &[Filter], prefix: &str) -> Vec<String> {
        let name = |(index, filter): (usize, &Filter)| {
            let count = |among: &[Filter]| among.iter().filter(|it| it.kind == filter.kind).count();
            let base = filter.name.as_deref().unwrap_or(filter.kind);
            match self.ambiguous.contains(filter.kind) || count(filters) > 1 {
                true => format!("{prefix}{base}-{}", count(&filters[..=index])),
                false => base.to_owned(),
            }
        };
        filters.iter().enumerate().map(name).collect()
    }
}
