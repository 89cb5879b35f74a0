//! What a virtual host or route overrides: access logs, trace sampling and escaped slashes.

use proxy_config::{parse_documents, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use crate::{BASE, compiled, set, texts, with};

fn host(fields: &str) -> String {
    format!(
        "{{kind: VirtualHost, name: shop, domains: [shop.test], {fields}, \
         routes: [{{match: {{path_prefix: /a}}, to: a, access_log: off}}, {{to: b}}]}}"
    )
}

#[test]
fn only_defaults_define_logs() {
    let defaults = |logs: &str| format!("{{kind: Defaults, access_log: {logs}}}");
    for (text, part) in [
        (host("access_log: {path: /tmp/a.log}"), "unknown field"),
        (host("access_log: {format: envoy}"), "unknown field"),
        (host("access_log: /tmp/a.log"), "in Defaults"),
        (host("access_log: {logs: []}"), "the list is empty"),
        (host("tracing: {otlp: 'http://a.test'}"), "unknown field"),
        (defaults("{mode: opt_in}"), "give it a `name`"),
        (
            defaults("[{name: a}, {name: a, format: envoy}]"),
            "[1].name",
        ),
    ] {
        let errors = texts(&parse_documents("test", &text).unwrap_err());
        assert!(errors[0].contains(part), "{text}: {errors:?}");
    }
}

#[test]
fn warnings_explain_and_expect_follow_the_overrides() {
    let fields = "access_log: {logs: [x]}, tracing: {sample_percent: 5}, escaped_slashes: keep, \
                  expect: [{get: /b%2Fc, to: b}, {get: /a%2Fc, status: 400}]";
    let config = with(&set(BASE), &host(fields));
    let warnings = texts(&validate_config(&config).unwrap().warnings()).concat();
    assert!(warnings.contains("no log named `x`") && warnings.contains("no collector"));
    for (path, part) in [
        ("/a", "access log: none"),
        ("/a", "tracing samples 5%"),
        ("/b%2Fc", "access log: all to x"),
        ("/a%2Fc", "could evade a route"),
    ] {
        let request = ExplainRequest::get(&format!("http://shop.test{path}")).unwrap();
        let text = explain(&compiled(&config).config, &request, &|_, _| {
            EndpointHealth::default()
        });
        assert!(text.to_string().contains(part), "{text}");
    }
    let refusing = with(&config, &host(&fields.replace("keep", "refuse")));
    let errors = texts(&validate_config(&refusing).unwrap_err());
    assert!(errors[0].contains("/b%2Fc gets a 400"), "{errors:?}");
}
