//! Tests of the checks, with the example plugin.

use proxy_config::validate_config;
use store_mvcc::TxnOp;

use super::*;
use crate::plugins::testing::{TestStore, id_of, plugin, resource};

const SHOWCASE: &[u8] =
    include_bytes!("../../../../../../config-examples/plugins/showcase/showcase.wasm");

fn host(config: &str) -> Resource {
    resource(&format!(
        "kind: VirtualHost\nname: all\ndomains: ['*']\nroutes:\n\
         - {{ filters: [{{ wasm: {{ plugin: a, config: '{config}' }} }}], \
         respond: {{ status: 200 }} }}"
    ))
}

fn texts(errors: &[Diagnostic]) -> String {
    errors.iter().map(ToString::to_string).collect()
}

fn change(store: &TestStore, before: &[Resource], after: &[Resource]) -> String {
    let before = validate_config(&before.iter().cloned().collect()).unwrap();
    let after = before.next(&after.iter().cloned().collect()).unwrap();
    texts(&check_config(&store.image(), &before, &after))
}

fn write(store: &TestStore, op: Op, config: &[Resource]) -> String {
    let config = config.iter().cloned().collect();
    texts(&check_chunk_writes(&store.image(), &[op], &config))
}

fn put(index: usize, value: impl Into<Vec<u8>>) -> PutOp {
    PutOp::new(id_of(b"module").chunk_key(index), value.into())
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "`{part}` is not in `{text}`");
}

#[test]
fn a_plugin_needs_a_complete_module_that_loads() {
    let mut store = TestStore::new();
    let add = |store: &TestStore, module| change(store, &[], &[plugin("a", module)]);
    assert_contains(&add(&store, b"module"), "sha256: the module is not in");
    store.commit(Command::Put(put(0, "mod")));
    assert_contains(&add(&store, b"module"), "is incomplete");
    store.upload(b"module");
    assert_contains(&add(&store, b"module"), "WebAssembly");
    store.upload(SHOWCASE);
    assert_eq!(add(&store, SHOWCASE), "");

    let named = format!("kind: Plugin\nname: a\nsha256: {}", id_of(SHOWCASE).digest);
    let wrong_size = resource(&format!("{named}\nsize: 1B"));
    assert_contains(&change(&store, &[], &[wrong_size]), "size: the module has");
    let elsewhere = resource(&format!("{named}\nsize: 1B\nnamespace: other"));
    assert_contains(&change(&store, &[], &[elsewhere]), "is not in the store");
}

#[test]
fn a_filter_needs_a_config_that_the_plugin_accepts() {
    let mut store = TestStore::new();
    store.upload(SHOWCASE);
    let with = |config| [plugin("a", SHOWCASE), host(config)];
    assert_eq!(change(&store, &[], &with("tag=a")), "");
    let refused = change(&store, &with("tag=a"), &with("color=a"));
    assert_contains(
        &refused,
        "VirtualHost/all: routes[0].filters: filter `wasm`",
    );
    // The filter is unchanged, but gets another module.
    let before = [plugin("a", b"lenient"), host("color=a")];
    assert_eq!(change(&store, &before, &with("color=a")), refused);
}

#[test]
fn unchanged_plugins_and_filters_are_not_loaded() {
    // Loading the module would fail, because the store is empty.
    let before = [plugin("a", b"module"), host("tag=a")];
    let mut after = before.clone();
    for resource in &mut after {
        resource.metadata.labels.insert("a".into(), "b".into());
    }
    assert_eq!(change(&TestStore::new(), &before, &after), "");
}

#[test]
fn the_chunks_of_a_plugin_cannot_be_changed() {
    let mut store = TestStore::new();
    store.upload(b"module");
    let used = [plugin("a", b"module")];
    let delete = |prefix: &str| Op::Delete(DeleteOp::new(KeyRange::prefix(prefix.to_owned())));
    let nested = TxnOp {
        failure: vec![Op::Put(put(0, "nod"))],
        ..TxnOp::default()
    };
    for op in [
        Op::Put(put(0, "nod")),
        Op::Put(put(2, "s")),
        Op::Txn(Box::new(nested)),
        delete(&id_of(b"module").chunk_key(1)),
        delete("/skein/m"),
    ] {
        assert_contains(&write(&store, op.clone(), &used), "Plugin/a: the write");
        assert_eq!(write(&store, op, &[]), "");
    }
    assert_eq!(write(&store, Op::Put(put(0, "mod")), &used), "");
    let beyond_the_end = delete(&id_of(b"module").chunk_key(2));
    assert_eq!(write(&store, beyond_the_end, &used), "");
    // A damaged module can be repaired.
    store.commit(Command::Put(put(0, "nod")));
    assert_eq!(write(&store, Op::Put(put(0, "mod")), &used), "");
}

#[test]
fn invalid_chunks_are_rejected() {
    let mut store = TestStore::new();
    store.commit(Command::Put(put(0, vec![0; MODULE_BYTES_MAX])));
    let leased = PutOp {
        lease: 7,
        ..put(0, "a")
    };
    for (put, error) in [
        (
            PutOp::new("/skein/modules/a", "a"),
            "not the key of a chunk",
        ),
        (leased, "cannot have a lease"),
        (put(1, "a"), "larger than 32 MiB"),
    ] {
        assert_contains(&write(&store, Op::Put(put), &[]), error);
    }
}

#[test]
fn only_plugins_and_their_filters_may_load_a_module() {
    let other = resource("{kind: Cluster, name: a, endpoints: ['10.0.0.1:1']}");
    let commands = [plugin("a", b"module"), host("tag=a"), other]
        .map(|it| Command::Put(PutOp::new(it.key(), it.canonical_json())));
    assert_eq!(commands.map(|it| may_load_module(&it)), [true, true, false]);
}
