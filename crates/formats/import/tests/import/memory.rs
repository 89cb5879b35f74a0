//! The memory that reading YAML takes is bounded by its size: for config, keys, Settings and imports.
//!
//! This is the lowest crate that reaches all those readers. Each case runs in a process of its own,
//! so that the peak is its own, and under a limit, so that a failure spares the machine.

use std::process::Command;

use import::{Options, Product, convert};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use proxy_config::resource::Spec;
use proxy_config::{parse_documents, parse_put};
use serde_json::json;

const TEST: &str = "memory::memory_is_bounded_by_the_size_of_the_input";
const CASE: &str = "SKEIN_MEMORY_CASE";
const BYTES_MIN: usize = 96 << 20;
const BYTES_PER_BYTE: usize = 128;

/// Makes a YAML value from a text and a count.
type Shape = fn(&str, usize) -> String;

const SHAPES: [(&str, Shape); 7] = [
    ("texts", |text, count| {
        format!("[&a {text}{}]", ", *a".repeat(count))
    }),
    ("merges", |text, count| {
        format!("[&a {{? {text} : x}}{}]", ", {<<: *a}".repeat(count))
    }),
    ("escapes", |text, count| {
        let fields = joined(count / 20, |it| format!("k{it}: *a"));
        format!("{{a: &a \"{}\", {fields}}}", text.replace('x', "\\0"))
    }),
    ("values", |_, count| {
        let fields = joined(100, |it| format!("k{it}: {{a: x}}"));
        format!("[&a {{{fields}}}{}]", ", *a".repeat(count / 2))
    }),
    ("depth", |_, _| {
        let (open, close) = ("[".repeat(50), "]".repeat(50));
        let level = |it| format!("&a{} {open}*a{it}{close}", it + 1);
        format!("[&a0 x, {}]", joined(150, level))
    }),
    ("paths", |text, count| {
        let fields = joined(count, |it| format!("k{it}: x"));
        format!("{{? {text} : {{{fields}}}}}")
    }),
    ("items", |_, count| format!("[{}]", "x,".repeat(count * 5))),
];

/// Reads an input that contains the value, and returns the size of that input.
type Reader = fn(&str) -> usize;

const READERS: [(&str, Reader); 9] = [
    ("config", config),
    ("documents", |value| {
        config(&format!("---\n{{kind: Cluster, name: a, labels: {value}}}\n").repeat(3))
    }),
    ("put", |value| {
        let text = format!("env: {value}");
        drop(parse_put("/skein/config/a/Settings/a", text.as_bytes()));
        text.len()
    }),
    ("key", |value| {
        let policy = "{kind: KeyPolicy, name: a, prefix: a, format: yaml, schema: {items: false}}";
        let Spec::KeyPolicy(spec) = parse_documents("", policy).unwrap().remove(0).spec else {
            unreachable!("it is a KeyPolicy")
        };
        drop(spec.checker().unwrap().unwrap().check(value.as_bytes()));
        value.len()
    }),
    ("settings", |value| {
        config(&json!({"kind": "Settings", "name": "a", "files": {"a.yaml": value}}).to_string())
    }),
    ("envoy", |value| {
        let text = format!("static_resources: {{clusters: {value}}}");
        imported(Product::Envoy, &text)
    }),
    ("config map", |value| {
        let file = json!(format!("static_resources: {{clusters: {value}}}"));
        let data = format!(
            "{{a: &a {file}, {}}}",
            joined(40, |it| format!("k{it}: *a"))
        );
        let text = format!("{{apiVersion: v1, kind: ConfigMap, data: {data}}}");
        imported(Product::Envoy, &text)
    }),
    ("istio", |value| {
        let head = "apiVersion: networking.istio.io/v1\nkind: VirtualService\nmetadata: {name: a}";
        let text = format!("{head}\nspec: {{hosts: [a], http: {value}}}");
        imported(Product::Istio, &text)
    }),
    ("gateway", |value| {
        let head = "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {name: a}";
        let text = format!("{head}\nspec: {{listeners: {value}}}");
        imported(Product::GatewayApi, &text)
    }),
];

fn joined(count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect::<Vec<_>>().join(", ")
}

fn config(text: &str) -> usize {
    drop(parse_documents("in.yaml", text));
    text.len()
}

fn imported(product: Product, text: &str) -> usize {
    let options = Options::default();
    drop(convert(product, &[("in", text)], &options, &|_| Ok(())));
    text.len()
}

fn peak_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|it| it.strip_prefix("VmHWM:"));
    let kib = line.unwrap().trim_end_matches("kB").trim();
    kib.parse::<usize>().unwrap() << 10
}

fn run_case(case: &str) {
    let numbers = case.split(' ').map(|it| it.parse().unwrap());
    let [shape, reader, length, count] = numbers.collect::<Vec<usize>>()[..] else {
        unreachable!("a case has four numbers")
    };
    let ((_, shape), (_, read)) = (SHAPES[shape], READERS[reader]);
    let before = peak_bytes();
    let size = read(&shape(&"x".repeat(length), count));
    let used = peak_bytes() - before;
    assert!(
        used <= BYTES_MIN + BYTES_PER_BYTE * size,
        "{size} bytes took {} MiB",
        used >> 20
    );
}

#[test]
fn memory_is_bounded_by_the_size_of_the_input() {
    if let Ok(case) = std::env::var(CASE) {
        return run_case(&case);
    }
    let (mut runner, mut failures) = (TestRunner::deterministic(), Vec::new());
    for (shape, (shape_name, _)) in SHAPES.iter().enumerate() {
        for (reader, (reader_name, _)) in READERS.iter().enumerate() {
            let sizes = (10_000..100_000, 5_000..20_000).new_tree(&mut runner);
            let (length, count) = sizes.unwrap().current();
            let output = Command::new("sh")
                .args(["-c", r#"ulimit -v 2097152 && exec "$@""#, "sh"])
                .arg(std::env::current_exe().unwrap())
                .args(["--exact", TEST, "--nocapture"])
                .env(CASE, format!("{shape} {reader} {length} {count}"))
                .env("RUST_BACKTRACE", "0")
                .output()
                .unwrap();
            if !String::from_utf8_lossy(&output.stdout).contains(" 1 passed") {
                let error = String::from_utf8_lossy(&output.stderr);
                failures.push(format!("{shape_name} in {reader_name}: {}", error.trim()));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
