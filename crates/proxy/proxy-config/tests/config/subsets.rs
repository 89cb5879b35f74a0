//! Subset load balancing.

use proxy_config::compiled::{Labels, SubsetFallback};
use proxy_config::{parse_documents, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use crate::{compiled, named, set, texts};

fn shop(route: &str, cluster: &str) -> String {
    format!(
        "{{kind: Listener, name: web, bind: ':80', protocol: http}}
---
{{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{{to: a, {route}}}]}}
---
{{kind: Cluster, name: a, {cluster}, endpoints: [
  {{address: '10.0.0.1:80', labels: {{version: v1}}}},
  {{address: '10.0.0.2:80', labels: {{version: v2}}}}]}}
"
    )
}

fn explained(route: &str, subsets: &str) -> String {
    let compiled = compiled(&set(&shop(route, &format!("subsets: {subsets}"))));
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    explain(&compiled.config, &request, &|_, _| {
        EndpointHealth::default()
    })
    .to_string()
}

#[test]
fn labels_and_subsets_are_compiled_in_order() {
    let compiled = compiled(&set(&shop(
        "subset: {version: v2}",
        "subsets: {keys: [[version], [version, stage]], fallback: any}",
    )));
    let cluster = &compiled.config.clusters[&named("a")];
    assert_eq!(
        cluster.endpoints[1].labels,
        Labels::new([("version", "v2")])
    );
    let subsets = cluster.subsets.as_ref().unwrap();
    assert_eq!(subsets.fallback, SubsetFallback::Any);
    let second: Vec<&str> = subsets.keys[1].iter().map(|name| &**name).collect();
    assert_eq!(second, ["stage", "version"]);
}

#[test]
fn explain_shows_the_subset_members() {
    let text = explained("subset: {version: v2}", "{keys: [[version]]}");
    for part in [
        "  subset: using endpoints with version=v2\n",
        "10.0.0.1:80 weight 1, version=v1: not in the subset\n",
        "10.0.0.2:80 weight 1, version=v2: unknown\n",
    ] {
        assert!(text.contains(part), "{text}\nshould have {part}");
    }
    for (fallback, part) in [
        ("", "no endpoint has version=v3, and there is no fallback\n"),
        (
            ", fallback: any",
            "no endpoint has version=v3: falling back to all endpoints\n",
        ),
        (
            ", fallback: default, default: {version: v1}",
            "no endpoint has version=v3: falling back to endpoints with version=v1\n",
        ),
    ] {
        let subsets = format!("{{keys: [[version]]{fallback}}}");
        let text = explained("subset: {version: v3}", &subsets);
        assert!(text.contains(part), "{text}\nshould have {part}");
    }
}

#[test]
fn rejects_a_subset_that_the_cluster_does_not_define() {
    let text = shop("subset: {stage: prod}", "subsets: {keys: [[version]]}");
    let errors = validate_config(&set(&text)).expect_err("there is no such list");
    let found = texts(&errors);
    let part = "routes[0].subset: Cluster/a has no subset key [stage]; add this list";
    assert!(found.len() == 1 && found[0].contains(part), "{found:?}");
}

#[test]
fn targets_of_a_split_have_subsets_of_their_own() {
    let shop = |to: &str| {
        let shop = shop(
            "subset: {stage: prod}",
            "subsets: {keys: [[stage, version], [stage]]}",
        );
        shop.replace("to: a", &format!("to: {to}"))
    };
    let resources = set(&shop(
        "[{cluster: a, subset: {version: v2}}, {cluster: a, weight: 8, subset: {version: v1}}, \
         {cluster: a}]",
    ));
    let compiled = compiled(&resources);
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    let explanation = explain(&compiled.config, &request, &|_, _| {
        EndpointHealth::default()
    });
    let targets = explanation.chosen.unwrap().targets;
    let shares: Vec<_> = targets
        .iter()
        .map(|target| (target.weight, target.subset.as_deref().unwrap()))
        .collect();
    // The route's labels apply to every target.
    assert_eq!(
        shares,
        [
            (1, "no endpoint has stage=prod, and there is no fallback"),
            (
                8,
                "no endpoint has stage=prod, version=v1, and there is no fallback"
            ),
            (
                1,
                "no endpoint has stage=prod, version=v2, and there is no fallback"
            ),
        ]
    );
    // The map form is canonical where it suffices; the list form survives a round trip.
    for (written, kept) in [
        (
            "[{cluster: b, weight: 3}, {cluster: a}]",
            r#""to":{"a":1,"b":3}"#,
        ),
        ("[{cluster: a, weight: 7}]", r#""to":"a""#),
        (
            "[{cluster: a, weight: 7, subset: {v: '1'}}]",
            r#""to":[{"cluster":"a","subset":{"v":"1"},"weight":1}]"#,
        ),
    ] {
        let resources = parse_documents("in.yaml", &shop(written)).unwrap();
        let json = String::from_utf8(resources[1].canonical_json()).unwrap();
        assert!(json.contains(kept), "{json}");
        let again = parse_documents("in.json", &json).unwrap();
        assert_eq!(again[0].canonical_json(), json.as_bytes());
    }
    let errors = parse_documents("in.yaml", &shop("[{cluster: a}, {cluster: a, weight: 2}]"));
    let found = texts(&errors.unwrap_err());
    let part = "routes[0].to: a cluster is listed twice with the same subset; add up the weights";
    assert!(found[0].contains(part), "{found:?}");
    let errors = validate_config(&set(&shop("[{cluster: a, subset: {zone: x}}]")))
        .expect_err("no such list");
    let part = "routes[0].to: Cluster/a has no subset key [stage, zone]";
    let found = texts(&errors);
    assert!(found[0].contains(part), "{found:?}");
}

#[test]
fn validates_subsets() {
    for (cluster, part) in [
        (
            "subsets: {keys: []}",
            "subsets.keys: out of range; set 1 to 8",
        ),
        (
            "subsets: {keys: [[]]}",
            "subsets.keys[0]: not a list of distinct label names",
        ),
        (
            "subsets: {keys: [[a, a]]}",
            "subsets.keys[0]: not a list of distinct label names",
        ),
        (
            "subsets: {keys: [[a, b], [b, a]]}",
            "subsets.keys[1]: these labels are given twice",
        ),
        (
            "subsets: {keys: [[a]], fallback: default}",
            "subsets.default: `fallback: default` and the labels",
        ),
        (
            "subsets: {keys: [[a]], default: {a: b}}",
            "subsets.default: `fallback: default` and the labels",
        ),
    ] {
        let errors =
            parse_documents("in.yaml", &shop("", cluster)).expect_err("the input is invalid");
        let found = texts(&errors);
        assert!(
            found.len() == 1 && found[0].contains(part),
            "{found:?} should have {part}"
        );
    }
    let endpoints: Vec<String> = (0..65)
        .map(|n| format!("{{address: '10.0.0.{n}:80', labels: {{v: '{n}'}}}}"))
        .collect();
    let many = |balance: &str| {
        let endpoints = endpoints.join(", ");
        let text = format!(
            "{{kind: Cluster, name: a, balance: {balance}, subsets: {{keys: [[v]]}}, \
             endpoints: [{endpoints}]}}"
        );
        parse_documents("in.yaml", &text)
    };
    let found = texts(&many("maglev").expect_err("too many tables"));
    let part = "the endpoints have 65 combinations of these labels, and `maglev` supports 64";
    assert!(found[0].contains(part), "{found:?}");
    assert!(many("random").is_ok());
}
