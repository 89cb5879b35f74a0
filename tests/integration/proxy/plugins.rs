//! Plugins on real nodes: upload, admission, updates, permissions, restarts and snapshots.

use proxy_config::{MODULE_BYTES_MAX, ModuleDigest};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::harness::{
    CommandOutput, Mesh, Node, Traffic, Upstream, get, real_timeouts, skein, until,
};

const SHOWCASE: &[u8] = include_bytes!("../../../config-examples/plugins/showcase/showcase.wasm");
const TEAPOT: &str = "I'm a teapot\n";
const KETTLE: &str = "I'm a kettle\n";

/// Another version of the example, which replies with [`KETTLE`], and exceeds the store's request
/// limit.
fn large_version() -> Vec<u8> {
    let mut module = SHOWCASE.to_vec();
    let mut windows = module.windows(TEAPOT.len());
    let start = windows.position(|text| text == TEAPOT.as_bytes());
    let start = start.expect("the module has the text");
    module[start..start + KETTLE.len()].copy_from_slice(KETTLE.as_bytes());
    // A custom section: id 0, the length 100 << 14 in LEB128, and then an empty name and padding.
    module.extend([0, 0x80, 0x80, 100]);
    module.resize(module.len() + (100 << 14), 0);
    module
}

fn digest(module: &[u8]) -> String {
    ModuleDigest::from(<[u8; 32]>::from(Sha256::digest(module))).to_string()
}

fn chunk_key(module: &[u8], index: usize) -> String {
    format!("/skein/modules/default/{}/{index:04}", digest(module))
}

/// Runs `skein plugin add` on `module`, with the name and any options in `arguments`.
fn add(mesh: &Mesh, module: &[u8], arguments: &[&str]) -> CommandOutput {
    let file = mesh.dir.path().join("plugin.wasm");
    std::fs::write(&file, module).expect("written");
    let file = file.to_str().expect("UTF-8");
    mesh.skein(&[&["plugin", "add"], arguments, &[file]].concat())
}

/// Routes everything on port 8080 through the plugin `tour`.
fn config(upstream: &Upstream, plugin_config: &str) -> String {
    let wasm = format!("wasm: {{ plugin: tour, config: \"{plugin_config}\" }}");
    let filters = format!("filters: [{{ {wasm} }}]\nroutes:");
    upstream.config().replace("routes:", &filters)
}

fn upstream(mesh: &Mesh) -> Upstream {
    Upstream::start("app", (mesh.subnet.ip(101), 8000))
}

fn replies_with(node: &Node, text: &str) -> bool {
    get(node.address(8080), "any", "/teapot").is_ok_and(|response| response.body == text)
}

fn saved_modules(node: &Node) -> Vec<String> {
    let files = std::fs::read_dir(node.data.join("modules"));
    let names = files.into_iter().flatten().flatten();
    let names = names.map(|file| file.file_name().to_string_lossy().into_owned());
    names.collect()
}

#[track_caller]
fn assert_refused(output: CommandOutput, cause: &str) {
    let stderr = output.exits(3).stderr;
    assert!(stderr.contains(cause), "{stderr}");
}

#[test]
fn a_plugin_is_distributed_updated_under_load_and_served_without_the_store() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    add(&mesh, SHOWCASE, &["tour"]).ok();
    mesh.apply(&config(&upstream, "tag=blue"));
    assert!(mesh.nodes.iter().all(|node| replies_with(node, TEAPOT)));

    let module = large_version();
    // What an interrupted upload, or another client, may leave behind.
    for index in [1, 9] {
        mesh.skein(&["put", &chunk_key(&module, index), "junk"])
            .ok();
    }
    let traffic = Traffic::start(&mesh.addresses(8080), "any");
    traffic.wait_for(10);
    add(&mesh, &module, &["tour", "--wait"]).ok();
    assert!(mesh.nodes.iter().all(|node| replies_with(node, KETTLE)));
    traffic.wait_for(10);
    traffic.stop_without_failures();

    let listed = mesh.skein(&["plugin", "list", "-o", "json"]).ok().json();
    let expected = json!([{
        "namespace": "default", "name": "tour", "sha256": digest(&module), "size": module.len(),
        "used_by": ["VirtualHost/all"],
    }]);
    assert_eq!(listed["plugins"], expected);
    let again = add(&mesh, &module, &["tour", "-o", "json"]).ok().json();
    assert_eq!(again["summary"]["unchanged"], 1);
    assert_eq!(again["revision"], listed["revision"], "nothing is written");

    // The previous module stays with the previous configs, which the node can fall back to.
    let mut saved = [SHOWCASE, &module].map(|module| format!("{}.wasm", digest(module)));
    saved.sort();
    until("the node has saved both modules", || {
        let mut found = saved_modules(&mesh.nodes[0]);
        found.sort();
        found == saved
    });
    mesh.nodes.iter_mut().for_each(Node::kill);
    // Without its copy of the store, and alone, the node can only have the saved module.
    for directory in ["wal", "rows"] {
        std::fs::remove_dir_all(mesh.nodes[0].data.join(directory)).expect("removed");
    }
    mesh.nodes[0].start();
    until("the node runs the plugin", || {
        replies_with(&mesh.nodes[0], KETTLE)
    });
}

#[test]
fn the_leader_rejects_bad_modules_and_configs_and_protects_those_in_use() {
    let mesh = Mesh::start(1);
    let upstream = upstream(&mesh);
    let put_plugin = |module: &[u8]| {
        let (digest, size) = (digest(module), module.len());
        let value = format!("{{ kind: Plugin, name: tour, sha256: '{digest}', size: {size}B }}");
        mesh.skein(&["put", "/skein/config/default/Plugin/tour", &value])
    };
    let put_chunk = |module: &[u8], value| mesh.skein(&["put", &chunk_key(module, 0), value]);
    assert_refused(put_plugin(b"text"), "the module is not in the store");
    put_chunk(b"text", "other").ok();
    assert_refused(put_plugin(b"text"), "has another digest");
    put_chunk(b"text", "text").ok();
    assert_refused(put_plugin(b"text"), "WebAssembly");
    let with = |plugin_config| mesh.try_apply(&config(&upstream, plugin_config), &["--wait"]);
    assert_refused(with("tag=blue"), "there is no Plugin `tour`");

    add(&mesh, SHOWCASE, &["tour"]).ok();
    assert_refused(with("color=blue"), "unknown setting `color=blue`");
    with("tag=blue").ok();
    assert_refused(put_chunk(SHOWCASE, "junk"), "Plugin/tour");
    let delete_modules = || mesh.skein(&["del", "--prefix", "/skein/modules/"]);
    assert_refused(delete_modules(), "Plugin/tour");
    let in_use = "remove these filters first\n  VirtualHost/all: filters[0].wasm.plugin\n";
    assert_refused(mesh.skein(&["plugin", "remove", "tour"]), in_use);
    assert!(replies_with(&mesh.nodes[0], TEAPOT));

    // The module stays after the last Plugin that names it is removed, for a rollback.
    add(&mesh, SHOWCASE, &["twin"]).ok();
    mesh.apply_opening(&upstream.config());
    let get_chunk = || mesh.skein(&["get", &chunk_key(SHOWCASE, 0), "--keys-only"]);
    mesh.skein(&["plugin", "remove", "tour"]).ok();
    get_chunk().ok();
    mesh.skein(&["plugin", "remove", "twin"]).ok();
    mesh.skein(&["config", "rollback"]).ok();
    mesh.skein(&["plugin", "remove", "twin"]).ok();
    mesh.skein(&["plugin", "remove", "twin"]).exits(4);
    delete_modules().ok();
    get_chunk().exits(4);
}

#[test]
fn a_bad_file_is_rejected_before_any_node_is_contacted() {
    // No node is running.
    let mesh = Mesh::prepare(1);
    assert_refused(add(&mesh, b"", &["a"]), "plugin.wasm: ");
    assert_refused(add(&mesh, &SHOWCASE[..1000], &["a"]), "plugin.wasm: ");
    let too_large = vec![0; MODULE_BYTES_MAX + 1];
    assert_refused(add(&mesh, &too_large, &["a"]), "larger than 32 MiB");
    add(&mesh, SHOWCASE, &["a b"]).exits(2);
    add(&mesh, SHOWCASE, &["x/a", "--namespace", "y"]).exits(2);
    mesh.skein(&["plugin", "add", "a", "no-such.wasm"]).exits(4);
}

#[test]
fn a_role_can_be_limited_to_the_plugins_of_one_namespace() {
    let mesh = Mesh::start(1);
    for command in [
        "user add root --new-password r00t",
        "user grant-role root root",
        "user add ann --new-password s3cret",
        "role add team",
        "role grant-permission team readwrite /skein/config/team/ --prefix",
        "role grant-permission team readwrite /skein/modules/team/ --prefix",
        "user grant-role ann team",
        "auth enable",
    ] {
        mesh.skein(&command.split(' ').collect::<Vec<_>>()).ok();
    }
    let ann = "--user=ann:s3cret";
    add(&mesh, SHOWCASE, &["team/tour", ann]).ok();
    let listed = mesh.skein(&["plugin", "list", "--namespace=team", ann]);
    assert!(listed.ok().stdout.contains(&digest(SHOWCASE)[..12]));
    let denied = mesh.skein(&["put", &chunk_key(SHOWCASE, 0), "junk", ann]);
    assert!(denied.exits(1).stderr.contains("permission denied"));
    mesh.skein(&["plugin", "remove", "tour", "--namespace=team", ann])
        .ok();
}

#[test]
fn a_snapshot_carries_plugins() {
    let (old, mut new) = (Mesh::start(1), Mesh::prepare(1));
    add(&old, SHOWCASE, &["tour"]).ok();
    old.apply(&config(&upstream(&old), "tag=blue"));
    let file = old.dir.path().join("backup.skein");
    let file = file.to_str().expect("UTF-8");
    old.skein(&["snapshot", "save", file]).ok();
    let data = new.nodes[0].data.to_str().expect("UTF-8");
    skein(&["snapshot", "restore", file, "--data-dir", data]).ok();
    new.nodes[0].start();
    until("the restored node runs the plugin", || {
        replies_with(&new.nodes[0], TEAPOT)
    });
}
