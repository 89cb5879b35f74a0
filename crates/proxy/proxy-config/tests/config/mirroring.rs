//! Request mirroring.

use proxy_config::{parse_documents, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};
use proxy_inspect::graph::graph;

use crate::{BASE, compiled, set, texts, with, without};

fn host(fields: &str) -> String {
    format!("{{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{{{fields}}}]}}")
}

#[test]
fn validates_mirrors() {
    for (fields, part) in [
        (
            "redirect: {path: /x}, mirror: [{to: a}]",
            "mirror: applies only to routes that forward; remove it, or set `to`",
        ),
        (
            "to: a, mirror: [{to: b}, {to: b, percent: 1}]",
            "mirror[1]: `b` is given twice; keep one of them",
        ),
        (
            "to: a, mirror: [{to: b, percent: 100.5}]",
            "mirror[0].percent: `100.5` is not a percentage; set 0 to 100",
        ),
        (
            "to: a, mirror: [{to: b, percent: nan}]",
            "mirror[0].percent: `NaN` is not a percentage",
        ),
        (
            "to: a, mirror: [{to: b, percent: a}]",
            "mirror[0].percent: expected a number",
        ),
        (
            "to: a, mirror: [{to: b}, {to: c}, {to: d}, {to: e}, {to: f}]",
            "mirror: more than 4 entries; remove some",
        ),
    ] {
        let errors = texts(&parse_documents("in", &host(fields)).unwrap_err());
        let is_reported = |error: &String| error.contains(&format!("routes[0].{part}"));
        assert!(
            errors.iter().any(is_reported),
            "{errors:#?}\nshould have {part}"
        );
    }
    let unknown = with(&set(BASE), &host("to: a, mirror: [{to: aa}]"));
    let errors = texts(&validate_config(&unknown).unwrap_err());
    let expected =
        "VirtualHost/shop: routes[0].mirror[0].to: there is no Cluster `aa`; did you mean";
    assert!(errors[0].contains(expected), "{errors:?}");
    // A mirror counts as a reference to its cluster.
    let used = validate_config(&with(&set(BASE), &host("to: a, mirror: [{to: b}]"))).unwrap();
    let without = without(used.resources(), proxy_config::Kind::Cluster, "b");
    let errors = texts(&used.next(&without).unwrap_err());
    assert!(
        errors[0].contains("mirror[0].to: there is no Cluster `b`"),
        "{errors:?}"
    );
}

#[test]
fn mirrors_are_explained_and_graphed() {
    let text = host("to: a, mirror: [{to: b, percent: 0.5, keep_host: true}, {to: c}]")
        + "\n---\n{kind: Cluster, name: c, endpoints: [10.0.0.3:80]}";
    let config = compiled(&with(&set(BASE), &text)).config;
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    let explanation = explain(&config, &request, &|_, _| EndpointHealth::default());
    let chosen = explanation.chosen.as_ref().unwrap();
    assert_eq!(chosen.mirror, ["0.5 % to b, host kept", "100 % to c"]);
    assert!(
        explanation
            .to_string()
            .contains("\nmirror 0.5 % to b, host kept\nmirror 100 % to c\ncluster a: 100.0 %")
    );
    let graph = graph(&config);
    let labels: Vec<_> = graph
        .edges
        .iter()
        .filter(|edge| edge.from == "route:default/shop/0")
        .map(|edge| (&*edge.to, &*edge.label, edge.is_side_call))
        .collect();
    assert_eq!(
        labels,
        [
            ("cluster:default/a", "", false),
            ("cluster:default/b", "mirror 0.5 %", true),
            ("cluster:default/c", "mirror 100 %", true)
        ]
    );
    let resource = parse_documents(
        "in",
        &host("to: a, mirror: [{to: b, percent: 0.5}, {to: c}]"),
    );
    let json = String::from_utf8(resource.unwrap()[0].canonical_json()).unwrap();
    assert!(
        json.ends_with(r#""mirror":[{"to":"b","percent":0.5},{"to":"c"}]}]}"#),
        "{json}"
    );
}
