//! The route index of a virtual host: a trie of path segments whose nodes hold buckets of routes.
//!
//! A lookup takes one step per path segment and searches only the buckets on the way. It branches
//! at template variables, of which there are few. A regular expression is stored at the node where
//! its literal prefix ends.

use std::collections::BTreeMap;

use super::{HashMap, RequestView};
use crate::matching::bucket::patterns::Patterns;
use crate::matching::bucket::{Bucket, BuildContext, Candidates, Search};
use crate::matching::conditions::{Conditions, PathCondition, is_grpc_web};
use crate::matching::headers::TextHeaders;
use crate::matching::value::{ValueCondition, encoded};
use crate::value::pattern::{Pattern, Segment, split_segment};

/// The conditions of a virtual host's routes, and the index over them. It holds no actions, so it
/// can be reused when only clusters change.
#[derive(Debug)]
pub struct RouteTable {
    /// By route index.
    conditions: Box<[Conditions]>,
    /// The candidates for every path.
    any: Bucket,
    /// Regular expressions without a literal prefix.
    unanchored: Patterns,
    /// The tree; the first node is `/`.
    nodes: Vec<Node>,
}

/// One path segment, as reached from the root.
#[derive(Debug, Default)]
struct Node {
    /// Routes whose prefix ends here. Most nodes have only one of the three buckets.
    prefix: Option<Box<Bucket>>,
    /// Routes whose exact path, or template, ends here.
    exact: Option<Box<Bucket>>,
    /// Routes whose template captures the rest of the path from here.
    rest: Option<Box<Bucket>>,
    /// Routes whose regular expression begins with the segments up to here, if any.
    regexes: Option<Box<Patterns>>,
    children: HashMap<Box<str>, u32>,
    /// The child for a template's variable.
    variable: Option<u32>,
}

impl RouteTable {
    /// Indexes the conditions of routes, given in their order.
    pub fn new(conditions: Vec<Conditions>) -> Self {
        let mut table = Self {
            conditions: conditions.into(),
            any: Bucket::default(),
            unanchored: Patterns::default(),
            nodes: vec![Node::default()],
        };
        let mut expressions = BTreeMap::new();
        for (index, conditions) in table.conditions.iter().enumerate() {
            let at = u32::try_from(index).expect("a document cannot hold 2^32 routes");
            match &conditions.path {
                PathCondition::Any => table.any.push(at),
                PathCondition::Prefix(prefix) => {
                    let node = grow(&mut table.nodes, prefix.trim_end_matches('/'));
                    node.prefix.get_or_insert_default().push(at);
                }
                PathCondition::Exact(path) => {
                    let node = grow(&mut table.nodes, path);
                    node.exact.get_or_insert_default().push(at);
                }
                PathCondition::Template(template) => {
                    let (node, is_rest) = grow_template(&mut table.nodes, template.segments());
                    let bucket = if is_rest {
                        &mut node.rest
                    } else {
                        &mut node.exact
                    };
                    bucket.get_or_insert_default().push(at);
                }
                PathCondition::Regex(pattern) => {
                    let same = expressions.entry(pattern.as_str());
                    same.or_insert_with(|| (pattern, Bucket::default()))
                        .1
                        .push(at);
                }
            }
        }
        let context = BuildContext {
            conditions: &table.conditions,
            known: &[],
        };
        for (pattern, mut bucket) in expressions.into_values() {
            bucket.build_index(context);
            let patterns = match pattern.head() {
                Some(head) => grow(&mut table.nodes, head).regexes.get_or_insert_default(),
                None => &mut table.unanchored,
            };
            patterns.push(ValueCondition::Regex(Pattern::clone(pattern)), bucket);
        }
        table.unanchored.build_index();
        table.any.build_index(context);
        for node in &mut table.nodes {
            let buckets = [&mut node.prefix, &mut node.exact, &mut node.rest];
            for bucket in buckets.into_iter().flatten() {
                bucket.build_index(context);
            }
            if let Some(regexes) = &mut node.regexes {
                regexes.build_index();
            }
        }
        // Copy instead of `shrink_to_fit`: an allocator may not release the tail of a block.
        let mut nodes = Vec::with_capacity(table.nodes.len());
        nodes.append(&mut table.nodes);
        table.nodes = nodes;
        table
    }

    /// The conditions of each route.
    pub fn conditions(&self) -> &[Conditions] {
        &self.conditions
    }

    /// The index of the first matching route. With `serves_grpc_web`, `match.grpc` also matches
    /// gRPC-Web calls.
    #[inline(always)]
    pub fn route(&self, request: &RequestView<'_>, serves_grpc_web: bool) -> Option<usize> {
        let index = self.find(request);
        if !(serves_grpc_web && is_grpc_web(request)) {
            return index;
        }
        let mut earlier = self.conditions.iter().take(index.unwrap_or(usize::MAX));
        let found = earlier.position(|it| it.grpc && it.matches_as_grpc(request));
        found.or(index)
    }

    pub(crate) fn find(&self, request: &RequestView<'_>) -> Option<usize> {
        let matches = |route: &Conditions| route.check_beyond_path(request).is_ok();
        self.first(
            request,
            Candidates::Matching,
            self.conditions.len(),
            matches,
        )
    }

    /// The routes that can never match, each with the earlier route that shadows it. A route that
    /// covers another must match its simplest request, so only that request's candidates are
    /// checked.
    pub(crate) fn unreachable(&self) -> Vec<(usize, usize)> {
        let mut found = Vec::new();
        for (index, conditions) in self.conditions.iter().enumerate() {
            let mut headers = BTreeMap::<&str, &str>::new();
            for header in &conditions.headers {
                let value = headers.entry(&header.name).or_default();
                *value = header.exact().unwrap_or_default().max(value);
            }
            let headers: TextHeaders = headers.into_iter().collect();
            let path = match &conditions.path {
                PathCondition::Any => "*".to_owned(),
                PathCondition::Prefix(path) | PathCondition::Exact(path) => path.to_string(),
                PathCondition::Template(template) => template.example(),
                PathCondition::Regex(pattern) => match pattern.head() {
                    Some(head) => format!("{head}/"),
                    None => "*".to_owned(),
                },
            };
            // Only the first value of a parameter counts, so exact values go first.
            let (exact, loose): (Vec<_>, _) = conditions
                .query
                .iter()
                .map(|parameter| (&parameter.name, parameter.value.exact()))
                .partition(|(_, exact)| exact.is_some());
            let query = exact.into_iter().chain::<Vec<_>>(loose);
            let query = query.map(|(name, exact)| encoded(name, exact.unwrap_or_default()));
            let query = query.collect::<Vec<_>>().join("&");
            let method = conditions.methods.first().map_or("", |method| &**method);
            let request = RequestView {
                host: "",
                path: &path,
                query: &query,
                method,
                headers: &headers,
                client: None,
            };
            let by = self.first(&request, Candidates::All, index, |by| by.covers(conditions));
            found.extend(by.map(|by| (index, by)));
        }
        found
    }

    /// The first route before `end` whose path condition holds and that `matches` accepts.
    fn first(
        &self,
        request: &RequestView<'_>,
        candidates: Candidates,
        end: usize,
        mut matches: impl FnMut(&Conditions) -> bool,
    ) -> Option<usize> {
        let search = &mut Search {
            request,
            candidates,
            matches: &mut |route| matches(&self.conditions[route as usize]),
            before: u32::try_from(end).expect("a document cannot hold 2^32 routes"),
        };
        self.any.search(search);
        self.unanchored.search(request.path, search);
        if let Some(rest) = request.path.strip_prefix('/') {
            self.descend(0, Some(rest), search);
        }
        Some(search.before as usize).filter(|found| *found < end)
    }

    /// Searches the node `at` and its descendants along the remaining path `rest`. Recurses once
    /// per template variable.
    fn descend(&self, at: u32, mut rest: Option<&str>, search: &mut Search<'_>) {
        let mut node = &self.nodes[at as usize];
        loop {
            if let Some(bucket) = &node.prefix {
                bucket.search(search);
            }
            if let Some(regexes) = &node.regexes {
                regexes.search(search.request.path, search);
            }
            let Some(left) = rest else {
                if let Some(bucket) = &node.exact {
                    bucket.search(search);
                }
                return;
            };
            if let Some(bucket) = node.rest.as_ref().filter(|_| !left.is_empty()) {
                bucket.search(search);
            }
            let (segment, after) = split_segment(left);
            if let Some(variable) = node.variable
                && !segment.is_empty()
            {
                self.descend(variable, after, search);
            }
            let Some(child) = node.children.get(segment) else {
                return;
            };
            node = &self.nodes[*child as usize];
            rest = after;
        }
    }

    /// The number of routes that a lookup evaluates.
    #[cfg(test)]
    pub(crate) fn routes_evaluated(&self, request: &RequestView<'_>) -> usize {
        let mut count = 0;
        self.first(
            request,
            Candidates::Matching,
            self.conditions.len(),
            |route| {
                count += 1;
                route.check_beyond_path(request).is_ok()
            },
        );
        count
    }
}

/// The node for `path`, created if necessary. `""` is the root, and `/` is a child of it.
fn grow<'a>(nodes: &'a mut Vec<Node>, path: &str) -> &'a mut Node {
    let mut at = 0;
    for segment in path.split('/').skip(1) {
        at = child(nodes, at, segment);
    }
    &mut nodes[at]
}

/// The node where a template ends, and whether the template captures the rest of the path there.
fn grow_template<'a>(nodes: &'a mut Vec<Node>, segments: &[Segment]) -> (&'a mut Node, bool) {
    let mut at = 0;
    for segment in segments {
        at = match segment {
            Segment::Literal(literal) => child(nodes, at, literal),
            Segment::Variable => variable(nodes, at),
            Segment::Rest => return (&mut nodes[at], true),
        };
    }
    (&mut nodes[at], false)
}

fn child(nodes: &mut Vec<Node>, at: usize, segment: &str) -> usize {
    if let Some(child) = nodes[at].children.get(segment) {
        return *child as usize;
    }
    let id = new_node(nodes);
    nodes[at].children.insert(segment.into(), id);
    id as usize
}

fn variable(nodes: &mut Vec<Node>, at: usize) -> usize {
    if let Some(variable) = nodes[at].variable {
        return variable as usize;
    }
    let id = new_node(nodes);
    nodes[at].variable = Some(id);
    id as usize
}

fn new_node(nodes: &mut Vec<Node>) -> u32 {
    let id = u32::try_from(nodes.len()).expect("a document cannot hold 2^32 segments");
    nodes.push(Node::default());
    id
}
