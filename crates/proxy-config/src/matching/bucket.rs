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
pub(crate) enum Candidates {
    /// Those that may match the request.
    Matching,
    /// All in the right place.
    All,
}

/// One look-up of the first route that takes a request.
pub(crate) struct Search<'a> {
    pub(crate) request: &'a RequestView<'a>,
    pub(crate) candidates: Candidates,
    /// Whether the candidate of this number does.
    pub(crate) matches: &'a mut dyn FnMut(u32) -> bool,
    /// The best one so far: from here on none is looked at.
    pub(crate) before: u32,
}

impl Search<'_> {
    /// Tries these routes, which ascend.
    fn try_routes(&mut self, routes: &[u32]) {
        let mut earlier = routes.iter().take_while(|route| **route < self.before);
        if let Some(found) = earlier.find(|route| (self.matches)(**route)) {
            self.before = *found;
        }
    }
}

/// What a bucket is completed by.
#[derive(Clone, Copy)]
pub(crate) struct BuildContext<'a> {
    /// By the number of the route.
    pub(crate) conditions: &'a [Conditions],
    /// What its routes were found by on the way to it.
    pub(crate) known: &'a [Requirement<'a>],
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
pub(crate) enum Requirement<'a> {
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
    pub(crate) fn build_index(&mut self, context: BuildContext<'_>) {
        let conditions = |route: &u32| &context.conditions[*route as usize];
        // Nothing after a route that takes all requests of its path can be reached.
        let matches_all = |route: &u32| conditions(route).is_path_only();
        if let Some(last) = self.plain.iter().position(matches_all) {
            self.plain.truncate(last + 1);
        }
        if self.plain.len() < INDEXED_FROM || context.known.len() == DEPTH_MAX {
            return;
        }
        let requirements_of = |route: &u32| requirements(conditions(route), context.known);
        let mut sharing = HashMap::default();
        for requirement in self.plain.iter().flat_map(requirements_of) {
            *sharing.entry(requirement).or_insert(0) += 1;
        }
        let (mut index, mut buckets) = (Index::default(), HashMap::<_, Self>::default());
        self.plain.retain(|route| {
            if let Some(rarest) = requirements_of(route)
                .min_by_key(|requirement| sharing[requirement] + requirement.search_cost())
            {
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
        index.fill(buckets, context);
        self.index = Some(Box::new(index));
    }

    /// Tries the routes that may match.
    pub(crate) fn search(&self, search: &mut Search<'_>) {
        if !self.is_before(search) {
            return;
        }
        search.try_routes(&self.plain);
        if let Some(index) = &self.index {
            index.search_method(search);
            index.search_headers(search);
            index.search_query(search);
        }
    }
}

impl Requirement<'_> {
    /// What it costs to search a value for it, in routes that are looked at.
    fn search_cost(self) -> usize {
        let (Self::Header(_, value) | Self::Query(_, value)) = self;
        match value {
            ValueCondition::Contains(_) | ValueCondition::Regex(_) => 16,
            _ => 0,
        }
    }
}

/// What a route demands beyond what is known.
fn requirements<'a>(
    conditions: &'a Conditions,
    known: &[Requirement<'a>],
) -> impl Iterator<Item = Requirement<'a>> {
    let headers = conditions.headers.iter().filter_map(|header| {
        let value = match (header.invert, &header.value) {
            (false, value) => value,
            (true, ValueCondition::Present) => return None,
            (true, _) => &ValueCondition::Present,
        };
        Some(Requirement::Header(&header.name, value))
    });
    let query = conditions.query.iter();
    let query = query.map(|parameter| Requirement::Query(&parameter.name, &parameter.value));
    headers
        .chain(query)
        .filter(|requirement| !known.contains(requirement))
}

impl Index {
    /// Takes the routes that are found by each demand.
    fn fill(&mut self, buckets: HashMap<Requirement<'_>, Bucket>, context: BuildContext<'_>) {
        for (requirement, mut bucket) in buckets {
            let known = &[context.known, &[requirement]].concat();
            bucket.build_index(BuildContext { known, ..context });
            let (by_name, name, value) = match requirement {
                Requirement::Header(name, value) => (&mut self.header, name, value),
                Requirement::Query(name, value) => (&mut self.query, name, value),
            };
            by_name
                .entry(name.into())
                .or_default()
                .insert(value, bucket);
        }
        let by_name = self.header.values_mut().chain(self.query.values_mut());
        by_name.for_each(ByValue::build_index);
    }

    fn search_method(&self, search: &mut Search<'_>) {
        if let Some(routes) = self.method.get(search.request.method) {
            search.try_routes(routes);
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
