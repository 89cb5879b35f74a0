//! Tests of parsing and of its diagnostics.

use super::*;

fn errors(text: &str) -> Vec<String> {
    parse_documents("in.yaml", text)
        .expect_err("the input is invalid")
        .iter()
        .map(ToString::to_string)
        .collect()
}

fn parse_one(text: &str) -> Resource {
    let mut resources = parse_documents("in.yaml", text).unwrap();
    assert_eq!(resources.len(), 1);
    resources.remove(0)
}

fn canonical(text: &str) -> String {
    String::from_utf8(parse_one(text).canonical_json()).unwrap()
}

const CLUSTER: &str = "kind: Cluster\nname: a\nendpoints: [10.0.0.1:80]\n";

#[test]
fn reports_every_unknown_field_with_position_and_suggestion() {
    let found = errors(
        "kind: VirtualHost\n\
         name: shop\n\
         domans: [a]\n\
         domains: ['*']\n\
         routes:\n\
         - match: { path_prefx: /api }\n  \
           to: web\n  \
           time_out: 2s\n\
         - to: web\n  \
           colour: red\n",
    );
    assert_eq!(
        found,
        [
            "VirtualHost/shop: domans: unknown field `domans`; did you mean `domains`? \
             (in.yaml:3:1)",
            "VirtualHost/shop: routes[0].match.path_prefx: unknown field `path_prefx`; \
             did you mean `path_prefix`? (in.yaml:6:12)",
            "VirtualHost/shop: routes[0].time_out: unknown field `time_out`; \
             did you mean `timeout`? (in.yaml:8:3)",
            "VirtualHost/shop: routes[1].colour: unknown field `colour`; use one of: name, \
             match, filters, skip_filters, to, \
             rewrite, redirect, respond, files, timeout, idle_timeout, max_stream_duration, \
             grpc_timeout_max, max_request_body, buffering, \
             retry, upgrades, hash, sticky, mirror, subset, headers, \
             error_pages, maintenance, access_log, tracing (in.yaml:10:3)",
        ]
    );
}

#[test]
fn a_type_error_does_not_hide_later_errors() {
    let found = errors(
        "kind: Cluster\n\
         name: [a]\n\
         endpoints: [nowhere, 10.0.0.1:80, { address: 10.0.0.2:80, wieght: 2 }]\n\
         balance: round_robbin\n\
         connect_timeout: 5\n\
         panic_threshold: 'half'\n\
         limits: 7\n\
         probe:\n  \
           every: fast\n",
    );
    let expected = [
        "Cluster/?: name: expected text, found a list; use text (in.yaml:2:7)",
        "endpoints[0]: \"nowhere\" is not an address to connect to; write ip:port",
        "endpoints[2].wieght: unknown field `wieght`; did you mean `weight`?",
        "balance: unknown value `round_robbin`; did you mean `round_robin`? (in.yaml:4:10)",
        "connect_timeout: `5` has no unit; write 5s for seconds or 5ms for milliseconds",
        "panic_threshold: expected a whole number from 0 to 255, found the text \"half\"",
        "limits: expected a map of fields, found `7`; use a map of fields",
        "probe.every: `fast` is not a duration",
    ];
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for (text, part) in found.iter().zip(expected) {
        assert!(text.contains(part), "{text} should have {part}");
    }
}

#[test]
fn reports_missing_and_empty_fields() {
    for (text, part) in [
        ("name: a\n", "in.yaml: document 1: `kind` is missing"),
        (
            "kind: Clutser\nname: a\n",
            "unknown kind `Clutser`; did you mean `Cluster`?",
        ),
        (
            "kind: Cluster\nendpoints: [10.0.0.1:80]\n",
            "Cluster/?: `name` is missing; add it",
        ),
        (
            "kind: Cluster\nname: a\n",
            "Cluster/a: endpoints: the cluster has no endpoints; add an ip:port or host:port, or \
             set `service`",
        ),
        (
            "kind: Cluster\nname: a\nendpoints:\n",
            "endpoints: expected a list, found nothing",
        ),
        (
            "kind: Cluster\nname: a\nendpoints: []\n",
            "endpoints: the cluster has no endpoints",
        ),
        ("- Cluster\n", "expected a map of fields"),
        ("just words\n", "expected a map of fields"),
        (
            "kind: Cluster\nname: a b\nendpoints: [10.0.0.1:80]\n",
            "\"a b\" is not a name",
        ),
        (
            "kind: Cluster\nname: a\nschema: 2\nendpoints: [10.0.0.1:80]\n",
            "schema 1 only",
        ),
        ("kind: Cluster\nname: a\nname: b\n", "`name` is given twice"),
        ("kind: Cluster\n  name: a\n", "not valid YAML"),
        ("kind: !!python/object x\n", "has no meaning here"),
        (
            "kind: Cluster\nname: a\nendpoints: [10.0.0.1:80]\nfilters: []\n",
            "`filters` is not supported yet",
        ),
        (
            "kind: Cluster\nname: a\nendpoints: [10.0.0.1:80]\noutlier_detection: {}\n",
            "unknown field `outlier_detection`; here it is `outlier`",
        ),
        (
            "kind: Cluster\nname: a\nendpoints: [10.0.0.1:80]\nproxy_protocol: v3\n",
            "unknown value `v3`; did you mean `v1`?",
        ),
    ] {
        let found = errors(text);
        assert!(
            found.iter().any(|error| error.contains(part)),
            "{found:?} should have {part}"
        );
    }
}

fn assert_reports(text: &str, part: &str) {
    let found = errors(text);
    assert!(
        found.iter().any(|error| error.contains(part)),
        "{found:?} should have {part}"
    );
    assert!(
        found.iter().all(|error| error.contains("(in.yaml:")),
        "{found:?}"
    );
}

#[test]
fn validates_virtual_hosts() {
    for (routes, part) in [
        (
            "{ to: { a: 0, b: 0 } }",
            "routes[0].to: no cluster has a weight above 0",
        ),
        (
            "{ to: { a: 4294967295, b: 1 } }",
            "routes[0].to: the weights sum to more",
        ),
        ("{ to: {} }", "routes[0].to: no cluster"),
        (
            "{ match: { path: /a, path_prefix: /a }, to: a }",
            "routes[0].match: `path` and `path_prefix` are mutually exclusive",
        ),
        (
            "{ match: { headers: [{ name: x }] }, to: a }",
            "headers[0]: a header condition",
        ),
        (
            "{ to: a, retry: { when: [] } }",
            "routes[0].retry.when: no retry condition",
        ),
        (
            "{ to: a, retry: { when: [5xx], times: 11 } }",
            "routes[0].retry.times: out of range; set 0 to 10",
        ),
        (
            "{ to: a, retry: { times: 1 } }",
            "routes[0].retry.when: no retry condition; add one such as connect-failure, or set \
             `times: 0`",
        ),
        ("{ to: a, retry: { times: -1 } }", "routes[0].retry.times: "),
        (
            "{ to: a }\nexpect:\n- { get: /, to: a, status: 404 }",
            "expect[0]: an expectation",
        ),
        (
            "{ to: a }\nexpect:\n- { get: /, host: b.com, to: a }",
            "expect[0].host: `b.com`",
        ),
        ("{ to: a }\nlisteners: []", "listeners: the list is empty"),
        ("{ to: a }\nexpect:\n- { get: a, to: a }", "expect[0].get"),
    ] {
        assert_route_reports(routes, part);
    }
}

fn assert_route_reports(route: &str, part: &str) {
    assert_reports(
        &format!("kind: VirtualHost\nname: h\ndomains: [a.com]\nroutes:\n- {route}\n"),
        part,
    );
}

#[test]
fn validates_match_conditions() {
    for (route, part) in [
        (
            "{ match: { path_regex: '/a(', path_template: '/{b}', grpc: p.S }, to: a }",
            "routes[0].match.path_regex: \"/a(\" is not a regular expression: unclosed group; \
             fix it (RE2 syntax) (in.yaml:5:26)",
        ),
        (
            "{ match: { path_regex: '/((a{1000}){1000}){1000}' }, to: a }",
            "routes[0].match.path_regex: \"/((a{1000}){1000}){1000}\" needs more than 256 KiB \
             once it is compiled; use smaller repetitions (in.yaml:5:26)",
        ),
        (
            "{ match: { path_regex: /a, path_template: '/{b}', grpc: p.S }, to: a }",
            "routes[0].match: `path_template` and `path_regex` and `grpc` are mutually \
             exclusive; set only one",
        ),
        (
            "{ match: { path_template: '/{a}.json' }, to: a }",
            "routes[0].match.path_template: \"/{a}.json\" is not a path template: a variable is a \
             whole segment",
        ),
        (
            "{ match: { grpc: /p.S/M }, to: a }",
            "routes[0].match.grpc: \"/p.S/M\" is not a gRPC method; write it as \
             package.Service/Method",
        ),
        (
            "{ match: { headers: [{ name: x, prefix: a, exact: b }] }, to: a }",
            "headers[0]: a header condition needs exactly one matcher",
        ),
        (
            "{ match: { headers: [{ name: x, exact: \"a\\r\\nb\" }] }, to: a }",
            "headers[0].exact: no header value can match this",
        ),
        (
            "{ match: { headers: [{ name: x, prefix: '' }] }, to: a }",
            "headers[0].prefix: an empty string matches every value",
        ),
        (
            "{ match: { headers: [{ name: x, exact: a }, { name: X, exact: a }] }, to: a }",
            "headers[1]: `x` is given twice",
        ),
        (
            "{ match: { query: [{ name: x }] }, to: a }",
            "query[0]: a query condition needs exactly one matcher",
        ),
        (
            "{ match: { query: [{ name: '', present: true }] }, to: a }",
            "query[0].name: the name is empty",
        ),
    ] {
        assert_route_reports(route, part);
    }
}

#[test]
fn validates_route_actions() {
    for (route, part) in [
        (
            "{ match: { path: /a } }",
            "routes[0]: a route needs exactly one action; set `to: <cluster>`, `redirect` or \
             `respond`",
        ),
        (
            "{ to: a, respond: { status: 200 } }",
            "routes[0]: a route needs exactly one action",
        ),
        (
            "{ respond: { status: 200 }, timeout: 1s, retry: { times: 0 } }",
            "routes[0].retry: applies only to routes that forward",
        ),
        (
            "{ redirect: {} }",
            "routes[0].redirect: redirects to the same URL",
        ),
        (
            "{ redirect: { path: /a, path_prefix: /b } }",
            "routes[0].redirect: `path` and `path_prefix` are mutually exclusive",
        ),
        (
            "{ redirect: { host: 'a:1', port: 2 } }",
            "routes[0].redirect.port: invalid or duplicate port",
        ),
        (
            "{ redirect: { path: /a, code: 304 } }",
            "routes[0].redirect.code: invalid redirect status; set 301, 302, 303, 307 or 308",
        ),
        (
            "{ redirect: { host: \"a\\r\\nset-cookie: b\" } }",
            "routes[0].redirect.host: \"a\\r\\nset-cookie: b\" is not a host: its port is invalid",
        ),
        (
            "{ match: { path_regex: /a.* }, redirect: { path_prefix: /b } }",
            "routes[0].redirect.path_prefix: the route matches no prefix that could be replaced",
        ),
        (
            "{ respond: { status: 101 } }",
            "routes[0].respond.status: invalid response status; set 200 to 599",
        ),
        (
            "{ respond: { status: 204, body: a } }",
            "routes[0].respond.body: a 204 response cannot have a body",
        ),
        (
            "{ respond: { status: 200, headers: { x: \"a\\r\\nb: c\" } } }",
            "routes[0].respond.headers.x: \"a\\r\\nb: c\" is not a valid header value",
        ),
        (
            "{ respond: { status: 200, headers: { Content-Length: 1 } } }",
            "routes[0].respond.headers: `content-length` is managed by Skein",
        ),
        (
            "{ to: a }\nexpect:\n- { get: /, status: 100 }",
            "expect[0].status: invalid response status",
        ),
    ] {
        assert_route_reports(route, part);
    }
    let body = "a".repeat(16 * 1024 + 1);
    let route = format!("{{ respond: {{ status: 200, body: {body} }} }}");
    assert_route_reports(&route, "routes[0].respond.body: larger than 16 KiB");
}

#[test]
fn validates_rewrites() {
    for (route, part) in [
        (
            "{ to: a, rewrite: {} }",
            "routes[0].rewrite: the rewrite changes nothing; set `path`, `path_prefix`, \
             `path_regex`,",
        ),
        (
            "{ to: a, rewrite: { path_prefix: \"/a\\r\\nb\" } }",
            "routes[0].rewrite.path_prefix: \"/a\\r\\nb\" is not a path",
        ),
        (
            "{ match: { grpc: a.B }, to: a, rewrite: { path_prefix: /a } }",
            "routes[0].rewrite.path_prefix: the route matches no prefix",
        ),
        (
            "{ redirect: { path: /b }, rewrite: { path: /a } }",
            "routes[0].rewrite: applies only to routes that forward",
        ),
    ] {
        assert_route_reports(route, part);
    }
}

#[test]
fn validates_clusters_defaults_and_listeners() {
    assert_reports(
        &format!("{CLUSTER}probe: {{ every: 1s }}"),
        "probe: a health check needs exactly one type",
    );
    assert_reports(
        &format!("{CLUSTER}probe: {{ tcp: true, grpc: a.B }}"),
        "probe: a health check needs exactly one type",
    );
    assert_reports(
        &format!("{CLUSTER}probe: {{ grpc: 'a B' }}"),
        "probe.grpc: invalid service name",
    );
    assert_reports(
        &format!("{CLUSTER}probe: {{ tcp: true, every: 1ms }}"),
        "probe.every: interval is too short",
    );
    assert_reports(
        &format!("{CLUSTER}connect_timeout: 0s"),
        "connect_timeout: duration is zero",
    );
    assert_reports(
        &CLUSTER.replace("80]", "80, 10.0.0.1:80]"),
        "endpoints[1]: `10.0.0.1:80` is given twice",
    );
    for (text, part) in [
        (
            "kind: Defaults\nname: other\n",
            "name: there is only one Defaults",
        ),
        (
            "kind: Defaults\nnodes: [a]\n",
            "nodes: Defaults are mesh-wide",
        ),
        (
            "kind: Defaults\nmax_head_size: 1B\n",
            "max_head_size: out of range",
        ),
        (
            "kind: Listener\nname: l\nbind: ':1'\nprotocol: tcp\n",
            "to: a tcp listener needs",
        ),
        (
            "kind: Listener\nname: l\nbind: ':1'\nprotocol: http\nto: a\n",
            "has no `to`",
        ),
    ] {
        assert_reports(text, part);
    }
}

#[test]
fn yaml_1_1_booleans_stay_strings_in_text_fields() {
    let resource = parse_one(
        "kind: Cluster\nname: no\nlabels: { country: no, old: on, ver: 1.10, yes: off, n: ~x }\n\
         endpoints: [{ address: 10.0.0.1:80, zone: no }]\n",
    );
    assert_eq!(resource.metadata.name.as_str(), "no");
    let labels = &resource.metadata.labels;
    assert_eq!(
        (labels["country"].as_str(), labels["ver"].as_str()),
        ("no", "1.10")
    );
    assert_eq!(
        (labels["old"].as_str(), labels["yes"].as_str()),
        ("on", "off")
    );
    // The exported YAML parses to the same resource.
    assert_eq!(
        parse_one(&resource.to_yaml()),
        resource,
        "{}",
        resource.to_yaml()
    );
    let found = errors(
        "kind: VirtualHost\nname: h\ndomains: [a]\nroutes:\n\
         - { to: a, match: { headers: [{ name: x, present: maybe }] } }\n",
    );
    assert!(
        found[0].contains("present: expected true or false, found `maybe`"),
        "{found:?}"
    );
}

#[test]
fn equivalent_documents_have_the_same_canonical_json() {
    let short = "kind: Cluster\nname: a\nendpoints: [10.0.0.1:80]\nconnect_timeout: 1000ms\n";
    let long = "{\"schema\": 1, \"name\": \"a\", \"namespace\": \"default\", \"labels\": {},\n\
                \"connect_timeout\": \"1s\", \"balance\": \"least_request\", \"kind\": \"Cluster\",\n\
                \"endpoints\": [{\"address\": \"10.0.0.1:80\", \"weight\": 1}], \"limits\": {}}";
    assert_eq!(canonical(short), canonical(long));
    assert_eq!(
        canonical(short),
        r#"{"schema":1,"kind":"Cluster","name":"a","endpoints":["10.0.0.1:80"],"connect_timeout":"1s"}"#
    );
    let split = canonical(
        "kind: Listener\nname: l\nbind: ':80'\nprotocol: tcp\nto: { b: 2, a: 1 }\nnodes: [n2, n1]\n",
    );
    assert_eq!(
        split,
        r#"{"schema":1,"kind":"Listener","name":"l","nodes":["n1","n2"],"bind":":80","protocol":"tcp","to":{"a":1,"b":2}}"#
    );
}

#[test]
fn stored_values_agree_with_their_keys() {
    let resource = parse_one(CLUSTER);
    let key = resource.key();
    assert_eq!(key, "/skein/config/default/Cluster/a");
    assert_eq!(
        parse_value(&key, &resource.canonical_json()).unwrap(),
        resource
    );
    for (key, value, part) in [
        (
            "/skein/config/default/Cluster/b",
            &resource.canonical_json()[..],
            "defines Cluster/a",
        ),
        (
            "/skein/config/team/Cluster/a",
            &resource.canonical_json()[..],
            "defines Cluster/a",
        ),
        (
            "/skein/config/default/Cluster/a/b",
            b"{}",
            "not a valid resource key",
        ),
        (
            "/skein/config/default/Thing/a",
            b"{}",
            "not a valid resource key",
        ),
        (
            "/skein/config/default/cluster/a",
            b"{}",
            "not a valid resource key",
        ),
        (
            "/skein/config/default/Cluster/a",
            b"kind: Cluster",
            "not valid JSON",
        ),
        ("/skein/config/default/Cluster/a", b"\xff", "not valid JSON"),
        ("/skein/config/default/Cluster/a", b"", "not valid JSON"),
        (
            "/skein/config/default/Cluster/a",
            b"{\"kind\":\"Cluster\",\"kind\":\"Cluster\"}",
            "twice",
        ),
        (
            "/skein/config/default/Cluster/a",
            b"{\"kind\":\"Cluster\",\"name\":5}",
            "found `5`",
        ),
    ] {
        let found = parse_value(key, value).unwrap_err();
        assert!(
            found.iter().any(|f| f.to_string().contains(part)),
            "{found:?} should have {part}"
        );
    }
}

#[test]
fn rejects_a_resource_defined_twice() {
    let found = errors(&format!("{CLUSTER}---\n{CLUSTER}"));
    assert_eq!(
        found,
        ["Cluster/a: defined twice, first at in.yaml:1:1; remove one (in.yaml:5:1)"]
    );
    assert!(parse_sources([("a.yaml", CLUSTER), ("b.yaml", CLUSTER)]).is_err());
    let other = CLUSTER.replace("name: a", "name: a\nnamespace: team");
    assert_eq!(
        parse_sources([("a.yaml", CLUSTER), ("b.yaml", &other)])
            .unwrap()
            .len(),
        2
    );
}

#[test]
fn accepts_empty_documents_and_anchors() {
    let text = "---\n# nothing\n---\nkind: Cluster\nname: a\nendpoints: &e [10.0.0.1:80]\n\
                ---\nkind: Cluster\nname: b\nendpoints: [&x 10.0.0.2:80]\nlabels: { at: *x }\n";
    let resources = parse_documents("in.yaml", text).unwrap();
    assert_eq!(resources.len(), 2);
    assert_eq!(resources[1].metadata.labels["at"], "10.0.0.2:80");
    let json = r#"{"kind": "Cluster", "name": "a", "endpoints": ["10.0.0.1:80"], "labels": {"s": "a\/b\u00e9\ud83d\ude00"}}"#;
    assert_eq!(parse_one(json).metadata.labels["s"], "a/bé😀");
}

#[test]
fn rejects_yaml_bombs_early() {
    let big = format!("# {}", "x".repeat(10 << 20));
    assert!(errors(&big)[0].contains("larger than the limit of 8 MiB; split it"));
    for deep in [
        "[".repeat(100_000),
        "- ".repeat(100_000),
        "{a: ".repeat(100_000),
    ] {
        assert_eq!(errors(&deep).len(), 1);
    }
    let nested: String = (0..5000)
        .map(|depth| format!("{}a:\n", " ".repeat(depth)))
        .collect();
    assert_eq!(errors(&nested).len(), 1);
    let mut laughs = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..12 {
        let item = format!("*a{}, ", level - 1);
        laughs += &format!("a{level}: &a{level} [{}]\n", item.repeat(10));
    }
    assert!(errors(&laughs)[0].contains("aliases counted"));
    // Each anchor keeps a copy of everything inside it.
    let (begin, end) = ("[&a".repeat(50), "]".repeat(50));
    let kept = format!("{begin} [{}]{end}\n", "0,".repeat(100_000));
    assert!(errors(&kept)[0].contains("aliases counted"));
    assert!(errors("a: &a [*a]\n").len() == 1);
    let json = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    assert!(parse_value("/skein/config/default/Cluster/a", json.as_bytes()).is_err());
    let wide = format!("{CLUSTER}annotations: {{ a: {} }}\n", "x".repeat(2 << 20));
    assert!(
        errors(&wide)[0].contains("more than the limit of 1024 KiB"),
        "{:?}",
        errors(&wide)[0].len()
    );
}

#[test]
fn accepts_thousands_of_resources_that_merge_one_anchor() {
    let labels = (0..30).map(|it| format!("label-{it}: some-value"));
    let labels = labels.collect::<Vec<_>>().join(", ");
    let first = format!(
        "- &base {{kind: Cluster, name: a, endpoints: [10.0.0.1:80], labels: {{{labels}}}}}\n"
    );
    let others = (0..5000).map(|it| format!("- {{<<: *base, name: cluster-{it}}}\n"));
    let text = first + &String::from_iter(others);
    assert_eq!(parse_documents("in.yaml", &text).unwrap().len(), 5001);
}

#[test]
fn documents_and_files_share_one_limit_on_aliases() {
    let (text, aliases) = ("x".repeat(10_000), (0..90).map(|it| format!(", k{it}: *a")));
    let fields = format!(
        "endpoints: [10.0.0.1:80]\nannotations: {{a: &a {text}{}}}",
        String::from_iter(aliases)
    );
    let files = (0..20).map(|it| format!("---\nkind: Cluster\nname: c{it}\n{fields}\n"));
    let files: Vec<_> = files.collect();
    let parse = |files: &[String]| parse_sources(files.iter().map(|it| ("in.yaml", it.as_str())));
    assert_eq!(parse(&files[..8]).unwrap().len(), 8);
    for result in [parse(&files), parse(&[files.concat()])] {
        let error = result.unwrap_err().remove(0).to_string();
        assert!(
            error.contains("expands to more than its limit of"),
            "{error}"
        );
    }
}

#[test]
fn limits_the_errors_per_document() {
    let routes: String = (0..1000).map(|_| "- { to: 'bad name' }\n").collect();
    let found = errors(&format!(
        "kind: VirtualHost\nname: h\ndomains: [a]\nroutes:\n{routes}"
    ));
    assert_eq!(found.len(), 64 + 1);
    assert!(found[64].contains("too many problems"), "{}", found[64]);
}

#[test]
fn says_once_that_the_errors_of_many_documents_are_not_all_listed() {
    let is_notice = |error: &&String| error.contains("too many problems");
    let found = errors(&"--- 1\n".repeat(10_000));
    assert!(found.len() < 10_000);
    assert_eq!(
        Vec::from_iter(found.iter().filter(is_notice)),
        [found.last().unwrap()]
    );
    assert_eq!(errors(&"--- 1\n".repeat(100)).iter().find(is_notice), None);
}

/// `form` with JSON resources in place of `A` and `B`.
fn in_json(form: &str) -> String {
    let cluster = |name| format!(r#"{{"kind":"Cluster","name":"{name}","service":"s"}}"#);
    form.replace('A', &cluster("a")).replace('B', &cluster("b"))
}

#[test]
fn reads_lists_json_streams_and_the_results_of_get_and_export() {
    let expected = parse_documents("in.yaml", &in_json("A\n---\nB")).unwrap();
    for form in [
        "[A,B]",
        "[\n\tA,\n\tB\n]\n",
        "- A\n- B\n",
        "AB",
        "\u{feff}A\r\nB\r\n",
        "[A] [] [[B]]",
        r#"{"revision": 9, "resources": [A, B]}"#,
        r#"{"key": "k", "mod_revision": 2, "resource": A} {"resource": B}"#,
    ] {
        assert_eq!(
            parse_documents("in.yaml", &in_json(form)).as_ref(),
            Ok(&expected),
            "{form}"
        );
    }
}

#[test]
fn no_part_of_a_list_or_stream_is_dropped() {
    for (form, part) in [
        ("A\nB\n{\"kind\":", "not valid YAML"),
        ("A\nnull\nB", "not valid YAML"),
        ("[A, null]", "expected a map of fields"),
        (r#"{"resources": null}"#, "expected a map of fields"),
        (
            r#"{"resource": A, "balance": "random"}"#,
            "beside `resource`",
        ),
        ("A\n[] {\"kind\": \"x\"}", "(in.yaml:2:13)"),
    ] {
        assert_reports(&in_json(form), part);
    }
}
