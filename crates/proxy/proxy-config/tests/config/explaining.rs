//! Explanations, graphs and the JSON Schema.

use std::sync::Arc;

use proxy_config::compiled::{Cluster, Endpoint};
use proxy_config::json_schema;
use proxy_inspect::explain::{
    EndpointHealth, ExplainRequest, Explanation, LiveState, Verdict, explain, explain_for_team,
};
use proxy_inspect::graph::{Graph, graph};

use crate::{BASE, compiled, set, with};

fn config() -> proxy_config::Compiled {
    compiled(&with(
        &set(BASE),
        "{kind: VirtualHost, name: shop, domains: [shop.test, '*.shop.test'], routes: [
           {match: {path: /only}, to: a},
           {match: {path_prefix: /api, methods: [POST]}, to: a},
           {match: {path_prefix: /api, headers: [{name: x, exact: y}]}, to: a},
           {match: {path_prefix: /api}, to: {a: 3, b: 1}, timeout: 2s, retry: {when: [5xx, reset], times: 2, per_try_timeout: 500ms}}]}
---
{kind: Listener, name: raw, bind: ':9000', protocol: tcp, to: b}",
    ))
}

fn health(_: &Cluster, endpoint: &Endpoint) -> EndpointHealth {
    if endpoint.address.to_string() == "10.0.0.2:80" {
        EndpointHealth {
            verdict: Verdict::Unhealthy,
            unhealthy_by: vec!["n2".into(), "n3".into()],
            ..EndpointHealth::default()
        }
    } else {
        EndpointHealth {
            verdict: Verdict::Healthy,
            slow_start_percent: Some(40),
            ..EndpointHealth::default()
        }
    }
}

fn explained(url: &str) -> Explanation {
    explain(
        &config().config,
        &ExplainRequest::get(url).unwrap(),
        &health,
    )
}

#[test]
fn explains_every_routing_step() {
    let explanation = explained("http://www.SHOP.test/x/../api//cart?q=1");
    assert_eq!(
        (&*explanation.host, &*explanation.path),
        ("www.shop.test", "/api/cart")
    );
    assert_eq!(explanation.listener.as_ref().unwrap().name, "web");
    assert_eq!(
        explanation.virtual_host.as_ref().unwrap().domains,
        ["shop.test", "*.shop.test"]
    );
    let why: Vec<_> = explanation
        .tried
        .iter()
        .map(|route| route.mismatch.as_deref())
        .collect();
    assert_eq!(
        why,
        [
            Some("the path does not match path /only"),
            Some("the method is not POST"),
            Some("header x is not y"),
            None
        ]
    );
    let chosen = explanation.chosen.as_ref().unwrap();
    assert_eq!((chosen.route, chosen.targets.len()), (Some(3), 2));
    assert_eq!(
        (chosen.targets[0].weight, chosen.targets[0].total_weight),
        (3, 4)
    );
    let text = explanation.to_string();
    for part in [
        "GET /api/cart for host www.shop.test",
        "listener web (http 127.0.0.11:80)",
        "  head timeout 10s, idle timeout 1h, stream idle timeout 5m",
        "routes[1] path_prefix /api, method POST: no, the method is not POST",
        "routes[3] path_prefix /api: matches",
        "timeout 2s",
        "retry up to 2 times on reset, 5xx, per-try timeout 500ms (from the route)",
        "cluster a: 75.0 % of the requests",
        "10.0.0.2:80 weight 1: unhealthy (reported unhealthy by n2, n3)",
        "10.0.0.1:80 weight 1: healthy, in slow start (40 % of its weight)",
        "=> routes[3] matches: forward to a 3, b 1 (config revision 1)",
    ] {
        assert!(text.contains(part), "{text}\nshould have {part}");
    }
    let json = serde_json::to_string(&explanation).unwrap();
    assert!(json.contains(r#""timeout":"2s""#) && json.contains(r#""verdict":"unhealthy""#));
    assert_eq!(
        serde_json::from_str::<Explanation>(&json).unwrap(),
        explanation
    );
}

#[test]
fn explains_the_retry_policy_and_its_source() {
    let route = |retry: &str| {
        format!(
            "{{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{{to: a{retry}}}]}}"
        )
    };
    let defaults = "\n---\n{kind: Defaults, retry: {times: 0, per_try_timeout: 1s}}";
    for (retry, defaults, text, json) in [
        (
            "",
            "",
            "retry up to 2 times on connect-failure, reset (built in)\n",
            r#"{"when":["connect-failure","reset"],"times":2,"per_try_timeout":null,"source":"built_in"}"#,
        ),
        (
            ", retry: {times: 0}",
            "",
            "no retry (from the route)\n",
            r#"{"when":[],"times":0,"per_try_timeout":null,"source":"route"}"#,
        ),
        (
            "",
            defaults,
            "no retry, per-try timeout 1s (from Defaults)\n",
            r#"{"when":[],"times":0,"per_try_timeout":"1s","source":"defaults"}"#,
        ),
        (
            ", retry: {when: [5xx]}",
            defaults,
            "retry once on 5xx (from the route)\n",
            r#"{"when":["5xx"],"times":1,"per_try_timeout":null,"source":"route"}"#,
        ),
    ] {
        let config = compiled(&with(&set(BASE), &(route(retry) + defaults)));
        let request = ExplainRequest::get("http://shop.test/").unwrap();
        let explanation = explain(&config.config, &request, &health);
        assert!(explanation.to_string().contains(text), "{explanation}");
        let chosen = explanation.chosen.unwrap();
        assert_eq!(serde_json::to_string(&chosen.retry).unwrap(), json);
    }
}

#[test]
fn an_unknown_host_may_fail_the_handshake_only_on_a_tls_listener() {
    let config = compiled(&set(
        "[{kind: Listener, name: web, bind: ':80', protocol: http},
          {kind: Listener, name: secure, bind: ':443', protocol: http, tls: internal},
          {kind: VirtualHost, name: shop, domains: [shop.test], routes: [{respond: {status: 200}}]}]",
    ));
    for (url, is_tls) in [("https://www.test/", true), ("http://www.test/", false)] {
        let request = ExplainRequest::get(url).unwrap();
        let outcome = explain(&config.config, &request, &health).outcome;
        assert_eq!(outcome.contains("TLS handshake fails"), is_tls, "{outcome}");
    }
}

#[test]
fn explains_requests_that_match_nothing() {
    for (url, outcome) in [
        ("http://shop.test/other", "404: no route matches"),
        (
            "http://other.test/",
            "404: no virtual host of this listener serves other.test",
        ),
        ("http://shop.test/api%2Fb", "404: no route matches"),
        (
            "http://shop.test/../x",
            "400: invalid path: a `..` segment leads above the root",
        ),
        (
            "http://a@shop.test/",
            "400: invalid host: it contains an invalid character",
        ),
        (
            "http://shop.test:81/",
            "no listener of this node has port 81: raw (127.0.0.11:9000), web",
        ),
    ] {
        let explanation = explained(url);
        assert!(
            explanation.outcome.starts_with(outcome),
            "{url}: {}",
            explanation.outcome
        );
        assert!(explanation.chosen.is_none());
    }
    let tcp = explained("tcp://10.0.0.1:9000");
    assert_eq!(tcp.outcome, "the connection goes to b");
    assert_eq!(
        tcp.chosen.unwrap().targets[0].endpoints[0].health.verdict,
        Verdict::Unhealthy
    );
    let mut named = ExplainRequest::get("/api").unwrap();
    named.listener = Some("web".into());
    named.host = "shop.test".into();
    named.headers = vec![("X".into(), "y".into())];
    let explanation = explain(&config().config, &named, &health);
    assert_eq!(explanation.chosen.unwrap().route, Some(2));
    // A repeated header is joined, as in the proxy.
    named.headers.push(("x".into(), "z".into()));
    let explanation = explain(&config().config, &named, &health);
    assert_eq!(explanation.chosen.unwrap().route, Some(3));
}

#[test]
fn explains_each_kind_of_mismatch() {
    let assert_mismatch = |condition: &str, why: &str| {
        let host = format!(
            "{{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{{match: \
             {{{condition}}}, to: a}}]}}"
        );
        let mut request = ExplainRequest::get("http://shop.test/a.B/C?q=1").unwrap();
        request.headers = vec![("x".into(), "blue".into())];
        let explanation = explain(
            &compiled(&with(&set(BASE), &host)).config,
            &request,
            &health,
        );
        assert_eq!(
            explanation.tried[0].mismatch.as_deref(),
            Some(why),
            "{condition}"
        );
    };
    assert_mismatch(
        "path_template: '/users/{id}'",
        "the path does not match path_template /users/{id}",
    );
    assert_mismatch(
        "path_regex: '/[0-9]+'",
        "the path does not match path_regex /[0-9]+",
    );
    assert_mismatch("methods: [PUT, POST]", "the method is not PUT or POST");
    assert_mismatch("grpc: a.B", "the content type is not application/grpc");
    assert_mismatch("headers: [{name: y, present: true}]", "header y is missing");
    assert_mismatch(
        "headers: [{name: x, present: true, invert: true}]",
        "header x is present",
    );
    assert_mismatch(
        "headers: [{name: x, prefix: re}]",
        "header x does not start with re",
    );
    assert_mismatch(
        "headers: [{name: x, suffix: ed}]",
        "header x does not end with ed",
    );
    assert_mismatch(
        "headers: [{name: x, contains: re}]",
        "header x does not contain re",
    );
    assert_mismatch(
        "headers: [{name: x, regex: 'r.d'}]",
        "header x does not match r.d",
    );
    assert_mismatch(
        "query: [{name: q, exact: '2'}]",
        "query parameter q is not 2",
    );
    assert_mismatch(
        "query: [{name: z, present: true}]",
        "query parameter z is missing",
    );
}

#[test]
fn explains_every_timeout_and_limit() {
    let more = "{kind: VirtualHost, name: shop, domains: [shop.test], buffering: {request: 2MiB, response: 2MiB}, routes: [
        {to: slow, grpc_timeout_max: 9s, max_request_body: 1MiB, max_stream_duration: 7m, idle_timeout: 6m,
         buffering: {request: 1MiB}, rewrite: {host_from_endpoint: true}}]}
---
{kind: Cluster, name: slow, endpoints: ['10.0.0.2:80'], http: h2, probe: {http: /up, every: 3s, timeout: 2s, unhealthy_after: 4},
 connections: {connection_keepalive: {interval: 8s, timeout: 4s}}, prefer_zone: true,
 outlier: {consecutive_gateway_failure: 3, failure_percentage_threshold: 80, success_rate: false}}
---
{kind: Defaults, drain_timeout: 11s, request_timeout: 12m, trusted_hops: 2, buffering: {response: 3MiB, retry: 3MiB}}";
    let config = compiled(&with(&set(BASE), more)).config;
    struct Panics;
    impl LiveState for Panics {
        fn health(&self, cluster: &Cluster, endpoint: &Endpoint) -> EndpointHealth {
            health(cluster, endpoint)
        }
        fn cluster(&self, cluster: &Arc<Cluster>) -> Arc<Cluster> {
            cluster.clone()
        }
        fn unused(&self, _: &Cluster) -> Vec<String> {
            Vec::new()
        }
        fn is_in_panic_mode(
            &self,
            _: &Cluster,
            _: Option<&proxy_config::compiled::Labels>,
        ) -> bool {
            true
        }
    }
    let text = proxy_inspect::explain::explain_live(
        &config,
        &ExplainRequest::get("http://shop.test/").unwrap(),
        &Panics,
    )
    .to_string();
    for part in [
        "drain timeout 11s",
        "grpc-timeout replaces the timeout, up to 9s",
        "max stream duration 7m",
        "max request body 1MiB",
        "request buffer 1MiB",
        "response buffer 2MiB",
        "retry buffer 3MiB",
        "idle timeout 6m",
        "HTTP/2 PING every 8s with timeout 4s",
        "health check: GET /up every 3s, timeout 2s, unhealthy after 4 failures, healthy after 2 \
         successes",
        "request timeout 12m; 2 trusted x-forwarded-for hops",
        "overprovisioning factor 140 % for the local zone",
        "outlier ejection after 5 consecutive 5xx responses, 3 consecutive gateway failures, 80 \
         % failures; base ejection time 30s, at most 10 % ejected",
        "PANIC: too few endpoints are healthy, so all are used",
        "or the endpoint's hostname",
    ] {
        assert!(text.contains(part), "{text}\nshould have {part}");
    }
}

#[test]
fn connections_are_hashed_by_source_address() {
    let more = "{kind: Listener, name: sticky, bind: ':9001', protocol: tcp, to: sticky}
---
{kind: Cluster, name: sticky, endpoints: ['10.0.0.2:80'], balance: maglev}";
    let config = compiled(&with(&set(BASE), more)).config;
    let text = explain(
        &config,
        &ExplainRequest::get("tcp://10.0.0.1:9001").unwrap(),
        &health,
    )
    .to_string();
    assert!(text.contains("hash on source_ip\n"), "{text}");
    assert!(!text.contains("at random"), "{text}");
}

#[test]
fn the_scheme_comes_from_a_trusted_proxy() {
    for (hops, scheme) in [(0, "http"), (1, "https")] {
        let more = format!(
            "{{kind: Listener, name: web, bind: ':80', protocol: http, trusted_hops: {hops}}}\n---\n\
             {{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{{redirect: {{path: /new}}}}]}}"
        );
        let config = compiled(&with(&set(BASE), &more)).config;
        let mut request = ExplainRequest::get("http://shop.test/").unwrap();
        request
            .headers
            .push(("x-forwarded-proto".to_owned(), "https".to_owned()));
        let outcome = explain(&config, &request, &health).outcome;
        let end = format!("redirect 301 to {scheme}://shop.test/new");
        assert!(outcome.ends_with(&end), "{outcome}");
    }
}

#[test]
fn routes_do_not_see_the_forwarded_headers_that_the_listener_removes() {
    for (proxies, outcome, note) in [
        ("[]", "404", "forwarded headers are removed"),
        ("[10.0.0.0/8]", "routes[0]", "a trusted proxy: 10.0.0.0/8"),
    ] {
        let more = format!(
            "{{kind: Listener, name: web, bind: ':80', protocol: http, trusted_proxies: {proxies}}}\n---\n\
             {{kind: VirtualHost, name: shop, domains: [shop.test], \
               routes: [{{match: {{headers: [{{name: x-real-ip, exact: a}}]}}, to: a}}]}}"
        );
        let config = compiled(&with(&set(BASE), &more)).config;
        let mut request = ExplainRequest::get("http://shop.test/").unwrap();
        request.headers.push(("X-Real-IP".into(), "a".into()));
        let explained = explain(&config, &request, &health);
        assert!(explained.outcome.starts_with(outcome), "{explained}");
        assert!(explained.to_string().contains(note), "{explained}");
    }
}

/// A virtual host with local replies.
const LOCAL_REPLIES: &str = "{kind: VirtualHost, name: shop, domains: [shop.test], routes: [
  {match: {path_prefix: /old}, redirect: {scheme: https, path_prefix: /new}},
  {match: {path: /health}, respond: {status: 200, body: fine}},
  {match: {path_prefix: /in}, to: a, rewrite: {path_prefix: /, host: inner}}]";

#[test]
fn local_replies_are_explained_and_graphed() {
    let config = compiled(&with(&set(BASE), &format!("{LOCAL_REPLIES}}}"))).config;
    for (path, end) in [
        (
            "/old/x?y",
            "routes[0] path_prefix /old: matches\n=> routes[0] matches: redirect 301 to \
             https://shop.test/new/x?y (config revision 1)\n",
        ),
        (
            "/in/x?y",
            "=> routes[2] matches: forward to a, as /x for host inner (config revision 1)\n",
        ),
        (
            "/health",
            "=> routes[1] matches: respond 200 (config revision 1)\n",
        ),
    ] {
        let request = ExplainRequest::get(&format!("http://shop.test{path}")).unwrap();
        let explanation = explain(&config, &request, &health);
        assert!(explanation.to_string().ends_with(end), "{explanation}");
        let sent = explanation.outcome.contains("forward to a");
        assert_eq!(explanation.chosen.unwrap().targets.is_empty(), !sent);
    }
    let graph = graph(&config);
    let label = "routes[0] path_prefix /old: redirect 301";
    let route = graph.nodes.iter().find(|node| node.label == label).unwrap();
    assert!(graph.edges.iter().all(|edge| edge.from != route.id));
}

#[test]
fn expectations_cover_local_replies() {
    let errors = |expect: &str| {
        let set = with(
            &set(BASE),
            &format!("{LOCAL_REPLIES}, expect: [{expect}]}}"),
        );
        proxy_config::validate_config(&set)
            .map_or_else(|errors| crate::texts(&errors), |_| Vec::new())
    };
    for good in [
        "{get: '/old/x?y', redirect: 'https://shop.test/new/x?y'}",
        "{get: /old, status: 301}",
        "{get: /health, status: 200}",
        "{get: /, status: 404}",
    ] {
        assert_eq!(errors(good), [""; 0], "{good}");
    }
    for (bad, part) in [
        (
            "{get: /health, status: 404}",
            "should go to status 404, but routes[1] matches: respond 200",
        ),
        (
            "{get: /old, redirect: 'http://shop.test/new'}",
            "should go to http://shop.test/new, but routes[0] matches: redirect 301 to \
             https://shop.test/new;",
        ),
        (
            "{get: /old, to: a}",
            "should go to a, but routes[0] matches: redirect 301",
        ),
    ] {
        assert!(errors(bad)[0].contains(part), "{:?}", errors(bad));
    }
}

#[test]
fn many_routes_are_counted_not_listed() {
    let routes: String = (0..1000)
        .map(|i| format!("{{match: {{path: /{i}}}, to: a}}, "))
        .collect();
    let host =
        format!("{{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{routes}]}}");
    let config = compiled(&with(&set(BASE), &host));
    let request = ExplainRequest::get("http://shop.test/999").unwrap();
    let explanation = explain(&config.config, &request, &health);
    assert_eq!(
        (explanation.tried.len(), explanation.omitted_routes),
        (201, 799)
    );
    assert!(
        explanation
            .to_string()
            .contains("... 799 more routes do not match")
    );
}

#[test]
fn the_graph_leads_from_listeners_to_endpoints() {
    let graph = graph(&config().config);
    assert_eq!((graph.nodes.len(), graph.edges.len()), (11, 13));
    let edge = graph.edges.iter().find(|edge| edge.label == "3/4").unwrap();
    assert_eq!(
        (&*edge.from, &*edge.to),
        ("route:default/shop/3", "cluster:default/a")
    );
    let text = graph.to_text();
    for part in [
        "listener web http 127.0.0.11:80\n  virtual host shop shop.test *.shop.test\n    route routes[0] path /only\n      cluster a\n        endpoint 10.0.0.1:80\n",
        "cluster a (3/4)",
        "listener raw tcp 127.0.0.11:9000\n  cluster b\n    endpoint 10.0.0.2:80\n",
    ] {
        assert!(text.contains(part), "{text}\nshould have {part}");
    }
    let dot = graph.to_dot();
    assert!(dot.starts_with("digraph") && dot.ends_with("}\n"));
    assert!(dot.contains("\"route:default/shop/3\" -> \"cluster:default/a\" [label=\"3/4\"];"));
    let mermaid = graph.to_mermaid();
    assert!(mermaid.starts_with("flowchart LR\n") && mermaid.contains("-- \"3/4\" -->"));
    let json = serde_json::to_string(&graph).unwrap();
    assert_eq!(serde_json::from_str::<Graph>(&json).unwrap(), graph);
}

#[test]
fn labels_cannot_break_out_of_a_rendering() {
    let invalid = with(
        &set(BASE),
        r#"{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{match: {headers: [{name: x, exact: 'a"]; <b>&\'}]}, to: a}]}"#,
    );
    let graph = graph(&compiled(&invalid).config);
    assert!(graph.to_dot().contains(r#"header x: a\"]; <b>&\\"#));
    assert!(
        graph
            .to_mermaid()
            .contains("header x: a&quot;]; &lt;b&gt;&amp;\\")
    );
}

#[test]
fn the_schema_knows_every_field_of_every_kind() {
    let schema = json_schema();
    let kinds = schema["oneOf"].as_array().unwrap();
    let titles: Vec<_> = kinds
        .iter()
        .map(|kind| kind["title"].as_str().unwrap())
        .collect();
    assert_eq!(
        titles,
        [
            "Defaults",
            "Secret",
            "Plugin",
            "Cluster",
            "Service",
            "VirtualHost",
            "Listener",
            "RolloutPolicy",
            "Segment",
            "Authorization",
            "Settings",
            "KeyPolicy",
        ]
    );
    for kind in kinds {
        assert_eq!(kind["additionalProperties"], false);
        assert!(
            kind["properties"].get("name").is_some() && kind["properties"].get("nodes").is_some()
        );
    }
    let host = &kinds[5];
    assert_eq!(
        host["required"],
        serde_json::json!(["kind", "name", "domains", "routes"])
    );
    assert!(
        host["properties"]["domains"]["description"]
            .as_str()
            .unwrap()
            .contains("hosts")
    );
    // Every reference leads somewhere.
    let text = schema.to_string();
    for part in text.split("\"#/$defs/").skip(1) {
        let name = part.split('"').next().unwrap();
        assert!(schema["$defs"].get(name).is_some(), "{name}");
    }
}

#[test]
fn header_mutations_are_listed_in_order() {
    let set = with(
        &set(BASE),
        "{kind: Listener, name: web, bind: ':80', protocol: http,
          headers: {request: {set: {x-edge: '1'}}, response: {remove: [server]}}}
---
{kind: VirtualHost, name: shop, domains: [shop.test],
  headers: {request: {add: {x-edge: '%PROTOCOL%'}, remove: [X-Debug]}},
  routes: [{to: a, headers: {response: {add_if_absent: {x-from: '%UPSTREAM_HOST%'}}}}]}
---
{kind: Cluster, name: a, endpoints: [10.0.0.1:80], headers: {request: {set: {x-edge: last}}}}",
    );
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    let explanation = explain(&compiled(&set).config, &request, &health);
    let chosen = explanation.chosen.as_ref().unwrap();
    assert_eq!(
        chosen.headers.request,
        [
            "set x-edge: 1 (listener)",
            "remove x-debug (virtual host)",
            "add x-edge: %PROTOCOL% (virtual host)"
        ]
    );
    assert_eq!(
        chosen.targets[0].headers.request,
        ["set x-edge: last (cluster)"]
    );
    let text = explanation.to_string();
    for line in [
        "\nrequest header: set x-edge: 1 (listener)\n",
        "\nresponse header: remove server (listener)\n",
        "\nresponse header: add x-from: %UPSTREAM_HOST% if absent (route)\n",
        "\nrequest header: set x-edge: last (cluster)\n",
    ] {
        assert!(text.contains(line), "{text}");
    }
}

#[test]
fn https_selects_the_tls_listener() {
    let tls = "{kind: Listener, name: safe, bind: ':443', protocol: http, tls: {certificates: [
        {certificate_chain: /a, private_key: /b}]}}
---
{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{redirect: {path: /new}}]}";
    let config = compiled(&with(&set(BASE), tls)).config;
    let request = ExplainRequest::get("https://shop.test/x").unwrap();
    let text = explain(&config, &request, &health).to_string();
    for part in [
        "listener safe (http over TLS ",
        "redirect 301 to https://shop.test/new ",
    ] {
        assert!(text.contains(part), "{text}\nshould have {part}");
    }
}

#[test]
fn a_scheme_mismatch_closes_the_connection() {
    let tls = "{kind: Listener, name: safe, bind: ':8443', protocol: http,
        tls: {certificates: [{certificate_chain: /c.pem, private_key: /k.pem}], strict_sni: true}}";
    let config = compiled(&with(&set(BASE), tls)).config;
    let explain_url = |url| explain(&config, &ExplainRequest::get(url).unwrap(), &health);
    let outcome = explain_url("https://a.test:80/").outcome;
    assert!(outcome.contains("does not use TLS"), "{outcome}");
    let outcome = explain_url("http://a.test:8443/").outcome;
    assert!(outcome.contains("requires TLS"), "{outcome}");
    let text = explain_url("https://a.test:8443/").to_string();
    assert!(text.contains("server names without a certificate are rejected"));
    assert!(!text.contains("=> closed"), "{text}");
    assert!(!explain_url("a.test:8443/").outcome.starts_with("closed"));
}

#[test]
fn the_endpoints_of_a_shared_cluster_are_unknown_to_a_team() {
    struct Undiscovered;
    impl LiveState for Undiscovered {
        fn health(&self, _: &Cluster, _: &Endpoint) -> EndpointHealth {
            EndpointHealth::default()
        }
        fn cluster(&self, cluster: &Arc<Cluster>) -> Arc<Cluster> {
            cluster.clone()
        }
        fn unused(&self, _: &Cluster) -> Vec<String> {
            Vec::new()
        }
    }
    let more = "{kind: Cluster, name: own, service: own}
---
{kind: Cluster, namespace: bank, name: pay, service: pay, edge_namespaces: [default]}
---
{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{to: {own: 1, bank/pay: 1}}]}";
    let config = compiled(&with(&set(BASE), more)).config;
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    let outcome = |may_read| explain_for_team(&config, &request, &Undiscovered, may_read).outcome;
    let limited = outcome(&|namespace| namespace == "default");
    let end = "; 503: cluster own has no usable endpoint; \
               cluster bank/pay belongs to another namespace, so its endpoints are unknown";
    assert!(limited.ends_with(end), "{limited}");
    let shared = "cluster bank/pay has no usable endpoint";
    assert!(!limited.contains(shared), "{limited}");
    assert!(outcome(&|_| true).contains(shared));
}

#[test]
fn the_outcome_reports_clusters_without_usable_endpoints() {
    let unhealthy = |_: &Cluster, _: &Endpoint| EndpointHealth {
        verdict: Verdict::Unhealthy,
        ..EndpointHealth::default()
    };
    let more = "{kind: Cluster, name: a, endpoints: ['10.0.0.1:80'], panic_threshold: 0}
---
{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{match: {path: /only}, to: a}, {to: b}]}
---
{kind: Listener, name: raw, bind: ':9000', protocol: tcp, to: a}";
    let config = compiled(&with(&set(BASE), more)).config;
    let outcome_of = |url| explain(&config, &ExplainRequest::get(url).unwrap(), &unhealthy).outcome;
    let outcome = outcome_of("http://shop.test/only");
    assert!(
        outcome.ends_with("; 503: cluster a has no usable endpoint"),
        "{outcome}"
    );
    let outcome = outcome_of("tcp://a:9000");
    assert!(
        outcome.ends_with("; closed: cluster a has no usable endpoint"),
        "{outcome}"
    );
    assert_eq!(
        outcome_of("http://shop.test/"),
        "routes[1] matches: forward to b"
    );
    let healthy = explain(
        &config,
        &ExplainRequest::get("tcp://a:9000").unwrap(),
        &health,
    );
    assert_eq!(healthy.outcome, "the connection goes to a");
}

#[test]
fn a_tcp_timeout_is_shown_as_an_idle_timeout() {
    let text = explained("tcp://a:9000").to_string();
    assert!(text.contains("\nidle timeout 1h\n"), "{text}");
    assert!(!text.contains("\ntimeout"), "{text}");
}

#[test]
fn only_the_wire_form_repeats_fields_under_the_names_that_0_6_reads() {
    let ejected = |_: &Cluster, _: &Endpoint| EndpointHealth {
        ejected: Some(proxy_inspect::explain::ExplainedEjection {
            reason: "consecutive_5xx".to_owned(),
            remaining: "25s".parse().unwrap(),
        }),
        slow_start_percent: Some(40),
        connect_backoff: "1s".parse().ok(),
        ..EndpointHealth::default()
    };
    let request = ExplainRequest::get("http://shop.test/api").unwrap();
    let mut explanation = explain(&config().config, &request, &ejected);
    explanation.omitted_routes = 7;
    let targets = &mut explanation.chosen.as_mut().unwrap().targets;
    targets.truncate(1);
    let target = &mut targets[0];
    target.panic_mode = true;
    target.endpoints[0].outside_subset = true;
    let mut json = explanation.to_wire();
    // A 0.6 node sends the same.
    assert_eq!(
        serde_json::from_value::<Explanation>(json.clone()).unwrap(),
        explanation
    );
    let endpoint = "/chosen/targets/0/endpoints/0";
    let (health, ejected) = (
        format!("{endpoint}/health"),
        format!("{endpoint}/health/ejected"),
    );
    for (parent, name, old_name) in [
        ("", "omitted_routes", "untold"),
        ("/chosen/retry", "source", "given_by"),
        ("/chosen/targets/0", "total_weight", "of"),
        ("/chosen/targets/0", "panic_mode", "panics"),
        (endpoint, "outside_subset", "left_out"),
        (&health, "slow_start_percent", "starting"),
        (&health, "connect_backoff", "passed_by"),
        (&ejected, "reason", "why"),
        (&ejected, "remaining", "left"),
    ] {
        let fields = json.pointer_mut(parent).unwrap().as_object_mut().unwrap();
        let value = fields.remove(old_name).expect(old_name);
        assert_eq!(value, fields[name], "{name}");
    }
    assert_eq!(json, serde_json::to_value(&explanation).unwrap());
}
