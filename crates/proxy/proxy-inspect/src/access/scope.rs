//! Finds the paths of a site that a change can open, so that the others need no examples.

use std::collections::BTreeMap;

use proxy_config::Conditions;

use super::paths::start;
use super::sites::Sites;
use super::ways::{Place, Way};

/// The start of every path that the change from `old` to `new` can open; `None` if it can open none.
pub(super) fn scope<'a>(
    sites_before: &'a Sites<'a>,
    old: Option<Place<'a>>,
    new: Place<'a>,
) -> Option<&'a [u8]> {
    let everything = b"".as_slice();
    let Some(old) = old else {
        let mut upstreams = new.routes().upstreams.iter().flatten();
        let is_known = upstreams.any(|it| sites_before.sites_to(it).next().is_some());
        return is_known.then_some(everything);
    };
    let (before, after) = (old.site.specs(), new.site.specs());
    if before.is_empty()
        || old.site.resource.id() != new.site.resource.id()
        || !old.inherited().eq(new.inherited())
        || old.serves_grpc_web() != new.serves_grpc_web()
    {
        return Some(everything);
    }
    let first = common_length(before.iter(), after.iter());
    let tail = common_length(before[first..].iter().rev(), after[first..].iter().rev());
    let changed = |place: Place<'a>| {
        let count = place.ways().count();
        place.ways().take(count - tail).skip(first)
    };
    // A request that ends at a redirect or an error gains nothing, whichever route it took before.
    let (serving, dead_ends): (Vec<_>, Vec<_>) = changed(new).partition(|it| it.may_have_content());
    let mut by_start = BTreeMap::<_, Vec<_>>::new();
    for conditions in dead_ends.into_iter().map(Way::conditions) {
        let alike = by_start.entry(start(&conditions.path)).or_default();
        alike.push(conditions);
    }
    let still_ends = |conditions: &Conditions| {
        let alike = by_start.get(start(&conditions.path));
        alike.is_some_and(|it| it.contains(&conditions))
    };
    changed(old)
        .filter(|it| !still_ends(it.conditions()))
        .chain(serving)
        .map(|it| start(&it.conditions().path).as_bytes())
        .reduce(|a, b| &a[..common_length(a.iter(), b.iter())])
}

/// Whether the conditions may match a path that starts with `scope`.
pub(super) fn may_match(conditions: &Conditions, scope: &[u8]) -> bool {
    let own = start(&conditions.path).as_bytes();
    own.starts_with(scope) || scope.starts_with(own)
}

fn common_length<I: Iterator<Item: PartialEq>>(a: I, b: I) -> usize {
    a.zip(b).take_while(|(a, b)| a == b).count()
}
