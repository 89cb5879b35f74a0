//! Which modules and configs are accepted, and what the errors say.

use std::sync::Arc;

use proxy_filters::NodeContext;
use proxy_filters::testing::worker_without_clusters;

use super::support::{OneModule, Running, compile, on_worker, plugin, plugin_with_imports};
use crate::{Host, check_config, validate};

#[track_caller]
fn assert_invalid(module: &[u8], expected: &str) {
    let message = validate(module).unwrap_err().to_string();
    assert!(
        message.contains(expected) && !message.contains('\n'),
        "{message}"
    );
}

#[test]
fn files_that_are_not_plugins_are_rejected() {
    let text = |text: &str| wat::parse_str(text).unwrap();
    let valid = plugin("");
    assert_eq!(validate(&valid).unwrap().abi_version, "0.2.1");
    assert_invalid(b"", "not a WebAssembly module");
    assert_invalid(&valid[..valid.len() - 1], "truncated");
    assert_invalid(
        &text("(module (func (result i32)))"),
        "not valid WebAssembly",
    );
    assert_invalid(&text("(module)"), "not a proxy-wasm plugin");
    let old = r#"(module (func (export "proxy_abi_version_0_1_0")))"#;
    assert_invalid(&text(old), "ABI 0.1.0");
    let marker = r#"(func (export "proxy_abi_version_0_2_0"))"#;
    assert_invalid(&text(&format!("(module {marker})")), "`memory`");
    let with_memory = |pages| {
        text(&format!(
            r#"(module {marker} (memory (export "memory") {pages}))"#
        ))
    };
    assert_invalid(&with_memory(1), "`malloc`");
    assert_invalid(&with_memory(65_536), "raise `memory`");
}

#[test]
fn imports_and_exports_must_have_the_types_of_the_abi() {
    let importing = |import: &str| plugin_with_imports(&format!("(import {import})"), "");
    assert_invalid(
        &importing(r#""env" "system" (func)"#),
        "imports `env.system`",
    );
    assert_invalid(&importing(r#""env" "g" (global i32)"#), "imports `env.g`");
    assert_invalid(
        &importing(r#""env" "proxy_get_metric" (func (param i64))"#),
        "type [i64] -> [] instead of [i32, i32] -> [i32]",
    );
    assert_invalid(
        &plugin(r#"(func (export "proxy_on_tick"))"#),
        "exports `proxy_on_tick`",
    );
    assert_invalid(
        &plugin("(table 10000000 funcref)"),
        "cannot be instantiated",
    );
}

#[test]
fn start_that_traps_or_loops_is_rejected() {
    assert_invalid(&plugin("(on _start unreachable)"), "`_start` trapped");
    let looping = plugin("(func $spin (loop (br 0))) (start $spin)");
    let error = check_config(&looping, &compile(&looping, "cpu_limit: 10ms").1).unwrap_err();
    assert!(error.to_string().contains("raise `cpu_limit`"), "{error}");
}

#[test]
fn rejected_config_is_reported_with_the_plugins_message() {
    let module = plugin(
        "(on configure
            (if (local.get 1) (then (return #1)))
            (drop (call $log #4 'no tag\nis set')) #0)",
    );
    assert_eq!(
        check_config(&module, &compile(&module, "config: x").1),
        Ok(())
    );
    let (id, settings) = compile(&module, "");
    let expected = "the plugin rejected its `config`; it logged: no tag\\nis set";
    assert_eq!(
        check_config(&module, &settings).unwrap_err().to_string(),
        expected
    );

    let start = |module| {
        let host = Host::new(Arc::new(OneModule(module)));
        let started = host.start(&id, &settings, &NodeContext::default());
        started.err().unwrap().to_string()
    };
    assert_eq!(start(module), format!("plugin test: {expected}"));
    assert!(start(plugin("")).contains("does not match its digest"));
}

#[test]
fn config_is_a_string_as_it_is_and_anything_else_as_json() {
    for (yaml, expected) in [
        ("'a: 1'", "a: 1"),
        ("plain text", "plain text"),
        ("42", "42"),
        (
            "{ z: 1, a: [true, '2', 2.5, ~, no, 007], m: {} }",
            r#"{"z":1,"a":[true,"2",2.5,null,"no","007"],"m":{}}"#,
        ),
    ] {
        let (_, wasm) = compile(b"", &format!("config: {yaml}"));
        assert_eq!(wasm.settings.config, expected);
    }
}

#[test]
fn wasi_gives_the_configured_environment_and_no_files() {
    let imports = r#"
        (import "wasi_snapshot_preview1" "environ_get" (func $environ (param i32 i32) (result i32)))
        (import "wasi_unstable" "fd_prestat_get" (func $prestat (param i32 i32) (result i32)))
        (import "wasi_unstable" "proc_exit" (func $exit (param i32)))"#;
    let functions = "
        (on _start (drop (call $environ #100 #200)) (call $exit #0))
        (on request_headers
            (call $set #0 'environment' (i32.load #100) #7)
            (call $set #0 'errno' (call $digit (call $prestat #3 #0)))
            (drop (call $get_buffer_bytes #6 #0 #-1 #0 #4))
            (call $set #0 'vm-config' (call $result)) #0)";
    on_worker(async {
        let module = plugin_with_imports(imports, functions);
        let fields = "environment: { MODE: on }, vm_config: [1]";
        let running = Running::start_on(&worker_without_clusters(), module, fields);
        let sent = running.send(&[]).await;
        let seen = ["environment", "errno", "vm-config"].map(|name| sent.header(name));
        assert_eq!(seen, ["MODE=on", "8", "[1]"]);
    });
}
