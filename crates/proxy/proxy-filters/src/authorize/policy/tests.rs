//! Tests of rule evaluation.

use std::rc::Rc;

use http::Method;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proxy_config::filter::FilterKind;
use serde_json::json;

use super::*;
use crate::testing::{TestRequest, compile_filter};

fn denial_of(settings: &str, request: &TestRequest) -> Option<String> {
    let filter = compile_filter(&format!("authorize: {settings}"), "");
    let FilterKind::Authorize(settings) = &filter.kind else {
        panic!("{filter:?}");
    };
    denial(settings, request.client_ip, Some(request)).map(str::to_owned)
}

fn is_match(rule: &str, request: &TestRequest) -> bool {
    denial_of(&format!("{{ deny: [{rule}] }}"), request).is_some()
}

fn get(target: &str) -> TestRequest {
    TestRequest::new(Method::GET, target, &[("x-team", "red")])
}

#[test]
fn deny_takes_precedence_and_allow_is_exclusive() {
    let settings = "{ deny: [{ path: /a/x }, { name: second, path: /a/y }], \
                    allow: [{ path_prefix: /a }] }";
    let denial = |path| denial_of(settings, &get(path));
    assert_eq!(denial("/a/z"), None);
    assert_eq!(denial("/a/x").unwrap(), "deny[0]");
    assert_eq!(denial("/a/y").unwrap(), "second");
    assert_eq!(denial("/b").unwrap(), "no allow rule matches");
}

#[test]
fn an_empty_allow_list_denies_everything() {
    assert!(denial_of("{ deny: [{ path: /x }], allow: [] }", &get("/")).is_some());
}

#[test]
fn all_conditions_of_a_rule_must_hold() {
    let request = get("/pkg.Shop/Buy?v=1");
    for (rule, expected) in [
        ("{}", true),
        (
            "{ client_ips: [10.0.0.0/8, 192.0.2.0/24], methods: [GET] }",
            true,
        ),
        ("{ client_ips: [192.0.2.0/24], methods: [POST] }", false),
        ("{ client_ips: [10.0.0.0/8], methods: [GET] }", false),
        ("{ headers: [{ name: x-team, exact: red }] }", true),
        ("{ query: [{ name: v, exact: '2' }] }", false),
        ("{ grpc: pkg.Shop }", true),
        ("{ unless: { client_ips: [192.0.2.1] } }", false),
        (
            "{ unless: { client_ips: [192.0.2.1], methods: [POST] } }",
            true,
        ),
        ("{ identities: ['*'] }", false),
        ("{ claims: { sub: a } }", false),
        ("{ unless: { claims: { sub: a } } }", true),
    ] {
        assert_eq!(is_match(rule, &request), expected, "{rule}");
    }
}

#[test]
fn an_identity_matches_only_its_own_part_of_the_certificate() {
    let mut request = get("/");
    request.peer_identity = Some(PeerIdentity {
        fingerprint: String::new(),
        subject: Some("CN=db.internal".into()),
        uri_sans: vec!["spiffe://example.org/web.internal".into()],
        dns_sans: vec!["Web.Example.com".into()],
        der: Vec::new(),
    });
    for (pattern, expected) in [
        ("*", true),
        ("spiffe://example.org/web.internal", true),
        ("spiffe://example.org/web", false),
        ("spiffe://example.org/*", true),
        ("spiffe://example/*", false),
        ("web.example.com", true),
        ("*.example.com", true),
        ("*.web.example.com", false),
        ("*.ample.com", false),
        ("*.internal", false),
        ("db.internal", false),
        ("CN=db.internal", true),
    ] {
        let rule = format!("{{ identities: ['{pattern}'] }}");
        assert_eq!(is_match(&rule, &request), expected, "{pattern}");
    }
}

#[test]
fn claims_match_scalars_lists_and_scopes() {
    let mut request = get("/");
    let claims = json!({
        "name": "not admin", "scope": "read write", "groups": ["dev", 7], "admin": true,
        "realm": { "roles": ["ops"] },
    });
    request.claims = Some(Rc::new(claims.as_object().unwrap().clone()));
    for (condition, expected) in [
        ("name: not admin", true),
        ("name: admin", false),
        ("scope: write", true),
        ("scope: rea", false),
        ("groups: [ops, dev]", true),
        ("groups: 7", true),
        ("admin: true", true),
        ("admin: false", false),
        ("realm.roles: ops", true),
        ("realm: ops", false),
        ("scope: write, groups: ops", false),
    ] {
        let rule = format!("{{ claims: {{ {condition} }} }}");
        assert_eq!(is_match(&rule, &request), expected, "{condition}");
    }
}

fn rules() -> impl Strategy<Value = Vec<&'static str>> {
    const RULES: &[&str] = &[
        "{ path_prefix: /a }",
        "{ path: /a/b, methods: [POST] }",
        "{ client_ips: [192.0.2.0/24], unless: { path: /c } }",
        "{ client_ips: [10.0.0.0/8] }",
    ];
    prop::collection::vec(prop::sample::select(RULES), 0..3)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn a_request_passes_if_it_is_allowed_and_not_denied(
        allow in rules(),
        deny in rules(),
        path in "/(a|a/b|c)",
    ) {
        let request = get(&path);
        let matches = |rules: &[&str]| rules.iter().any(|rule| is_match(rule, &request));
        let settings = format!("{{ allow: [{}], deny: [{}] }}", allow.join(","), deny.join(","));
        prop_assert_eq!(denial_of(&settings, &request).is_none(), matches(&allow) && !matches(&deny));
    }
}

#[test]
fn a_rule_on_a_withheld_claim_fails_closed() {
    for claims in [
        json!({ "_claim_names": { "groups": "src1" } }),
        json!({ "hasgroups": true }),
        json!({ "_skein_dropped": ["groups"] }),
    ] {
        let mut request = get("/");
        request.claims = claims.as_object().cloned().map(Rc::new);
        for (rules, is_denied) in [
            ("deny: [{ claims: { groups: a } }]", true),
            ("deny: [{ claims: { groups.inner: a } }]", true),
            ("allow: [{ claims: { groups: a } }]", true),
            ("allow: [{ unless: { claims: { groups: a } } }]", true),
            ("deny: [{ claims: { groups2: a } }]", false),
            ("deny: [{ path: /other, claims: { groups: a } }]", false),
            ("allow: [{ claims: { groups: a } }, { path: / }]", false),
        ] {
            let denial = denial_of(&format!("{{ {rules} }}"), &request);
            assert_eq!(
                denial.as_deref(),
                is_denied.then_some(UNKNOWN_CLAIM),
                "{rules}"
            );
        }
    }
}
