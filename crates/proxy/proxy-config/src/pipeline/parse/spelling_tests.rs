//! Tests of real-world input: alternative spellings, other proxies' field names, pasted text.

use proxy_syntax::{decode_text, parse_settings};

use super::*;
use crate::pipeline::parse::put::parse_put;

const CLUSTER: &str = "kind: Cluster\nname: a\nendpoints: [10.0.0.1:80]\n";
const LISTENER: &str = "kind: Listener\nname: a\nbind: ':80'\n";
const HOST: &str = "kind: VirtualHost\nname: a\ndomains: [a]\nroutes:\n- to: a\n  ";
const KEY: &str = "/skein/config/default/Cluster/a";

fn read(text: &str) -> Resource {
    let read = parse_documents("in", text);
    read.unwrap_or_else(|errors| panic!("{text}: {errors:?}"))
        .remove(0)
}

fn lines(errors: Vec<Diagnostic>) -> String {
    let lines: Vec<_> = errors.iter().map(ToString::to_string).collect();
    lines.join("\n")
}

fn errors(text: &str) -> String {
    lines(parse_documents("in", text).expect_err(text))
}

/// A base document, a field as people write it, and its canonical spelling.
const SPELLINGS: [(&str, &str, &str); 20] = [
    (CLUSTER, "connect_timeout: 0.25s", "connect_timeout: 250ms"),
    (CLUSTER, "prefer_zone: True", "prefer_zone: true"),
    (CLUSTER, "prefer_zone: 'yes'", "prefer_zone: true"),
    (CLUSTER, "prefer_zone: OFF", "prefer_zone: false"),
    (CLUSTER, "balance: ROUND_ROBIN", "balance: round_robin"),
    (CLUSTER, "balance: roundrobin", "balance: round_robin"),
    (CLUSTER, "balance: Least-Request", "balance: least_request"),
    (CLUSTER, "http: HTTP/2", "http: h2"),
    (CLUSTER, "panic_threshold: 30%", "panic_threshold: 30"),
    (
        CLUSTER,
        "limits: {connections: 1e+06, pending: 10_000}",
        "limits: {connections: 1000000, pending: 10000}",
    ),
    (
        CLUSTER,
        "limits: {retries: 5.0, pending: 0x10}",
        "limits: {retries: 5, pending: 16}",
    ),
    (
        CLUSTER,
        "tls: {minimum_version: TLSv1.3}",
        "tls: {minimum_version: TLSv1_3}",
    ),
    (CLUSTER, "schema: '1'", "schema: 1"),
    (
        HOST,
        "retry: {times: \"2\", when: [CONNECT_FAILURE, 5XX]}",
        "retry: {times: 2, when: [connect-failure, 5xx]}",
    ),
    (
        HOST,
        "max_request_body: 1.5 MiB",
        "max_request_body: 1536KiB",
    ),
    (HOST, "match: {methods: [get]}", "match: {methods: [GET]}"),
    (
        HOST,
        "mirror: [{to: b, percent: '0.5%'}]",
        "mirror: [{to: b, percent: 0.5}]",
    ),
    (
        LISTENER,
        "protocol: HTTP\nproxy_protocol: Optional",
        "protocol: http\nproxy_protocol: optional",
    ),
    (
        "kind: Listener\nname: a\nprotocol: http\n",
        "bind: '8080'",
        "bind: ':8080'",
    ),
    (
        "name: a\nendpoints: [10.0.0.1:80]\n",
        "kind: cluster",
        "kind: Cluster",
    ),
];

#[test]
fn an_unambiguous_spelling_is_stored_in_the_canonical_form() {
    for (base, written, canonical) in SPELLINGS {
        let resource = read(&format!("{base}{written}"));
        let stored = resource.canonical_json();
        assert_eq!(
            stored,
            read(&format!("{base}{canonical}")).canonical_json(),
            "{written}"
        );
        assert_eq!(parse_value(&resource.key(), &stored).unwrap(), resource);
    }
}

#[test]
fn spellings_that_older_nodes_cannot_read_are_not_valid_in_the_store() {
    for (kind, fields) in [
        ("Cluster", r#""connect_timeout":"0.25s""#),
        ("Cluster", r#""prefer_zone":"no""#),
        ("Cluster", r#""balance":"LEAST_REQUEST""#),
        ("Cluster", r#""limits":{"pending":"2"}"#),
        ("Cluster", r#""schema":"1""#),
        ("Defaults", r#""max_request_body":"1024""#),
        ("Listener", r#""bind":"80","protocol":"http""#),
        (
            "Listener",
            r#""bind":":80","protocol":"http","proxy_protocol":"OPTIONAL""#,
        ),
        (
            "VirtualHost",
            r#""domains":["a"],"routes":[{"to":"a","match":{"methods":["get"]}}]"#,
        ),
    ] {
        let key = format!("/skein/config/default/{kind}/default");
        let more = if kind == "Cluster" {
            r#","service":"a""#
        } else {
            ""
        };
        let value = format!(r#"{{"kind":"{kind}","name":"default",{fields}{more}}}"#);
        assert!(parse_value(&key, value.as_bytes()).is_err(), "{value}");
        let resource = parse_put(&key, value.as_bytes()).unwrap();
        assert_eq!(
            parse_value(&key, &resource.canonical_json()).unwrap(),
            resource
        );
    }
}

#[test]
fn an_ambiguous_value_is_rejected_with_the_cause() {
    for (field, cause) in [
        ("limits: {pending: '1,000'}", "decimals or thousands"),
        ("limits: {pending: 1.000}", "decimals or thousands"),
        ("limits: {pending: 2.5}", "expected a whole number"),
        ("limits: {pending: 50%}", "expected a whole number"),
        ("connect_timeout: {seconds: 5}", "write a duration as 5s"),
        ("tls: true", "write `tls: {}`"),
    ] {
        let found = errors(&format!("{CLUSTER}{field}"));
        assert!(found.contains(cause), "{found}");
    }
}

#[test]
fn suggests_skeins_field_for_those_of_other_proxies() {
    for (base, field, remedy) in [
        (CLUSTER, "lb_policy: ROUND_ROBIN", "here it is `balance`"),
        (CLUSTER, "lbPolicy: ROUND_ROBIN", "here it is `balance`"),
        (CLUSTER, "health_checks: []", "here it is `probe`"),
        (CLUSTER, "circuit_breakers: {}", "here it is `limits`"),
        (CLUSTER, "maxconn: 5", "here it is `limits.connections`"),
        (
            CLUSTER,
            "probe: {tcp: true, inter: 2s}",
            "here it is `every`",
        ),
        (
            CLUSTER,
            "num_retries: 2",
            "`routes.retry.times` in kind VirtualHost",
        ),
        (
            CLUSTER,
            "balance: leastconn",
            "the closest is `least_request`",
        ),
        (CLUSTER, "protocol: https", "`tls: {}` adds TLS"),
        (
            CLUSTER,
            "tls: {insecure_skip_verify: true}",
            "as `pinned_sha256`",
        ),
        (CLUSTER, "spec: {}", "beside `kind`"),
        (HOST, "num_retries: 2", "here it is `retry.times`"),
        (HOST, "retry: {num_retries: 2}", "here it is `times`"),
        (HOST, "proxy_pass: b", "here it is `to`"),
        (HOST, "match: {prefix: /}", "here it is `path_prefix`"),
        (
            HOST,
            "client_max_body_size: 1m",
            "here it is `max_request_body`",
        ),
        (
            LISTENER,
            "protocol: https",
            "add `tls: { certificates: [NAME] }`",
        ),
        (
            LISTENER,
            "protocol: HTTPS",
            "add `tls: { certificates: [NAME] }`",
        ),
        (
            "kind: Cluster\nname: a\n",
            "endpoints: ['https://a:443']",
            "add `tls: {}`",
        ),
        ("", "static_resources: {}", "`skein import envoy`"),
        (
            "kind: Gateway\n",
            "apiVersion: networking.istio.io/v1",
            "`skein import istio`",
        ),
        (
            "kind: Gateway\n",
            "apiVersion: gateway.networking.k8s.io/v1",
            "`skein import gateway-api`",
        ),
    ] {
        let found = errors(&format!("{base}{field}"));
        assert!(
            found.contains(remedy) && !found.contains("did you mean"),
            "{found}"
        );
    }
}

#[test]
fn reports_copy_and_paste_damage_at_its_position() {
    for (text, cause, position) in [
        (
            CLUSTER.replace("name: ", "name:\u{a0}"),
            "a no-break space (U+00A0)",
            "2:6",
        ),
        (
            CLUSTER.replace(' ', "\u{a0}"),
            "a no-break space (U+00A0)",
            "1:6",
        ),
        (
            format!("{CLUSTER}probe:\n\u{a0}\u{a0}tcp: true"),
            "a no-break space",
            "5:1",
        ),
        (
            CLUSTER.replace("name", "na\u{200b}me"),
            "an invisible character (U+200B)",
            "2:3",
        ),
        (
            CLUSTER.replace(" a", " \u{201c}a\u{201d}"),
            "a typographic quote",
            "2:7",
        ),
        (HOST.replace("- ", "\u{2013} "), "a typographic dash", "5:1"),
        (
            format!("```yaml\n{CLUSTER}```\n"),
            "a Markdown code fence",
            "1:1",
        ),
        (format!("{CLUSTER}```\n"), "a Markdown code fence", "4:1"),
        (
            CLUSTER.replace("Cl", "\u{ff23}l"),
            "(U+FF23); replace it with `C`",
            "1:7",
        ),
        (CLUSTER.replace(" a", " \u{ff41}"), "with `a`", "2:7"),
        (format!("// note\n{CLUSTER}"), "a C-style comment", "1:1"),
        (
            format!("<<<<<<< HEAD\n{CLUSTER}"),
            "a merge conflict marker",
            "1:1",
        ),
        (
            format!("{CLUSTER}probe:\n\ttcp: true"),
            "indented with a tab",
            "5:2",
        ),
        (
            format!("{CLUSTER}balance: {{{{ .Values.lb }}}}"),
            "a template placeholder",
            "4:1",
        ),
        (
            format!("{CLUSTER}balance: ${{LB}}"),
            "a template placeholder",
            "4:1",
        ),
    ] {
        let found = errors(&text);
        assert!(
            found.contains(cause) && found.ends_with(&format!("(in:{position})")),
            "{found}"
        );
        assert_eq!(found.lines().count(), 1, "{found}");
    }
}

#[test]
fn typography_in_content_and_comments_is_kept_and_never_blamed() {
    let text = format!("{CLUSTER}# a\u{a0}note\nannotations: {{note: a\u{a0}\u{2013} b}}\n");
    assert_eq!(
        read(&text).metadata.annotations["note"],
        "a\u{a0}\u{2013} b"
    );
    let found = errors(&format!("{text}colour: red"));
    assert!(found.starts_with("Cluster/a: colour: unknown field") && !found.contains("U+"));
    let found = errors(r#"{"kind": "Cluster", "name": "a", "labels": {"a": "${b}"}}"#);
    assert!(found.contains("the cluster has no endpoints"), "{found}");
    let found = errors(&format!("{text}balance:\u{a0}random\nhttp: h2"));
    assert!(found.ends_with("(in:6:9)"), "{found}");
}

#[test]
fn byte_order_marks_and_utf16_are_read_and_other_encodings_named() {
    let marked = format!("\u{feff}{}", CLUSTER.replace('\n', "\r\n"));
    let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for bytes in [marked.as_bytes(), &little, &big] {
        assert_eq!(read(&decode_text("in", bytes).unwrap()), read(CLUSTER));
    }
    let error = |bytes: &[u8]| lines(decode_text("in", bytes).unwrap_err());
    let lone_surrogate = [&big[..], b"\xd8\0"].concat();
    for bytes in [&little[2..], &little[..little.len() - 1], &lone_surrogate] {
        assert!(error(bytes).contains("unknown encoding"));
    }
    assert_eq!(
        error(b"kind: Cluster\n# caf\xe9\n"),
        "in: the byte 0xe9 is not UTF-8 text; save the file as UTF-8 (in:2:6)"
    );
    assert_eq!(
        error(&vec![0xc3; proxy_syntax::tree::INPUT_BYTES_MAX + 1]),
        "in: the input is larger than the limit of 8 MiB; split it"
    );
}

#[test]
fn merge_keys_and_core_tags_are_understood() {
    let merged = "kind: Cluster\nname: a\nendpoints:\n- &base {address: 10.0.0.1:80, weight: !!int 2}\n\
                  - {<<: *base, address: 10.0.0.2:80}\n";
    let plain = "kind: Cluster\nname: a\nendpoints:\n- {address: 10.0.0.1:80, weight: 2}\n\
                 - {address: 10.0.0.2:80, weight: 2}\n";
    assert_eq!(read(merged), read(plain));
}

#[test]
fn a_put_takes_yaml_and_its_identity_from_the_key() {
    for value in [CLUSTER, "endpoints: [10.0.0.1:80]"] {
        assert_eq!(parse_put(KEY, value.as_bytes()).unwrap(), read(CLUSTER));
    }
    let elsewhere = "/skein/config/team/Cluster/a";
    assert_eq!(
        parse_put(elsewhere, CLUSTER.as_bytes()).unwrap().key(),
        elsewhere
    );
    for (value, cause) in [
        (String::new(), "the value is empty"),
        (CLUSTER.replace(" a", " b"), "defines Cluster/b"),
        (format!("{CLUSTER}---\n{CLUSTER}"), "a second document"),
        (
            format!("{CLUSTER}lb_policy: x"),
            "here it is `balance` (value:4:1)",
        ),
        (format!("```\n{CLUSTER}```"), "Markdown code fence"),
    ] {
        let found = lines(parse_put(KEY, value.as_bytes()).unwrap_err());
        assert!(
            found.starts_with("Cluster/a: ") && found.contains(cause),
            "{found}"
        );
    }
}

#[test]
fn settings_have_the_same_spellings() {
    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Settings {
        insecure: bool,
        workers: Option<usize>,
        zone: Option<String>,
        address: Option<std::net::SocketAddr>,
    }
    let text = "insecure: Yes\nworkers: '4'\nzone:\naddress: 127.0.0.1:1\n";
    let expected = Settings {
        insecure: true,
        workers: Some(4),
        zone: None,
        address: "127.0.0.1:1".parse().ok(),
    };
    assert_eq!(parse_settings("in", text), Ok(expected));
    assert_eq!(parse_settings("in", "# empty\n"), Ok(Settings::default()));
    let found = lines(parse_settings::<Settings>("in", "cluster: a").unwrap_err());
    assert!(
        found.contains("use one of: insecure") && found.ends_with("(in:1:1)"),
        "{found}"
    );
}

#[test]
fn a_field_without_effect_is_rejected_in_a_file() {
    let route = "respond: {status: 200}\n  grpc_timeout_max: 1s";
    let found = errors(&HOST.replace("to: a", route));
    assert!(
        found.contains("routes[0].grpc_timeout_max: applies only to routes that forward"),
        "{found}"
    );
}
