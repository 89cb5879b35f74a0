//! A bucket: the routes that share a path, indexed by their header, query and method conditions.
//!
//! Each route is indexed by its rarest requirement, and the routes that share that one form a
//! nested bucket. Routes with no requirement left are indexed by method. An inverted header
//! condition is indexed as the presence of the header.

pub(super) mod patterns;
mod value_index;

use std::collections::BTreeMap;

use super::{HashMap, RequestView};
use crate::matching::conditions::Conditions;
use crate::matching::value::{ValueCondition, decoded, query_pairs, query_value};
use value_index::ByValue;

/// Fewer routes, or fewer names, are scanned linearly.
const INDEXED_FROM: usize = 4;
/// The maximum nesting of buckets. Routes that share this many requirements are scanned linearly.
const DEPTH_MAX: usize = 8;

/// Which routes a search visits among those with a prefix, suffix or pattern condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Candidates {
    /// Those that may match the request.
    Matching,
    /// All of them, whether or not the condition matches.
    All,
}

/// One search for the first matching route.
pub(crate) struct Search<'a> {
    pub(crate) request: &'a RequestView<'a>,
    pub(crate) candidates: Candidates,
    /// Whether the route with this index matches.
    pub(crate) matches: &'a mut dyn FnMut(u32) -> bool,
    /// The index of the best match so far. Only earlier routes are tried.
    pub(crate) before: u32,
}

impl Search<'_> {
    /// Tries `routes`, which must be in ascending order.
    fn try_routes(&mut self, routes: &[u32]) {
        let mut earlier = routes.iter().take_while(|route| **route < self.before);
        if let Some(found) = earlier.find(|route| (self.matches)(**route)) {
            self.before = *found;
        }
    }
}

/// The inputs for indexing a bucket.
#[derive(Clone, Copy)]
pub(crate) struct BuildContext<'a> {
    /// The conditions of all routes, by index.
    pub(crate) conditions: &'a [Conditions],
    /// The requirements that the enclosing buckets have already checked.
    pub(crate) known: &'a [Requirement<'a>],
}

/// A set of routes of one table.
#[derive(Debug, Default)]
pub(crate) struct Bucket {
    first: Option<u32>,
    /// The routes that are tried for every request, in ascending order.
    plain: Vec<u32>,
    /// The other routes. Boxed, because there are many buckets and most have no index.
    index: Option<Box<Index>>,
}

/// Routes indexed by one of their requirements.
#[derive(Debug, Default)]
struct Index {
    /// By header name, then by value.
    header: HashMap<Box<str>, ByValue>,
    /// By parameter name, then by value.
    query: HashMap<Box<str>, ByValue>,
    /// The routes with no further requirement, in ascending order.
    method: HashMap<Box<str>, Vec<u32>>,
}

/// A condition on the value of one header or query parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Requirement<'a> {
    Header(&'a str, &'a ValueCondition),
    Query(&'a str, &'a ValueCondition),
}

impl Bucket {
    /// Appends a route.
    pub(crate) fn push(&mut self, route: u32) {
        self.first.get_or_insert(route);
        self.plain.push(route);
    }

    /// Whether the bucket has a route before the best match so far.
    pub(crate) fn is_before(&self, search: &Search<'_>) -> bool {
        self.first.is_some_and(|first| first < search.before)
    }

    /// Builds the index. Call it after the last `push`.
    pub(crate) fn build_index(&mut self, context: BuildContext<'_>) {
        let conditions = |route: &u32| &context.conditions[*route as usize];
        // A route with only a path condition shadows all later ones.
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
    /// The cost of checking this requirement, in units of one route evaluation.
    fn search_cost(self) -> usize {
        let (Self::Header(_, value) | Self::Query(_, value)) = self;
        match value {
            ValueCondition::Contains(_) | ValueCondition::Regex(_) => 16,
            _ => 0,
        }
    }
}

/// The requirements of a route that are not in `known`.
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
    /// Indexes and stores the bucket of each requirement.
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

    /// Iterates over the indexed names if there are few, otherwise over the request's.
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

    /// Like `search_headers`, for query parameters.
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
        // Only the first value counts, and a repeated name must not cost a second search.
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
