//! Routes that a request has come to: by their path, and perhaps by more of what they demand.
//!
//! Owns that of many only those are looked at which could take the request by the values that they
//! demand, of headers and of query parameters. A route is found by the one that it shares with the
//! fewest, and those that share it are a bucket again; at last by its method. A header that must not
//! have some value is found by being there.

use std::collections::BTreeMap;

use super::value::{ValueCondition, decoded, query_pairs, query_value};
use super::value_index::ByValue;
use crate::kind::virtual_host::router::{Conditions, HashMap, RequestView};

/// Fewer routes are tried one by one, and fewer names are asked for one by one.
const INDEXED_FROM: usize = 4;
/// A route is found by so many of its demands at most; those that share all of them are tried one by one.
const DEPTH_MAX: usize = 8;

/// Which routes are candidates, of those whose condition only a match can tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Which {
    /// Those that may match the request.
    Matching,
    /// All in the right place.
    Placed,
}

/// One look-up of the first route that takes a request.
pub(crate) struct Search<'a> {
    pub(crate) request: &'a RequestView<'a>,
    pub(crate) which: Which,
    /// Whether the candidate of this number does.
    pub(crate) takes: &'a mut dyn FnMut(u32) -> bool,
    /// The best one so far: from here on none is looked at.
    pub(crate) before: u32,
}

impl Search<'_> {
    /// Tries these routes, which ascend.
    fn among(&mut self, routes: &[u32]) {
        let mut earlier = routes.iter().take_while(|route| **route < self.before);
        if let Some(found) = earlier.find(|route| (self.takes)(**route)) {
            self.before = *found;
        }
    }
}

/// What a bucket is completed by.
#[derive(Clone, Copy)]
pub(crate) struct Within<'a> {
    /// By the number of the route.
    pub(crate) conditions: &'a [Conditions],
    /// What its routes were found by on the way to it.
    pub(crate) known: &'a [Demand<'a>],
}

/// Some routes of one table.
#[derive(Debug, Default)]
pub(crate) struct Bucket {
    first: Option<u32>,
    /// Those that are tried for every request; ascending.
    plain: Vec<u32>,
    /// The others. Most buckets have none, and there are many buckets.
    index: Option<Box<Index>>,
}

/// Routes by something that they demand.
#[derive(Debug, Default)]
struct Index {
    /// By the name and then the value.
    header: HashMap<Box<str>, ByValue>,
    /// Likewise.
    query: HashMap<Box<str>, ByValue>,
    /// Those that demand no further value; ascending.
    method: HashMap<Box<str>, Vec<u32>>,
}

/// What the value of this name must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Demand<'a> {
    Header(&'a str, &'a ValueCondition),
    Query(&'a str, &'a ValueCondition),
}

impl Bucket {
    /// Adds a route behind all that it has.
    pub(crate) fn push(&mut self, route: u32) {
        self.first.get_or_insert(route);
        self.plain.push(route);
    }

    /// Whether it has a route before the best one so far.
    pub(crate) fn is_before(&self, search: &Search<'_>) -> bool {
        self.first.is_some_and(|first| first < search.before)
    }

    /// Makes the index, when all routes are there.
    pub(crate) fn complete(&mut self, within: Within<'_>) {
        let conditions = |route: &u32| &within.conditions[*route as usize];
        // Nothing after a route that takes all requests of its path can be reached.
        let takes_all = |route: &u32| conditions(route).is_path_only();
        if let Some(last) = self.plain.iter().position(takes_all) {
            self.plain.truncate(last + 1);
        }
        if self.plain.len() < INDEXED_FROM || within.known.len() == DEPTH_MAX {
            return;
        }
        let of = |route: &u32| demands(conditions(route), within.known);
        let mut sharing = HashMap::default();
        for one in self.plain.iter().flat_map(of) {
            *sharing.entry(one).or_insert(0) += 1;
        }
        let (mut index, mut buckets) = (Index::default(), HashMap::<_, Self>::default());
        self.plain.retain(|route| {
            if let Some(rarest) = of(route).min_by_key(|one| sharing[one] + one.effort()) {
                buckets.entry(rarest).or_default().push(*route);
                return false;
            }
            let methods = &conditions(route).methods;
            for method in methods {
                index.method.entry(method.clone()).or_default().push(*route);
            }
            methods.is_empty()
        });
        self.plain.shrink_to_fit();
        index.fill(buckets, within);
        self.index = Some(Box::new(index));
    }

    /// Tries the routes that may match.
    pub(crate) fn search(&self, search: &mut Search<'_>) {
        if !self.is_before(search) {
            return;
        }
        search.among(&self.plain);
        if let Some(index) = &self.index {
            index.search_method(search);
            index.search_headers(search);
            index.search_query(search);
        }
    }
}

impl Demand<'_> {
    /// What it costs to search a value for it, in routes that are looked at.
    fn effort(self) -> usize {
        let (Self::Header(_, value) | Self::Query(_, value)) = self;
        match value {
            ValueCondition::Contains(_) | ValueCondition::Regex(_) => 16,
            _ => 0,
        }
    }
}

/// What a route demands beyond what is known.
fn demands<'a>(
    conditions: &'a Conditions,
    known: &[Demand<'a>],
) -> impl Iterator<Item = Demand<'a>> {
    let headers = conditions.headers.iter().filter_map(|one| {
        let value = match (one.invert, &one.value) {
            (false, value) => value,
            (true, ValueCondition::Present) => return None,
            (true, _) => &ValueCondition::Present,
        };
        Some(Demand::Header(&one.name, value))
    });
    let query = conditions.query.iter();
    let query = query.map(|one| Demand::Query(&one.name, &one.value));
    headers.chain(query).filter(|one| !known.contains(one))
}

impl Index {
    /// Takes the routes that are found by each demand.
    fn fill(&mut self, buckets: HashMap<Demand<'_>, Bucket>, within: Within<'_>) {
        for (one, mut bucket) in buckets {
            let known = &[within.known, &[one]].concat();
            bucket.complete(Within { known, ..within });
            let (by_name, name, value) = match one {
                Demand::Header(name, value) => (&mut self.header, name, value),
                Demand::Query(name, value) => (&mut self.query, name, value),
            };
            by_name
                .entry(name.into())
                .or_default()
                .insert(value, bucket);
        }
        let by_name = self.header.values_mut().chain(self.query.values_mut());
        by_name.for_each(ByValue::complete);
    }

    fn search_method(&self, search: &mut Search<'_>) {
        if let Some(routes) = self.method.get(search.request.method) {
            search.among(routes);
        }
    }

    /// Goes by the names of the routes while they are few, else by those of the request.
    fn search_headers(&self, search: &mut Search<'_>) {
        let headers = search.request.headers;
        let mut by_value = |name: &str, values: &ByValue| {
            if let Some(value) = headers.value(name) {
                values.search(&value, search);
            }
        };
        if self.header.len() < INDEXED_FROM {
            let known = self.header.iter();
            return known.for_each(|(name, values)| by_value(name, values));
        }
        headers.names(&mut |name| {
            if let Some(values) = self.header.get(name) {
                by_value(name, values);
            }
        });
    }

    /// Likewise.
    fn search_query(&self, search: &mut Search<'_>) {
        let query = search.request.query;
        if self.query.len() < INDEXED_FROM {
            for (name, values) in &self.query {
                if let Some(value) = query_value(query, name) {
                    values.search(&value, search);
                }
            }
            return;
        }
        // The first value counts, and a name that is repeated shall cost no second search.
        let mut first = BTreeMap::new();
        for (name, value) in query_pairs(query) {
            if let Some(values) = self.query.get(&*name) {
                first.entry(name).or_insert((values, value));
            }
        }
        for (values, value) in first.values() {
            values.search(&decoded(value), search);
        }
    }
}
