//! Header mutations.

use proxy_config::parse_documents;

use crate::texts;

/// The diagnostics of a route with these fields.
fn errors(fields: &str) -> Vec<String> {
    let text =
        format!("{{kind: VirtualHost, name: h, domains: [a], routes: [{{to: a, {fields}}}]}}");
    match parse_documents("in.yaml", &text) {
        Ok(_) => Vec::new(),
        Err(errors) => texts(&errors),
    }
}

#[test]
fn validates_header_mutations() {
    for (edits, part) in [
        (
            "request: {set: {Host: a}}",
            "headers.request.set.host: the host cannot be changed here; use `rewrite: { host",
        ),
        (
            "request: {remove: [X-Forwarded-For]}",
            "headers.request.remove[0]: `x-forwarded-for` is managed by Skein; remove it",
        ),
        (
            "response: {add: {transfer-encoding: chunked}}",
            "headers.response.add.transfer-encoding: `transfer-encoding` is managed by Skein",
        ),
        (
            "response: {add_if_absent: {Connection: close}}",
            "headers.response.add_if_absent.connection: `connection` is managed by Skein",
        ),
        (
            "request: {set: {':path': /a}}",
            "headers.request.set.:path: \":path\" is not a header name",
        ),
        (
            "request: {set: {x: \"a\\r\\nb: c\"}}",
            "headers.request.set.x: \"a\\r\\nb: c\" is not a valid header value",
        ),
        (
            "request: {set: {x: '%PROTOCOLS%'}}",
            "headers.request.set.x: `%PROTOCOLS%` is not a variable; did you mean `PROTOCOL`?",
        ),
        (
            "request: {add: {x: 'at %UPSTREAM_HOST%'}}",
            "headers.request.add.x: `%UPSTREAM_HOST%` is only available in responses; use it in",
        ),
        (
            "request: {add: {x: '%DOWNSTREAM_PEER_SUBJECT%'}}",
            "headers.request.add.x: `add` keeps the client's own value",
        ),
        (
            "request: {add_if_absent: {x: 'a %DOWNSTREAM_PEER_URI_SAN%'}}",
            "headers.request.add_if_absent.x: `add_if_absent` keeps the client's own value",
        ),
        (
            "request: {remove: [x, X]}",
            "headers.request.remove[1]: `x` is given twice; keep one of them",
        ),
        (
            "request: {replace: {x: a}}",
            "headers.request.replace: unknown field `replace`",
        ),
    ] {
        let found = errors(&format!("headers: {{{edits}}}"));
        let is_reported = |error: &String| error.contains(&format!("routes[0].{part}"));
        assert!(
            found.iter().any(is_reported),
            "{found:#?}\nshould have {part}"
        );
    }
    let many: String = (0..65).map(|at| format!("x-{at}, ")).collect();
    let found = errors(&format!("headers: {{response: {{remove: [{many}]}}}}"));
    assert!(
        found[0].contains("65 mutations, more than the limit of 64"),
        "{found:?}"
    );
    let tcp = "{kind: Listener, name: l, bind: ':1', protocol: tcp, to: a, \
               headers: {request: {remove: [x]}}}";
    let found = texts(&parse_documents("in.yaml", tcp).unwrap_err());
    assert!(
        found[0].contains("headers: applies only to http listeners"),
        "{found:?}"
    );
}

#[test]
fn header_mutations_survive_a_round_trip() {
    let text = "{kind: Cluster, name: a, endpoints: ['10.0.0.1:80'], headers: {request: {}, \
                response: {set: {X-B: '50%%', X-A: '%START_TIME%'}, remove: [Server]}}}";
    let resource = parse_documents("in.yaml", text).unwrap().remove(0);
    let canonical = String::from_utf8(resource.canonical_json()).unwrap();
    assert!(
        canonical.ends_with(
            r#""headers":{"response":{"remove":["server"],"set":{"x-a":"%START_TIME%","x-b":"50%%"}}}}"#
        ),
        "{canonical}"
    );
    let again = parse_documents("in.yaml", &canonical).unwrap().remove(0);
    assert_eq!(again, resource);
}
