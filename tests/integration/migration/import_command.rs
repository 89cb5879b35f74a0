//! The streams and exit codes of `skein import envoy|istio|gateway-api|nginx`.

use crate::harness::skein::{CommandOutput, skein, skein_with_input};

const CLUSTER: &str = "\
static_resources:
  clusters:
  - name: web
    type: STRICT_DNS
";

fn import(input: &str, flags: &[&str]) -> CommandOutput {
    let command = ["import", "envoy", "-", "--cluster-endpoint", "web=app:8000"];
    skein_with_input(&[&command[..], flags].concat(), input.as_bytes())
}

#[track_caller]
fn assert_valid(config: &str) {
    skein_with_input(&["config", "validate", "-f", "-"], config.as_bytes()).ok();
}

#[test]
fn an_unknown_field_is_reported_and_needs_allow_partial() {
    let complete = import(CLUSTER, &[]).ok();
    assert!(complete.stdout.contains("app:8000"), "{}", complete.stdout);
    assert_valid(&complete.stdout);

    let input = format!("{CLUSTER}    \"new\\e[2J\": 1\n");
    let partial = import(&input, &[]).exits(3);
    let line = "-:5: routing: clusters[0].new\\x1b[2J: this field is not recognised";
    assert!(partial.stderr.contains(line), "{}", partial.stderr);
    assert_eq!(partial.stdout, complete.stdout);

    let report = import(&input, &["--allow-partial", "-o", "json"]).ok();
    let report = report.json();
    assert_eq!(report["config"], complete.stdout);
    assert_eq!(report["complete"], false);
    let last = report["findings"].as_array().unwrap().last().unwrap();
    assert_eq!(last["line"], 5);
    assert_eq!(last["impact"], "routing");
}

#[test]
fn the_output_is_valid_even_if_nothing_was_converted() {
    for product in ["envoy", "istio", "gateway-api"] {
        let input = b"{ apiVersion: v1, kind: ConfigMap, metadata: { name: colours } }";
        let output = skein_with_input(&["import", product, "-", "--allow-partial"], input).ok();
        assert_eq!(output.stdout.trim(), import::NO_RESOURCES);
        assert_valid(&output.stdout);
    }
}

#[test]
fn bad_input_gives_an_error_and_no_config() {
    for (input, code, error) in [("a: [", 3, "not valid YAML"), ("", 1, "no documents")] {
        let output = import(input, &["--allow-partial"]).exits(code);
        assert!(output.stderr.contains(error), "{}", output.stderr);
        assert_eq!(output.stdout, "");
    }
    let output = import(CLUSTER, &["--cluster-endpoint", "web"]).exits(2);
    assert!(output.stderr.contains("CLUSTER=HOST:PORT"));
    let output = skein(&["import", "istio", "/nonexistent/a.yaml"]).exits(1);
    assert!(output.stderr.contains("/nonexistent/a.yaml"));
}

#[test]
fn nginx_includes_and_variables_are_resolved() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name, text: &[u8]| std::fs::write(directory.path().join(name), text).unwrap();
    write(
        "nginx.conf",
        b"# caf\xe9\nhttp { include /etc/nginx/*.site; }",
    );
    write(
        "a.site",
        b"# \xd6\xd0\nserver { location / { proxy_pass http://${APP}; } }",
    );
    let path = directory.path().to_str().unwrap();
    let unset = skein(&["import", "nginx", path]).exits(3);
    assert!(
        unset.stderr.contains("a.site:2: routing: proxy_pass"),
        "{}",
        unset.stderr
    );
    let complete = skein(&["import", "nginx", path, "--env", "APP=app:8000"]).ok();
    assert!(complete.stdout.contains("app:8000"), "{}", complete.stdout);
    assert_valid(&complete.stdout);
}
