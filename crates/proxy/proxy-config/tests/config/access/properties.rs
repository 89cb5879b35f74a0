//! Compares the analysis with the compiled router and its filter chains, on random hosts.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use proxy_config::{ConfigSet, RequestView, TextHeaders};
use proxy_inspect::access::{closed_fallback, opened};

use crate::{BASE, compiled, set, with};

const JWT: &str = "{jwt: {jwks: {url: 'https://id.test/keys'}}}";
const PATHS: &[&str] = &[
    "path_prefix: /",
    "path_prefix: /a",
    "path_prefix: /a/b",
    "path: /a",
    "path: /b/b",
    "path_template: '/{id}/b'",
    "path_regex: '.*[.]css'",
];
const OTHERS: &[&str] = &[
    "",
    "",
    ", methods: [GET]",
    ", headers: [{name: x-a, exact: b}]",
    ", query: [{name: q, present: true}]",
    ", client_ips: [10.0.0.0/8]",
];

fn route() -> impl Strategy<Value = String> {
    (select(PATHS), select(OTHERS), 0..3_u8).prop_map(|(path, other, filters)| {
        let filters = match filters {
            0 => String::new(),
            1 => ", skip_filters: [jwt]".to_owned(),
            _ => format!(", filters: [{JWT}]"),
        };
        format!("{{match: {{{path}{other}}}, to: a{filters}}}")
    })
}

/// Half of these are redirects, and some have an expression that starts within a segment.
fn route_or_redirect() -> impl Strategy<Value = String> {
    let patterns = select(&[
        "path_regex: '/a/?'",
        "path_regex: '/a/b.*'",
        "path_regex: '/a/z.*'",
    ]);
    (route(), prop::option::of(patterns), any::<bool>()).prop_map(|(route, pattern, redirects)| {
        let route = route.replace("path: /a", pattern.unwrap_or("path: /a"));
        if redirects {
            route.replace("to: a", "redirect: {path: /new}")
        } else {
            route
        }
    })
}

fn config(routes: &[String], is_protected: bool) -> ConfigSet {
    let (routes, filter) = (routes.join(", "), if is_protected { JWT } else { "" });
    let host = format!(
        "{{kind: VirtualHost, name: shop, domains: [shop.test], filters: [{filter}], \
         routes: [{routes}, {{to: a}}]}}"
    );
    with(&set(BASE), &host)
}

#[derive(Clone, Copy, PartialEq)]
enum Access {
    Open,
    NeedsToken,
    NoUpstream,
}

fn protected(set: &ConfigSet) -> Vec<bool> {
    Vec::from_iter(access(set).into_iter().map(|it| it != Access::Open))
}

/// What happens to every kind of request that the conditions distinguish.
fn access(set: &ConfigSet) -> Vec<Access> {
    let config = compiled(set).config;
    let router = config.listeners.values().next().unwrap().router().unwrap();
    let mut all = Vec::new();
    for path in "/z /a /a/z /a/b /a/b/z /b/b /z/b /z.css /a/z.css /a/b/z.css".split(' ') {
        for bits in 0..16_u8 {
            let has = |bit: u8| bits & bit != 0;
            let headers = TextHeaders::from_iter(has(1).then_some(("x-a", "b")));
            let request = RequestView {
                host: "shop.test",
                path,
                query: if has(2) { "q" } else { "" },
                method: if has(4) { "GET" } else { "PUT" },
                headers: &headers,
                client: has(8).then(|| "10.1.1.1".parse().unwrap()),
            };
            let route = router.route(&[], &request).unwrap().route;
            all.push(
                match (route.action.split(), route.filters.chain(&[]).next()) {
                    (None, _) => Access::NoUpstream,
                    (_, Some(_)) => Access::NeedsToken,
                    (_, None) => Access::Open,
                },
            );
        }
    }
    all
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn no_redirect_hides_a_lost_filter(
        routes in prop::collection::vec(route_or_redirect(), 2..6),
        edits in prop::collection::vec((0..6_usize, prop::option::of(route_or_redirect())), 1..4),
    ) {
        let mut edited = routes.clone();
        for (at, route) in edits {
            let at = at % edited.len();
            match route {
                Some(route) => edited.insert(at, route),
                None if edited.len() > 1 => _ = edited.remove(at),
                None => {}
            }
        }
        let (before, after) = (config(&routes, false), config(&edited, false));
        let mut pairs = access(&before).into_iter().zip(access(&after));
        if pairs.any(|it| it == (Access::NeedsToken, Access::Open)) {
            prop_assert!(opened(&before, &after).iter().any(|it| !it.is_grant));
        }
    }

    #[test]
    fn a_row_appears_exactly_if_a_request_loses_its_filter(
        routes in prop::collection::vec(route(), 1..5),
        edits in prop::collection::vec((0..5_usize, route(), any::<bool>()), 1..3),
        hosts in any::<[bool; 2]>(),
    ) {
        let mut edited = routes.clone();
        for (at, route, replaces) in edits {
            let at = at % edited.len();
            match replaces {
                true => edited[at] = route,
                false => edited.insert(at, route),
            }
        }
        let (before, after) = (config(&routes, hosts[0]), config(&edited, hosts[1]));
        let mut pairs = protected(&before).into_iter().zip(protected(&after));
        let is_opened = pairs.any(|(was, is)| was && !is);
        let rows = opened(&before, &after);
        prop_assert_eq!(rows.iter().any(|it| !it.is_grant), is_opened, "{:?}", rows);

        // In place of a quarantined `before`, `after` opens nothing, and closes nothing needlessly.
        let closed = closed_fallback(&after, &before);
        let mut pairs = protected(&before).into_iter().zip(protected(&closed));
        prop_assert!(pairs.all(|(was, is)| is || !was));
        prop_assert_eq!(closed.changed_since(&after).count(), usize::from(is_opened));
    }
}
