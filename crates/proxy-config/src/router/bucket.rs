//! Routes that a request has come to: by their path, and perhaps by more of what they demand.
//!
//! Owns that of many only those are looked at which could take the request by something that they
//! demand: a method, or the value of a header or of a query parameter. Of several such things
//! a route is found by the one that it shares with the fewest, and those that share a value are a bucket again.
//! A header that must not have some value is found by being there.

use std::collections::BTreeMap;

use super::value::{ValueCondition, decoded, query_pairs, query_value};
use super::values::ByValue;
use super::{Conditions, HashMap, RequestView};

/// Fewer routes are tried one by one, and fewer names are asked for one by one.
const INDEXED_FROM: usize = 4;
/// A route is found by so many of its demands at most; those that share all of them are tried one by one.
const DEPTH_MAX: usize = 8;

/// Which routes are candidates, of those whose condition only a match can tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Which {
    /// Those that may match the request.
    Matching,
    /// All in the right place.
    Placed,
}

/// One look-up of the first route that takes a request.
pub(super) struct Search<'a> {
    pub(super) request: &'a RequestView<'a>,
    pub(super) which: Which,
    /// Whether the candidate of this number does.
    pub(super) takes: &'a mut dyn FnMut(u32) -> bool,
    /// The best one so far: from here on none is looked at.
    pub(super) before: u32,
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
pub(super) struct Within<'a> {
    /// By the number of the route.
    pub(super) conditions: &'a [Conditions],
    /// What its routes were found by on the way to it.
    pub(super) known: &'a [Trait<'a>],
}

/// Some routes of one table.
#[derive(Debug, Default)]
pub(super) struct Bucket {
    first: Option<u32>,
    /// Those that are tried for every request; ascending.
    plain: Vec<u32>,
    /// The others. Most buckets have none, and there are many buckets.
    index: Option<Box<Index>>,
}

/// Routes by something that they demand.
#[derive(Debug, Default)]
struct Index {
    /// No buckets: a route of many methods would be in the index of each.
    method: HashMap<Box<str>, Vec<u32>>,
    /// By the name and then the value.
    header: HashMap<Box<str>, ByValue>,
    /// Likewise.
    query: HashMap<Box<str>, ByValue>,
}

/// Something that a request has or has not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Trait<'a> {
    Method(&'a str),
    Header(&'a str, &'a ValueCondition),
    Query(&'a str, &'a ValueCondition),
}

impl Bucket {
    /// Adds a route behind all that it has.
    pub(super) fn push(&mut self, route: u32) {
        self.first.get_or_insert(route);
        self.plain.push(route);
    }

    /// Its first route, if that could still be the one that is searched.
    pub(super) fn first_for(&self, search: &Search<'_>) -> Option<u32> {
        self.first.filter(|first| *first < search.before)
    }

    /// Makes the index, when all routes are there.
    pub(super) fn complete(&mut self, within: Within<'_>) {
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
        for one in self.plain.iter().flat_map(of).flatten() {
            *sharing.entry(one).or_insert(0) += 1;
        }
        let cost = |demand: &Vec<Trait<'_>>| {
            let each = demand.iter().map(|one| sharing[one] + one.effort());
            each.sum::<usize>()
        };
        let mut buckets = HashMap::<_, Self>::default();
        self.plain.retain(|route| {
            let rarest = of(route).into_iter().min_by_key(cost);
            for one in rarest.iter().flatten() {
                buckets.entry(*one).or_default().push(*route);
            }
            rarest.is_none()
        });
        self.plain.shrink_to_fit();
        self.index = (!buckets.is_empty()).then(|| Box::new(Index::new(buckets, within)));
    }

    /// Tries the routes that may match.
    pub(super) fn search(&self, search: &mut Search<'_>) {
        if self.first_for(search).is_none() {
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

impl Trait<'_> {
    /// What it costs to search a value for it, in routes that are looked at.
    fn effort(self) -> usize {
        use ValueCondition::{Contains, Regex};
        match self {
            Self::Header(_, Contains(_) | Regex(_)) | Self::Query(_, Contains(_) | Regex(_)) => 16,
            _ => 0,
        }
    }
}

/// What a route demands beyond what is known: of each demand, a request has one trait.
fn demands<'a>(conditions: &'a Conditions, known: &[Trait<'_>]) -> Vec<Vec<Trait<'a>>> {
    let methods = conditions.methods.iter();
    let methods = methods.map(|method| Trait::Method(method)).collect();
    let headers = conditions.headers.iter().filter_map(|one| {
        let value = match (one.invert, &one.value) {
            (false, value) => value,
            (true, ValueCondition::Present) => return None,
            (true, _) => &ValueCondition::Present,
        };
        Some(vec![Trait::Header(&one.name, value)])
    });
    let query = conditions.query.iter();
    let query = query.map(|one| vec![Trait::Query(&one.name, &one.value)]);
    let is_open = |demand: &Vec<Trait<'_>>| {
        !demand.is_empty() && !demand.iter().any(|one| known.contains(one))
    };
    let all = headers.chain(query).chain([methods]);
    all.filter(is_open).collect()
}

impl Index {
    fn new(buckets: HashMap<Trait<'_>, Bucket>, within: Within<'_>) -> Self {
        let mut index = Self::default();
        for (one, mut bucket) in buckets {
            let (by_name, name, demand) = match one {
                Trait::Method(method) => {
                    index.method.insert(method.into(), bucket.plain);
                    continue;
                }
                Trait::Header(name, demand) => (&mut index.header, name, demand),
                Trait::Query(name, demand) => (&mut index.query, name, demand),
            };
            let known = &[within.known, &[one]].concat();
            bucket.complete(Within { known, ..within });
            let values = by_name.entry(name.into()).or_default();
            values.insert(demand, bucket);
        }
        let by_name = index.header.values_mut().chain(index.query.values_mut());
        by_name.for_each(ByValue::complete);
        index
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
