//! Tests of how many routes a lookup evaluates in a large table.

use super::*;

fn routes_evaluated(host: &VirtualHost, path: &str) -> usize {
    with_view(path, "GET", &Headers::default(), |view| {
        host.table.routes_evaluated(view)
    })
}

#[test]
fn lookup_cost_is_independent_of_the_number_of_routes() {
    let routes = |count: usize| {
        let conditions = (0..count).map(|at| exact(&format!("/r/{at}")));
        host("shop", &["*"], conditions.collect())
    };
    let (few, many) = (routes(1), routes(10_000));
    assert_eq!(find(&many, "/r/9999"), Some(9999));
    assert_eq!(
        (
            routes_evaluated(&few, "/r/0"),
            routes_evaluated(&many, "/r/9999")
        ),
        (1, 1)
    );
    assert_eq!(routes_evaluated(&many, "/r/none"), 0);
}

#[test]
fn templates_expressions_and_queries_are_indexed() {
    let conditions = |at: usize| {
        let query = Conditions {
            query: Box::new([QueryCondition {
                name: "v".into(),
                value: ValueCondition::Exact(at.to_string().into()),
            }]),
            ..exact("/q")
        };
        [
            template(&format!("/t/{{id}}/{at}")),
            regex(&format!("/r/{at}/[a-z]+")),
            regex(&format!(r"/s/.*-{at}")),
            query,
        ]
    };
    let table = host("h", &["*"], (0..500).flat_map(conditions).collect());
    for (target, index) in [
        ("/t/x/499", 1996),
        ("/r/499/x", 1997),
        ("/s/x-499", 1998),
        ("/q?v=499", 1999),
    ] {
        assert_eq!(find(&table, target), Some(index), "{target}");
        assert_eq!(routes_evaluated(&table, target), 1, "{target}");
    }
}

#[test]
fn routes_with_one_path_are_indexed_by_their_rarest_requirement() {
    let header = |name: &str, value: String| HeaderCondition {
        name: name.into(),
        value: ValueCondition::Exact(value.into()),
        invert: false,
    };
    let conditions = |at: usize| Conditions {
        methods: Box::new([["GET", "PUT"][at % 2].into()]),
        headers: Box::new([
            header("x-env", "prod".to_owned()),
            header("x-tenant", (at / 2).to_string()),
        ]),
        ..exact("/q")
    };
    let table = host("h", &["*"], (0..1000).map(conditions).collect());
    let requested = [("x-env", "prod"), ("x-tenant", "499")];
    let requested = requested.map(|(name, value)| (name.to_owned(), value.to_owned()));
    for (method, route) in [("GET", 998), ("PUT", 999)] {
        with_view("/q", method, &requested.to_vec(), |view| {
            assert_eq!(table.route(view).map(|route| route.index), Some(route));
            assert!(
                table.table.routes_evaluated(view) <= 2,
                "those of the tenant"
            );
        });
    }
    // The same for conditions on part of the value.
    let part = |name: &str, value: ValueCondition| HeaderCondition {
        name: name.into(),
        value,
        invert: false,
    };
    let regex = |at: usize| format!("[a-z]{at}x").parse().unwrap();
    let kinds: [&dyn Fn(usize) -> ValueCondition; 4] = [
        &|at| ValueCondition::Prefix(format!("p{at}-").into()),
        &|at| ValueCondition::Suffix(format!("-{at}s").into()),
        &|at| ValueCondition::Contains(format!("-{at}-").into()),
        &|at| ValueCondition::Regex(regex(at)),
    ];
    for (kind, requested) in kinds.iter().zip(["p499-a", "a-499s", "a-499-b", "a499x"]) {
        let headers = |at: usize| Conditions {
            headers: Box::new([part("x-tenant", kind(at))]),
            ..exact("/q")
        };
        let query = |at: usize| Conditions {
            query: Box::new([QueryCondition {
                name: "tenant".into(),
                value: kind(at),
            }]),
            ..exact("/q")
        };
        let conditions = (0..500).flat_map(|at| [headers(at), query(at)]);
        let table = host("h", &["*"], conditions.collect());
        let header = vec![("x-tenant".to_owned(), requested.to_owned())];
        for (target, headers, route) in [
            ("/q", header, 998),
            (&*format!("/q?tenant={requested}"), vec![], 999),
        ] {
            with_view(target, "GET", &headers, |view| {
                assert_eq!(table.route(view).map(|route| route.index), Some(route));
                assert_eq!(table.table.routes_evaluated(view), 1, "{requested}");
            });
        }
    }
}

#[test]
fn routes_that_differ_only_in_their_method_are_indexed() {
    let only = |method: &str| Conditions {
        methods: Box::new([method.into()]),
        ..exact("/q")
    };
    let methods = ["GET", "PUT", "POST", "PATCH", "DELETE"];
    let table = host("h", &["*"], methods.into_iter().map(only).collect());
    with_view("/q", "DELETE", &Headers::default(), |view| {
        assert_eq!(table.table.routes_evaluated(view), 1);
        assert_eq!(table.route(view).map(|route| route.index), Some(4));
    });
}

fn exact_header(name: &str, value: impl ToString, invert: bool) -> HeaderCondition {
    HeaderCondition {
        name: name.into(),
        value: ValueCondition::Exact(value.to_string().into()),
        invert,
    }
}

fn with_headers(headers: impl Into<Box<[HeaderCondition]>>) -> Conditions {
    Conditions {
        headers: headers.into(),
        ..Conditions::default()
    }
}

/// The matching route among a thousand, and the number of routes evaluated.
fn route_among_thousand(
    conditions: impl Fn(usize) -> Conditions,
    target: &str,
    headers: &[(&str, &str)],
) -> (Option<usize>, usize) {
    let table = host("h", &["*"], (0..1000).map(conditions).collect());
    let to_owned = |(name, value): &(&str, &str)| (name.to_string(), value.to_string());
    with_view(
        target,
        "GET",
        &headers.iter().map(to_owned).collect(),
        |view| (table.table.find(view), table.table.routes_evaluated(view)),
    )
}

#[test]
fn routes_with_distinct_names_are_found_by_the_names_in_the_request() {
    let by_header = |at| with_headers([exact_header(&format!("x-{at}"), 1, false)]);
    let requested = [("accept", "1"), ("x-3", "0"), ("x-900", "1")];
    assert_eq!(
        route_among_thousand(by_header, "/", &requested),
        (Some(900), 1)
    );
    let by_query = |at| Conditions {
        query: Box::new([QueryCondition {
            name: format!("p{at}").into(),
            value: ValueCondition::Exact("1".into()),
        }]),
        ..Conditions::default()
    };
    let target = "/?p3=0&p3=1&%70900=1&p900=1";
    assert_eq!(route_among_thousand(by_query, target, &[]), (Some(900), 1));
}

#[test]
fn absent_headers_are_not_looked_up() {
    struct Nothing;
    impl crate::Headers for Nothing {
        fn value(&self, name: &str) -> Option<std::borrow::Cow<'_, str>> {
            panic!("looked up {name}")
        }

        fn names(&self, _: &mut dyn FnMut(&str)) {}
    }
    let conditions =
        (0..100).map(|at| with_headers([exact_header(&format!("x-{}", at / 10), at, false)]));
    let table = host("h", &["*"], conditions.collect());
    with_view("/", "GET", &vec![], |view| {
        let headers = &Nothing;
        assert!(table.route(&RequestView { headers, ..*view }).is_none());
    });
}

#[test]
fn shared_requirements_are_indexed_in_combination() {
    let cube = |at| {
        let digits = [("x", at / 100), ("y", at / 10 % 10), ("z", at % 10)];
        with_headers(digits.map(|(name, digit)| exact_header(name, digit, false)))
    };
    let requested = [("x", "9"), ("y", "8"), ("z", "9")];
    assert_eq!(route_among_thousand(cube, "/", &requested), (Some(989), 1));
}

#[test]
fn routes_with_one_expression_are_indexed_by_other_requirements() {
    let tenants = |at| Conditions {
        headers: Box::new([exact_header("x-tenant", at, false)]),
        ..regex("/[a-z]+")
    };
    let requested = [("x-tenant", "999")];
    assert_eq!(
        route_among_thousand(tenants, "/shop", &requested),
        (Some(999), 1)
    );
    assert_eq!(route_among_thousand(tenants, "/7", &requested), (None, 0));
}

#[test]
fn inverted_conditions_are_evaluated_only_if_the_header_is_present() {
    let not = |at| with_headers([exact_header("x-tenant", at, true)]);
    assert_eq!(route_among_thousand(not, "/", &[]), (None, 0));
    assert_eq!(
        route_among_thousand(not, "/", &[("x-tenant", "0")]),
        (Some(1), 2)
    );
}

#[test]
fn a_long_value_evaluates_no_more_routes() {
    let cookie = |at| {
        with_headers([HeaderCondition {
            name: "cookie".into(),
            value: ValueCondition::Contains(format!("tenant={at};").into()),
            invert: false,
        }])
    };
    let long = format!("{}tenant=999; a=b", "other=1; ".repeat(500));
    assert_eq!(
        route_among_thousand(cookie, "/", &[("cookie", &long)]),
        (Some(999), 1)
    );
}

#[test]
fn index_depth_is_bounded() {
    let shared = |_| (0..5000).map(|at| exact_header(&format!("x-{at}"), 1, false));
    let conditions = (0..4).map(|at| with_headers(shared(at).collect::<Vec<_>>()));
    let table = host("h", &["*"], conditions.collect());
    let all = (0..5000).map(|at| (format!("x-{at}"), "1".to_owned()));
    with_view("/", "GET", &all.collect(), |view| {
        assert_eq!(table.table.find(view), Some(0));
    });
}

#[test]
fn routes_behind_a_failing_expression_are_skipped() {
    let routes = |at| {
        let agent = HeaderCondition {
            name: "agent".into(),
            value: ValueCondition::Regex("[a-z]+".parse().unwrap()),
            invert: false,
        };
        with_headers([agent, exact_header("x-tenant", at, true)])
    };
    assert_eq!(
        route_among_thousand(routes, "/", &[("agent", "7"), ("x-tenant", "0")]),
        (None, 0)
    );
}

#[test]
fn a_rare_method_does_not_defeat_the_value_index() {
    let routes = |at: usize| Conditions {
        methods: Box::new([if at % 20 == 19 {
            "GET".into()
        } else {
            format!("M{}", at % 20).into()
        }]),
        ..with_headers([
            exact_header("x", at / 100, false),
            exact_header("y", at / 20 % 5, false),
        ])
    };
    assert_eq!(
        route_among_thousand(routes, "/", &[("x", "9"), ("y", "4")]),
        (Some(999), 1)
    );
}
