//! Finds the routes that an earlier route leaves no request for.

use std::collections::{BTreeMap, HashMap};

use crate::kind::virtual_host::router::VirtualHost;
use crate::matching::conditions::PathCondition;

/// The index of each shadowed route, with that of the route that shadows it.
///
/// The route index finds those that no request can match. This adds the routes after a catch-all
/// such as `path_prefix: /` or `path_regex: /api/.*`, which at most `OPTIONS *` can reach.
pub(crate) fn shadowed_routes(host: &VirtualHost) -> BTreeMap<usize, usize> {
    let mut shadowed = BTreeMap::from_iter(host.unreachable());
    let mut catch_alls = HashMap::<&str, usize>::new();
    for (index, (conditions, route)) in host.routes().enumerate() {
        if !catch_alls.is_empty() && !route.upgrades.connect() {
            let start = common_start(&conditions.path);
            let earlier = (0..=start.len()).filter_map(|end| catch_alls.get(start.get(..end)?));
            if let Some(earlier) = earlier.min() {
                shadowed.entry(index).or_insert(*earlier);
            }
        }
        if let Some(start) = sufficient_start(&conditions.path)
            && conditions.is_path_only()
        {
            catch_alls.entry(start).or_insert(index);
        }
    }
    shadowed
}

/// Text that every matching path starts with.
fn common_start(path: &PathCondition) -> String {
    match path {
        PathCondition::Any => "/".to_owned(),
        PathCondition::Exact(path) => path.to_string(),
        PathCondition::Prefix(prefix) => format!("/{}", prefix.trim_matches('/')),
        PathCondition::Template(template) => template.head().to_owned(),
        PathCondition::Regex(pattern) => format!("{}/", pattern.head().unwrap_or_default()),
    }
}

/// Text such that every path that starts with it matches.
fn sufficient_start(path: &PathCondition) -> Option<&str> {
    match path {
        PathCondition::Prefix(prefix) if &**prefix == "/" => Some("/"),
        PathCondition::Regex(pattern) => {
            let text = pattern
                .as_str()
                .trim_start_matches('^')
                .trim_end_matches('$');
            let start = text
                .strip_suffix(".*")
                .or_else(|| text.strip_suffix("(.*)"))?;
            let is_literal = |byte: u8| byte.is_ascii_alphanumeric() || b"/-_".contains(&byte);
            start.bytes().all(is_literal).then_some(start)
        }
        _ => None,
    }
}
