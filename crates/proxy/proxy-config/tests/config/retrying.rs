//! Retries and route timeouts.

use std::time::Duration;

use proxy_config::compiled::{Defaults, PolicySource};
use proxy_config::parse_documents;
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, Explanation, explain};

use crate::{BASE, compiled, set, texts, with};

fn host(fields: &str) -> String {
    format!("{{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{{{fields}}}]}}")
}

fn explained(fields: &str) -> Explanation {
    let config = compiled(&with(&set(BASE), &host(fields))).config;
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    explain(&config, &request, &|_, _| EndpointHealth::default())
}

#[test]
fn validates_retries_and_timeouts() {
    for (fields, part) in [
        (
            "to: a, retry: {when: [retriable-status-codes]}",
            "retry.status_codes: required by `retriable-status-codes`; list at least one",
        ),
        (
            "to: a, retry: {when: [5xx], status_codes: [429]}",
            "retry.status_codes: has no effect; add `retriable-status-codes` to `when`",
        ),
        (
            "to: a, retry: {when: [retriable-headers]}",
            "retry.headers: required by `retriable-headers`",
        ),
        (
            "to: a, retry: {when: [retriable-status-codes], status_codes: [100]}",
            "retry.status_codes[0]: invalid response status; set 200 to 599",
        ),
        (
            "to: a, retry: {when: [retriable-headers], headers: [{name: x}]}",
            "retry.headers[0]: a header condition needs exactly one matcher",
        ),
        (
            "to: a, retry: {when: [5xx], back_off: {base: 1s, max: 500ms}}",
            "retry.back_off.max: shorter than `base`",
        ),
        (
            "to: a, retry: {when: [5xx], back_off: {max: 20ms}}",
            "retry.back_off.max: shorter than `base`",
        ),
        (
            "to: a, retry: {when: [5xx], back_off: {base: 0s}}",
            "retry.back_off.base: duration is zero",
        ),
        (
            "to: a, retry: {when: [unavailible]}",
            "retry.when[0]: unknown value `unavailible`; did you mean `unavailable`?",
        ),
        (
            "to: a, max_stream_duration: 0s",
            "max_stream_duration: duration is zero; set more than 0s",
        ),
        (
            "respond: {status: 200}, idle_timeout: 1s",
            "idle_timeout: applies only to routes that forward",
        ),
    ] {
        let errors = texts(&parse_documents("in", &host(fields)).unwrap_err());
        let is_reported = |error: &String| error.contains(&format!("routes[0].{part}"));
        assert!(
            errors.iter().any(is_reported),
            "{errors:#?}\nshould have {part}"
        );
    }
}

#[test]
fn explains_every_retry_condition() {
    let words = "connect-failure, refused-stream, reset, 5xx, gateway-error, retriable-4xx, \
                 envoy-ratelimited, cancelled, deadline-exceeded, resource-exhausted, internal, \
                 unavailable";
    let explanation = explained(&format!(
        "to: a, retry: {{when: [{words}, retriable-status-codes, retriable-headers], \
         status_codes: [429], headers: [{{name: x-again, present: true}}], times: 3, \
         back_off: {{base: 10ms}}, retry_after: 5s, non_idempotent: true}}"
    ));
    let line = format!(
        "\nretry up to 3 times on {words}, status 429, header x-again present, backoff 10ms to 100ms, retry-after up to 5s, including non-idempotent methods (from the route)\n"
    );
    assert!(explanation.to_string().contains(&line), "{explanation}");
    let json = serde_json::to_string(&explanation).unwrap();
    assert!(
        json.contains(r#""back_off":["10ms","100ms"],"retry_after":"5s","non_idempotent":true"#)
    );
    assert_eq!(
        serde_json::from_str::<Explanation>(&json).unwrap(),
        explanation
    );
    let retry = explanation.chosen.unwrap().retry.unwrap();
    assert_eq!(retry.source, PolicySource::Route);
}

#[test]
fn route_timeouts_are_explained_and_default_to_none() {
    let text = explained("to: a, idle_timeout: 1m, max_stream_duration: 10m").to_string();
    assert!(
        text.contains(
            "\ntimeout 5m for the response head\nidle timeout 1m\nmax stream duration 10m\n"
        ),
        "{text}"
    );
    let never = explained("to: a, idle_timeout: 0s").to_string();
    assert!(never.contains("\nno idle timeout\n"), "{never}");
    let plain = explained("to: a").chosen.unwrap();
    assert_eq!(
        (plain.idle_timeout, plain.max_stream_duration),
        (None, None)
    );
    let usual = Defaults::default().stream_idle_timeout;
    assert_eq!(usual, Duration::from_secs(300));
}
