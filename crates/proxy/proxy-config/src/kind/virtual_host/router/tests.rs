//! Tests of routing precedence, and of the index against a linear scan.

mod cost;

use proptest::prelude::*;

use super::*;
use crate::kind::split::Split;
use crate::kind::virtual_host::action::Action;
use crate::matching::conditions::PathCondition;
use crate::matching::headers::TextHeaders;
use crate::matching::value::{HeaderCondition, QueryCondition, ValueCondition};
use crate::policy::retry::compiled::RetryPolicy;
use crate::policy::upgrade::Upgrades;

fn name(text: &str) -> ResourceName {
    ResourceName {
        namespace: "default".into(),
        name: text.into(),
    }
}

fn host(host_name: &str, domains: &[&str], conditions: Vec<Conditions>) -> Arc<VirtualHost> {
    let route = |(index, conditions)| {
        let to = Split {
            targets: Box::default(),
            total: 0,
            zero_weight: Box::default(),
        };
        let virtual_host = name(host_name);
        (
            conditions,
            Arc::new(Route {
                virtual_host,
                index,
                name: None,
                action: Action::Forward(to),
                rewrite: Arc::default(),
                limits: Arc::default(),
                retry: Arc::new(RetryPolicy::BUILT_IN),
                upgrades: Upgrades::default(),
                hash: Box::new([]),
                sticky: None,
                add_slash: None,
                mirror: Box::default(),
                headers: Default::default(),
                telemetry: Default::default(),
                error_pages: Default::default(),
                maintenance: None,
                filters: Arc::default(),
            }),
        )
    };
    let domains: Vec<Authority> = domains
        .iter()
        .map(|domain| domain.parse().unwrap())
        .collect();
    let routes = conditions.into_iter().enumerate().map(route).collect();
    Arc::new(VirtualHost::new(name(host_name), domains, routes))
}

/// Headers as `name: value` pairs.
type Headers = Vec<(String, String)>;

fn with_view<T>(
    target: &str,
    method: &str,
    headers: &Headers,
    run: impl FnOnce(&RequestView<'_>) -> T,
) -> T {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let headers: TextHeaders = headers.iter().cloned().collect();
    run(&RequestView {
        host: "a.test",
        path,
        query,
        method,
        headers: &headers,
        client: Some([10, 1, 0, 1].into()),
    })
}

fn prefix(path: &str) -> Conditions {
    Conditions {
        path: PathCondition::Prefix(path.into()),
        ..Conditions::default()
    }
}

fn exact(path: &str) -> Conditions {
    Conditions {
        path: PathCondition::Exact(path.into()),
        ..Conditions::default()
    }
}

fn find(host: &VirtualHost, path: &str) -> Option<usize> {
    with_view(path, "GET", &vec![], |request| {
        host.route(request).map(|route| route.index)
    })
}

fn template(path: &str) -> Conditions {
    Conditions {
        path: PathCondition::Template(path.parse().unwrap()),
        ..Conditions::default()
    }
}

fn regex(path: &str) -> Conditions {
    Conditions {
        path: PathCondition::Regex(Box::new(path.parse().unwrap())),
        ..Conditions::default()
    }
}

#[test]
fn prefixes_match_whole_segments() {
    let table = host(
        "h",
        &["*"],
        vec![prefix("/api"), prefix("/b/"), exact("/c/"), exact("/")],
    );
    for (path, expected) in [
        ("/api", Some(0)),
        ("/api/", Some(0)),
        ("/api/x/y", Some(0)),
        ("/apis", None),
        ("/ap", None),
        ("/b", Some(1)),
        ("/b/x", Some(1)),
        ("/bb", None),
        ("/c/", Some(2)),
        ("/c", None),
        ("/c/x", None),
        ("/", Some(3)),
        ("/x", None),
        ("*", None),
        ("", None),
    ] {
        assert_eq!(find(&table, path), expected, "{path}");
    }
}

#[test]
fn the_first_match_wins_however_specific_a_later_one_is() {
    let table = host(
        "h",
        &["*"],
        vec![prefix("/a"), exact("/a/b"), prefix("/"), exact("/z")],
    );
    assert_eq!(find(&table, "/a/b"), Some(0));
    assert_eq!(find(&table, "/z"), Some(2));
    assert_eq!(table.unreachable(), [(1, 0), (3, 2)]);
}

#[test]
fn methods_and_headers_narrow_a_route() {
    let header = |exact: Option<&str>| HeaderCondition {
        name: "x-tenant".into(),
        value: exact.map_or(ValueCondition::Present, |exact| {
            ValueCondition::Exact(exact.into())
        }),
        invert: false,
    };
    let with = |headers: Vec<HeaderCondition>, methods: &[&str]| Conditions {
        methods: methods.iter().map(|method| (*method).into()).collect(),
        headers: headers.into(),
        ..prefix("/api")
    };
    let table = host(
        "h",
        &["*"],
        vec![
            with(vec![header(Some("blue"))], &["GET", "POST"]),
            with(vec![header(Some("green"))], &[]),
            with(vec![header(None)], &["PUT"]),
            with(vec![], &["PUT"]),
            with(vec![], &[]),
            with(vec![header(Some("red"))], &[]),
        ],
    );
    let find = |method: &str, tenant: Option<&str>| {
        let headers = tenant.map(|value| ("x-tenant".to_owned(), value.to_owned()));
        with_view("/api", method, &headers.into_iter().collect(), |request| {
            table.route(request).map(|route| route.index)
        })
    };
    assert_eq!(find("GET", Some("blue")), Some(0));
    assert_eq!(find("PUT", Some("blue")), Some(2));
    assert_eq!(find("GET", Some("green")), Some(1));
    assert_eq!(find("PUT", None), Some(3));
    assert_eq!(find("GET", Some("red")), Some(4));
    assert_eq!(table.unreachable(), [(5, 4)]);
}

#[test]
fn exact_hosts_come_before_wildcards_and_longer_wildcards_before_shorter() {
    let all = [
        "shop.a.test",
        "*.a.test",
        "*.b.a.test",
        "*",
        "shop.*",
        "shop.b.*",
    ];
    let hosts = all.map(|domain| host(domain, &[domain], vec![Conditions::default()]));
    let router = Router::new(hosts.clone());
    for (given, expected) in [
        ("shop.a.test", Some("shop.a.test")),
        ("SHOP.A.test:8080", Some("shop.a.test")),
        ("shop.a.test.", Some("shop.a.test")),
        ("x.a.test", Some("*.a.test")),
        ("x.y.a.test", Some("*.a.test")),
        ("x.b.a.test", Some("*.b.a.test")),
        ("b.a.test", Some("*.a.test")),
        ("a.test", Some("*")),
        (".a.test", Some("*")),
        ("other", Some("*")),
        ("shop.x", Some("shop.*")),
        ("shop.x.y:1", Some("shop.*")),
        ("shop.b.x", Some("shop.b.*")),
        ("shop.b", Some("shop.*")),
        ("shop.c.a.test", Some("*.a.test")),
        ("shop", Some("*")),
        ("shops.x", Some("*")),
        ("[::1]:80", Some("*")),
        ("", None),
        ("a b", None),
        ("user@shop.a.test", None),
    ] {
        let found = router
            .virtual_host(given)
            .map(|host| host.name().to_string());
        assert_eq!(found.as_deref(), expected, "{given}");
    }
    assert_eq!(router.virtual_hosts().len(), 6);
    let mut without = router.clone();
    without.remove(&hosts[3]);
    without.remove(&hosts[1]);
    assert!(without.virtual_host("other").is_none() && without.virtual_host("x.a.test").is_none());
    assert!(
        router.virtual_host("other").is_some(),
        "the older router is untouched"
    );
    // Removing the old virtual host leaves a newer one with the same domain in place.
    without.insert(&host("new", &["*"], vec![]));
    without.remove(&hosts[3]);
    assert_eq!(without.virtual_host("other").unwrap().name(), &name("new"));
}

#[test]
fn a_long_path_costs_no_more_than_its_known_segments() {
    let table = host("h", &["*"], vec![prefix("/a/a/a")]);
    let long = "/a".repeat(100_000);
    assert_eq!(find(&table, &long), Some(0));
    assert_eq!(find(&table, &"/".repeat(100_000)), None);
}

#[test]
fn templates_and_expressions_match_in_config_order() {
    let table = host(
        "h",
        &["*"],
        vec![
            exact("/users/me"),
            template("/users/{id}"),
            regex("/users/[0-9]+/x"),
            template("/users/{id}/{*rest}"),
            regex(".*/tail"),
            template("/users/{other}"),
            regex("/users/[0-9]+/x"),
            prefix("/"),
            regex("/late/.*"),
        ],
    );
    for (path, expected) in [
        ("/users/me", Some(0)),
        ("/users/7", Some(1)),
        ("/users/7/x", Some(2)),
        ("/users/a/x", Some(3)),
        ("/users/", Some(7)),
        ("/x/tail", Some(4)),
        ("*", None),
    ] {
        assert_eq!(find(&table, path), expected, "{path}");
    }
    assert_eq!(table.unreachable(), [(5, 1), (6, 2), (8, 7)]);
}

#[test]
fn queries_and_grpc_narrow_a_route() {
    let query = |name: &str, value| Conditions {
        query: Box::new([QueryCondition {
            name: name.into(),
            value,
        }]),
        ..prefix("/")
    };
    let grpc = Conditions {
        grpc: true,
        ..exact("/p.S/M")
    };
    let table = host(
        "h",
        &["*"],
        vec![
            query("v", ValueCondition::Exact("1 2".into())),
            query("v", ValueCondition::Prefix("b".into())),
            query("debug", ValueCondition::Present),
            grpc.clone(),
            query("v", ValueCondition::Exact("beta".into())),
            grpc,
        ],
    );
    let find = |target: &str, content: &str| {
        let headers = vec![("content-type".to_owned(), content.to_owned())];
        with_view(target, "POST", &headers, |request| {
            table.route(request).map(|route| route.index)
        })
    };
    for (target, content, expected) in [
        ("/?v=1+2", "", Some(0)),
        ("/?v=1%202", "", Some(0)),
        ("/?a=b&%76=beta", "", Some(1)),
        ("/?v=c&v=beta", "", None),
        ("/?debug", "", Some(2)),
        ("/p.S/M?debug", "application/grpc", Some(2)),
        ("/p.S/M", "application/grpc", Some(3)),
        ("/p.S/M", "application/grpc+proto", Some(3)),
        ("/p.S/M", "application/grpc-web", None),
        ("/p.S/M", "text/plain", None),
    ] {
        assert_eq!(find(target, content), expected, "{target} {content}");
    }
    assert_eq!(table.unreachable(), [(4, 1), (5, 3)]);
}

fn segment() -> impl Strategy<Value = &'static str> {
    prop_oneof![Just("a"), Just("b"), Just("aa"), Just("")]
}

fn path() -> impl Strategy<Value = String> {
    prop::collection::vec(segment(), 0..4).prop_map(|segments| format!("/{}", segments.join("/")))
}

fn target() -> impl Strategy<Value = String> {
    let query = prop_oneof![
        3 => Just(""),
        1 => Just("?x=1"),
        1 => Just("?x=2&y=1"),
        1 => Just("?y=12&%78=%31"),
        1 => Just("?x&y=2&x=1"),
        1 => Just("?u=1&v=2&w=1&w=2"),
    ];
    let path = prop_oneof![12 => path(), 1 => Just("*".to_owned())];
    (path, query).prop_map(|(path, query)| path + query)
}

/// Enough names that a lookup may iterate over the request's instead.
fn name_of_value() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&["x", "x", "x", "y", "y", "u", "v", "w"][..])
}

fn headers() -> impl Strategy<Value = Headers> {
    let header = (
        prop_oneof![2 => name_of_value(), 1 => Just("content-type")],
        prop_oneof![
            Just("1"),
            Just("2"),
            Just("21"),
            Just("é1"),
            Just("application/grpc")
        ],
    );
    let to_owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    prop::collection::vec(header.prop_map(to_owned), 0..3)
}

fn template_text() -> impl Strategy<Value = String> {
    let segment = prop_oneof![Just("a"), Just("b"), Just("{}")];
    let segments = prop::collection::vec(segment, 0..4);
    (segments, prop_oneof![Just("{}"), Just("{*}"), Just("{}/")]).prop_map(|(mut all, last)| {
        all.push(last);
        let mut names = 0..;
        let mut named = |part: &str| match part {
            "a" | "b" => part.to_owned(),
            variable => variable.replace('}', &format!("v{}}}", names.next().unwrap())),
        };
        let parts: Vec<_> = all.into_iter().map(&mut named).collect();
        format!("/{}", parts.join("/"))
    })
}

fn regex_text() -> impl Strategy<Value = String> {
    let part = prop_oneof![
        Just("/a"),
        Just("/b"),
        Just("/"),
        Just("[ab]"),
        Just("(/a|/b)"),
        Just(".*"),
        Just("a?"),
        Just("(/b)?"),
        Just("a+"),
        Just("(?i:A)"),
        Just("a|/b"),
        Just("^"),
    ];
    prop::collection::vec(part, 0..5).prop_map(|parts| parts.concat())
}

fn value() -> impl Strategy<Value = ValueCondition> {
    let text = || prop_oneof![3 => Just("1"), 3 => Just("2"), 1 => Just("é")].prop_map(Into::into);
    prop_oneof![
        1 => Just(ValueCondition::Present),
        3 => text().prop_map(ValueCondition::Exact),
        1 => text().prop_map(ValueCondition::Prefix),
        1 => text().prop_map(ValueCondition::Suffix),
        1 => text().prop_map(ValueCondition::Contains),
        1 => prop_oneof![Just("1?2?"), Just("[12]")]
            .prop_map(|text| ValueCondition::Regex(text.parse().unwrap())),
    ]
}

fn conditions() -> impl Strategy<Value = Conditions> {
    let path = prop_oneof![
        1 => Just(PathCondition::Any),
        2 => path().prop_map(|path| PathCondition::Prefix(path.into())),
        2 => path().prop_map(|path| PathCondition::Exact(path.into())),
        2 => template_text().prop_map(|text| PathCondition::Template(text.parse().unwrap())),
        2 => regex_text().prop_map(|text| PathCondition::Regex(Box::new(text.parse().unwrap()))),
    ];
    let methods = prop_oneof![
        3 => Just(vec![]),
        1 => Just(vec!["GET"]),
        1 => Just(vec!["GET", "POST"]),
    ];
    let name = || name_of_value().prop_map(Into::into);
    let header = (name(), value(), prop::bool::weighted(0.2));
    let header = header.prop_map(|(name, value, invert)| HeaderCondition {
        name,
        value,
        invert,
    });
    let query = (name(), value()).prop_map(|(name, value)| QueryCondition { name, value });
    let headers = prop::collection::vec(header, 0..3);
    let query = prop_oneof![2 => Just(vec![]), 1 => prop::collection::vec(query, 1..3)];
    let ranges = ["10.0.0.0/8", "10.0.0.0/16", "10.1.0.0/16", "::/0"]
        .map(|it| it.parse::<crate::Network>().unwrap());
    let clients = prop::option::weighted(0.2, prop::sample::subsequence(ranges.to_vec(), 1..3));
    let all = (
        path,
        methods,
        headers,
        query,
        prop::bool::weighted(0.1),
        clients,
    );
    all.prop_map(
        |(path, methods, headers, query, grpc, clients)| Conditions {
            client_ips: clients.as_deref().map(crate::NetworkSet::new),
            parts: Box::default(),
            path,
            methods: methods.into_iter().map(Into::into).collect(),
            headers: headers.into(),
            query: query.into(),
            grpc,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, ..ProptestConfig::default() })]

    #[test]
    fn the_index_finds_what_a_linear_scan_finds(
        mut table in prop::collection::vec(conditions(), 0..48),
        is_one_path in any::<bool>(),
        requests in prop::collection::vec(
            (target(), prop_oneof![Just("GET"), Just("POST"), Just("PUT")], headers()),
            1..8,
        ),
    ) {
        if is_one_path {
            // Put all routes into one bucket.
            table.iter_mut().for_each(|it| it.path = PathCondition::Any);
            // Drop the routes that would shadow all later ones.
            table.retain(|it| !it.is_path_only());
        }
        let covering = |at: usize| (0..at).find(|by| table[*by].covers(&table[at]));
        let covered = (0..table.len()).filter_map(|at| Some((at, covering(at)?)));
        let covered: Vec<_> = covered.collect();
        // Several conditions on one value may contradict each other, so that no request exposes the
        // shadowing.
        let is_plain = |it: &Conditions| it.headers.len() < 2 && it.query.len() < 2;
        let all_plain = table.iter().all(is_plain);
        let table = host("h", &["*"], table);
        let unreachable = table.unreachable();
        if all_plain {
            prop_assert_eq!(&unreachable, &covered);
        }
        for (target, method, headers) in requests {
            with_view(&target, method, &headers, |request| {
                let linear = table
                    .routes()
                    .position(|(conditions, _)| conditions.check(request).is_ok());
                let found = table.route(request).map(|route| route.index);
                prop_assert_eq!(found, linear);
                // A route reported as unreachable never matches.
                prop_assert!(!unreachable.iter().any(|(index, _)| Some(*index) == linear));
                Ok(())
            })?;
        }
    }

    #[test]
    fn host_lookup_agrees_with_a_linear_scan(
        domains in prop::collection::btree_set(
            "((\\*\\.)?[ab](\\.[ab]){0,3}|[ab](\\.[ab]){0,3}\\.\\*|\\*)(:[12])?", 0..16,
        ),
        requested in "[ab](\\.[ab]){0,4}(:[123]?)?",
    ) {
        let domains: Vec<&str> = domains.iter().map(String::as_str).collect();
        let hosts: Vec<_> = domains.iter().map(|it| host(it, &[it], vec![])).collect();
        let mut router = Router::new(hosts.clone());
        // Longest wins among wildcards; an exact one is longer than every wildcard that matches.
        let rank = |domain: &str| {
            let (name, port) = domain.split_once(':').unwrap_or((domain, ""));
            let is_suffix = name.starts_with("*.");
            (!name.contains('*'), is_suffix, name.len(), !port.is_empty())
        };
        let (name, port) = split_host(&requested).unwrap();
        let mut matching: Vec<&str> = domains
            .iter()
            .copied()
            .filter(|it| it.parse::<Authority>().unwrap().matches(&name, port))
            .collect();
        matching.sort_by_key(|domain| rank(domain));
        // After removing the best match, the next best is found.
        while let Some(best) = matching.pop() {
            let found = router.virtual_host(&requested).map(|host| host.name().to_string());
            prop_assert_eq!(found.as_deref(), Some(best));
            let at = domains.iter().position(|domain| *domain == best).unwrap();
            router.remove(&hosts[at]);
        }
        prop_assert!(router.virtual_host(&requested).is_none());
    }
}
