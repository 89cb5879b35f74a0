//! The forms of Envoy's config: v2, xDS files and config dumps.

use import::{Options, Product};
use serde_json::json;

use crate::envoy_fixtures::{
    Imported, chain, cluster, endpoint, import, import_listener, listener, locality, manager, typed,
};
use crate::support::converted_with;

const V2: &str = "
admin: { access_log_path: /dev/null }
static_resources:
  listeners:
  - address: { socket_address: { address: 0.0.0.0, port_value: 8000 } }
    filter_chains:
    - tls_context:
        common_tls_context:
          tls_certificates: { certificate_chain: { filename: /a.pem }, private_key: { filename: /a.key } }
      filters:
      - name: envoy.http_connection_manager
        config:
          codec_type: auto
          idle_timeout: 30s
          route_config:
            virtual_hosts:
            - { name: all, domains: '*', routes: [{ match: { prefix: / }, route: { cluster: app } }] }
          http_filters: [{ name: envoy.router }]
  clusters:
  - { name: app, type: logical_dns, lb_policy: least_request, tls_context: { sni: app.example } }
  - { name: old, hosts: [{ socket_address: { address: old.example, port_value: 81 } }] }
";

fn with_endpoint(text: &str, cluster: &str) -> Imported {
    let options = Options {
        namespace: None,
        cluster_endpoints: vec![(cluster.to_owned(), "10.0.0.9:443".to_owned())],
    };
    Imported(converted_with(
        Product::Envoy,
        &[("v2.yaml", text)],
        &options,
    ))
}

#[test]
fn v2_spellings_are_read_and_missing_endpoints_can_be_supplied() {
    import(V2).blocked_by("--cluster-endpoint app=HOST:PORT");
    with_endpoint(V2, "ap").blocked_by("\"ap\", which is not a cluster");
    let imported = with_endpoint(V2, "app").complete();
    let (listener, clusters) = (imported.only("Listener"), imported.all("Cluster"));
    assert_eq!(listener["tls"]["certificates"][0]["private_key"], "/a.key");
    assert_eq!(listener["idle_timeout"], "30s");
    assert_eq!(
        (&clusters[0]["endpoints"], &clusters[0]["tls"]["sni"]),
        (&json!(["10.0.0.9:443"]), &json!("app.example"))
    );
    assert_eq!(clusters[1]["endpoints"], json!(["old.example:81"]));
}

/// A resource list with one resource, given in flow style.
fn list(kind: &str, resource: &str) -> String {
    format!(
        "version_info: '1'\nresources: [{{ '@type': type.googleapis.com/envoy.v3.{kind}, {}]",
        &resource[1..]
    )
}

#[test]
fn xds_files_are_one_config_and_each_missing_one_is_reported() {
    let source = "{ path_config_source: { path: /etc/envoy/x.yaml } }";
    let http = typed(
        "HttpConnectionManager",
        &format!("rds: {{ route_config_name: r, config_source: {source} }}"),
    );
    let sds = format!(
        "common_tls_context: {{ tls_certificate_sds_secret_configs: [{{ name: s, sds_config: \
         {source} }}] }}"
    );
    let tls = format!("transport_socket: {}", typed("DownstreamTlsContext", &sds));
    let files = [
        (
            list("Listener", &listener(&[chain("", &http, &tls)], "")),
            "the listeners in",
        ),
        (
            list(
                "RouteConfiguration",
                "{ name: r, virtual_hosts: [{ name: h, domains: ['*'], routes: [{ match: { \
                 prefix: / }, route: { cluster: 'out|80' } }] }] }",
            ),
            "no route configuration",
        ),
        (
            list(
                "Cluster",
                "{ name: 'out|80', type: EDS, eds_cluster_config: { service_name: e, eds_config: \
                 { ads: {} } } }",
            ),
            "no cluster",
        ),
        (
            list(
                "ClusterLoadAssignment",
                &format!(
                    "{{ cluster_name: e, endpoints: [{}] }}",
                    locality(&[endpoint("10.0.0.2", "")], "")
                ),
            ),
            "its EDS file",
        ),
        (
            list(
                "Secret",
                "{ name: s, tls_certificate: { certificate_chain: { filename: /s.pem }, \
                 private_key: { filename: /s.key } } }",
            ),
            "no secret",
        ),
    ];
    let bootstrap = format!("dynamic_resources: {{ lds_config: {source}, cds_config: {source} }}");
    let without = |left_out: &str| {
        let kept = files.iter().filter(|(_, problem)| *problem != left_out);
        let mut inputs: Vec<_> = kept.map(|(text, name)| (*name, text.as_str())).collect();
        inputs.push(("envoy.yaml", &bootstrap));
        Imported(converted_with(Product::Envoy, &inputs, &Options::default()))
    };
    let whole = without("").complete();
    assert_eq!(whole.only("VirtualHost")["routes"][0]["to"], "out-80");
    assert_eq!(whole.only("Cluster")["endpoints"], json!(["10.0.0.2:80"]));
    assert_eq!(
        whole.only("Listener")["tls"]["certificates"][0]["private_key"],
        "/s.key"
    );
    for (_, problem) in &files {
        without(problem).blocked_by(problem);
    }
    assert!(without("no secret").all("Listener").is_empty());
}

#[test]
fn a_config_dump_has_each_resource_once() {
    let (fixed, edge) = (
        cluster("a", ""),
        listener(&[chain("", &manager("b", ""), "")], ""),
    );
    let dump = format!(
        "configs:
- '@type': type.googleapis.com/envoy.admin.v3.BootstrapConfigDump
  bootstrap: {{ static_resources: {{ clusters: [{fixed}] }}, dynamic_resources: {{ lds_config: {{ ads: {{}} }} }} }}
- '@type': type.googleapis.com/envoy.admin.v3.ClustersConfigDump
  static_clusters: [{{ cluster: {fixed} }}]
  dynamic_active_clusters: [{{ version_info: '7', cluster: {} }}]
- '@type': type.googleapis.com/envoy.admin.v3.ListenersConfigDump
  dynamic_listeners: [{{ name: edge, active_state: {{ listener: {edge}, last_updated: now }} }}]",
        cluster("b", "")
    );
    let imported = import(&dump).complete();
    assert_eq!(
        (
            imported.all("Cluster").len(),
            imported.all("Listener").len()
        ),
        (2, 1)
    );
}

#[test]
fn a_typed_struct_is_unwrapped() {
    let proxy = typed(
        "TypedStruct",
        "type_url: type.googleapis.com/envoy.v3.TcpProxy, value: { cluster: b }",
    );
    let imported = import_listener(&listener(&[chain("", &proxy, "")], "")).complete();
    assert_eq!(imported.only("Listener")["to"], "b");
}

#[test]
fn only_runtime_keys_that_the_config_may_read_block() {
    let layer = |values| {
        import(&format!(
            "layered_runtime: {{ layers: [{{ name: a, static_layer: {values} }}] }}"
        ))
    };
    layer("{ overload: { global_downstream_max_connections: 9 } }").complete();
    layer("{ routing.canary: 50 }").blocked_by("runtime key");
}

#[test]
fn an_inline_key_becomes_one_secret_and_stays_out_of_the_report() {
    let example = include_str!("../../../../../config-examples/secrets.yaml");
    let pem = |label: &str| {
        let end = format!("-----END {label}-----");
        let text = &example[example.find(&format!("-----BEGIN {label}")).unwrap()..];
        let lines = text[..text.find(&end).unwrap() + end.len()].lines();
        json!({ "inline_string": lines.map(str::trim).collect::<Vec<_>>().join("\n") })
    };
    let import_key = |key| {
        let pair = json!({ "certificate_chain": pem("CERTIFICATE"), "private_key": key });
        let context = typed(
            "DownstreamTlsContext",
            &format!("common_tls_context: {{ tls_certificates: [{pair}, {pair}] }}"),
        );
        import_listener(&listener(
            &[chain(
                "",
                &manager("a", ""),
                &format!("transport_socket: {context}"),
            )],
            "",
        ))
    };
    let imported = import_key(pem("PRIVATE KEY"))
        .complete()
        .reports("keep it private");
    assert_eq!(imported.0.yaml.matches("kind: Secret").count(), 1);
    assert_eq!(
        imported.only("Listener")["tls"]["certificates"],
        json!(["certificate"])
    );
    assert!(!format!("{:?}", imported.0.findings).contains("BEGIN"));

    import_key(json!({ "filename": "[redacted]" })).blocked_by("hides the paths");
    let redacted = import_key(json!({ "inline_string": "[redacted]" })).blocked_by("redacts keys");
    assert!(redacted.all("Listener").is_empty());
}

#[test]
fn a_config_map_is_read_and_other_objects_are_named() {
    let object = |kind: &str| format!("apiVersion: v1\nkind: {kind}\n");
    let file = format!(
        "admin: {{}}\n    static_resources: {{ clusters: [{}] }}",
        cluster("a", "")
    );
    let text = format!(
        "{}data:\n  envoy.yaml: |\n    {file}\n---\n{}",
        object("ConfigMap"),
        object("Service")
    );
    import(&text)
        .complete()
        .reports("input.yaml:5: telemetry: admin")
        .only("Cluster");
    import(&object("Service")).blocked_by("this is a Kubernetes Service");
    import(&object("EnvoyFilter")).blocked_by("patches Istio's proxies");
}

#[test]
fn damage_from_copying_or_templates_is_named() {
    let clusters = |more| {
        format!(
            "static_resources:\n  clusters:\n  - {}\n",
            cluster("a", more)
        )
    };
    for (text, cause) in [
        (
            format!("```yaml\n{}```\n", clusters("")),
            "Markdown code fence",
        ),
        (
            clusters("").replace("  clusters", "\u{a0} clusters"),
            "no-break space",
        ),
        (
            clusters("connect_timeout: \u{201c}1s\u{201d}"),
            "typographic quote",
        ),
        (
            clusters("connect_timeout: $TIMEOUT"),
            "template placeholder",
        ),
    ] {
        let outcome = import::convert(
            Product::Envoy,
            &[("a.yaml", &text)],
            &Options::default(),
            &|_| Ok(()),
        );
        assert_eq!(
            format!("{outcome:?}").matches(cause).count(),
            1,
            "{outcome:?}"
        );
    }
}

#[test]
fn equal_findings_share_a_line() {
    let clusters = ["a", "b", "c"].map(|name| cluster(name, "dns_refresh_rate: 1s"));
    let imported = import(&format!(
        "static_resources: {{ clusters: [{}] }}",
        clusters.join(",\n  ")
    ));
    let lines = import::report_lines(&imported.0.findings);
    assert_eq!((imported.0.findings.len(), lines.len()), (3, 1));
    assert!(
        lines[0].ends_with("(3 times: also line 2, line 3)"),
        "{lines:?}"
    );
}
