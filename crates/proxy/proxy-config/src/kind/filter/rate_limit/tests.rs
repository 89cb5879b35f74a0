//! Tests of the spellings, errors and summary of a rate limit.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::compiled::TargetNode;
use crate::{parse_documents, validate_config};

/// The summary of the compiled limit, or the errors.
fn compile(settings: &str) -> Result<String, String> {
    let yaml = format!(
        "{{ kind: Listener, name: web, bind: ':8080', protocol: http, \
         filters: [{{ rate_limit: {{ {settings} }} }}] }}"
    );
    let resources = parse_documents("test", &yaml).map_err(|errors| errors[0].to_string())?;
    let exported = parse_documents("export", &resources[0].to_yaml()).unwrap();
    assert_eq!(exported, resources);
    let target = TargetNode {
        node: "test".parse().unwrap(),
        labels: BTreeMap::new(),
        proxy_ip: Ipv4Addr::LOCALHOST.into(),
    };
    let validated = validate_config(&resources.into_iter().collect()).unwrap();
    let config = validated.compile(&target, None, Default::default()).config;
    Ok(config.filters.iter().next().unwrap().kind.to_string())
}

#[test]
fn every_form_compiles() {
    for (settings, summary) in [
        ("requests: 5, per: 60s", "5 per 1m, burst 5, on each node"),
        (
            "requests: 100, per: 1s, by: client_ip, scope: mesh",
            "100 per 1s by client_ip, burst 100, across the mesh",
        ),
        (
            "requests: 9, per: 1h, burst: 2, by: { header: X-Api-Key }, dry_run: true",
            "9 per 1h by header x-api-key, burst 2, on each node, dry run",
        ),
        (
            "requests: 1, per: 1s, by: [Route, source-ip, { claim: org.id }], scope: global",
            "1 per 1s by route and client_ip and claim org.id, burst 1, across the mesh",
        ),
        (
            "requests: 100, per: 1s, burst: 1, scope: mesh",
            "100 per 1s, burst 50, across the mesh",
        ),
        (
            "concurrent: 2, by: user, exempt: [10.0.0.0/8]",
            "2 concurrent by user on each node, except 10.0.0.0/8",
        ),
        (
            "requests: 5, per: 1m, burst: 2, plans: [{ name: a, users: [x], requests: 9 }]",
            "5 per 1m, burst 2, on each node; plan a (users: 1): 9 per 1m, burst 9, on each node",
        ),
    ] {
        assert_eq!(compile(settings).as_deref(), Ok(summary));
    }
}

#[test]
fn errors_name_the_field_and_a_remedy() {
    for (settings, expected) in [
        ("requests: 0, per: 1s, burst: 1", "requests: value is 0"),
        ("by: route", "there is no limit"),
        ("requests: 1", "missing field `per`"),
        ("concurrent: 1, burst: 2", "missing field `requests`"),
        ("concurrent: 0", "concurrent: value is 0"),
        (
            "concurrent: 1, scope: mesh",
            "scope: applies only to a rate",
        ),
        ("plans: [{ name: a, concurrent: 1 }]", "has no condition"),
        ("plans: [{ name: a, users: [x] }]", "has no limit"),
        (
            "plans: [{ name: a, users: [x], requests: 1 }]",
            "plans[0]: missing field `per`",
        ),
        ("requests: 1, per: 0s", "per: duration is zero"),
        ("requests: 1, per: 1s, burst: 0", "burst: value is 0"),
        ("requests: 1, per: 1d, burst: 400", "more than 365 days"),
        ("requests: 1, per: 1s, by: tenant", "`{ header: NAME }`"),
        ("requests: 1, per: 1s, by: {}", "by: needs exactly one"),
        (
            "requests: 1, per: 1s, by: { header: a, claim: b }",
            "use a list",
        ),
        (
            "requests: 1, per: 1s, by: [route, { claim: '' }]",
            "by[1].claim: invalid claim name",
        ),
        (
            "requests: 1, per: 1s, by: [route, route]",
            "`route` is given twice",
        ),
    ] {
        let error = compile(settings).unwrap_err();
        assert!(error.contains(expected), "{settings}: {error}");
    }
}
