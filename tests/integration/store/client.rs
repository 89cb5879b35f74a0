//! The Rust client's `config().apply` and `follow`, and the outage reports of the commands that are
//! built on it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Child;

use store_client::{Client, ClientError, ClientOptions};

use crate::harness::{Mesh, WAIT_TIMEOUT, command, real_timeouts, skein, until};

const CLUSTERS: &str = "# Two resources.
---
{ kind: Cluster, name: a, service: a }
---
kind: Cluster
name: b
service: b
";

pub(super) struct Running(pub(super) Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn applied_documents_become_one_version() {
    let mesh = Mesh::start(1);
    let options = ClientOptions {
        deadline: WAIT_TIMEOUT,
        ..ClientOptions::default()
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(async { Client::new([mesh.endpoints()], options).unwrap() });
    let apply = |yaml: &str| runtime.block_on(client.config().apply(yaml));
    let applied = apply(CLUSTERS).unwrap();
    assert_eq!(apply(CLUSTERS).unwrap().version, applied.version);
    for invalid in [
        "",
        "{",
        "{ kind: Cluster, name: c, service: c }\n---\nkind: Nothing",
    ] {
        let result = apply(invalid);
        assert!(
            matches!(result, Err(ClientError::Refused { .. })),
            "{result:?}"
        );
    }
    let history = mesh.skein(&["config", "history", "-o", "json"]).ok().json();
    assert_eq!(history["versions"][0]["version"], applied.version);
    assert_eq!(
        history["versions"][0]["author"],
        store_client::claimed_author()
    );
}

#[test]
fn a_json_policy_kv_apply_and_follow_work_together() {
    let mesh = Mesh::start(1);
    let run = |line: &str, input: &str| {
        mesh.skein_with_input(&Vec::from_iter(line.split(' ')), input.as_bytes())
    };
    let policy = "{kind: KeyPolicy, name: shop, prefix: shop/, format: json}";
    run("apply -f -", policy).ok();
    let shop = "workers: 4\ndb: {host: db1, pin: '123456', replicas: [a, b]}";
    let refusal = run("kv apply -f - --prefix shop/", shop).exits(3).stderr;
    assert!(refusal.contains("--values json"), "{refusal}");
    run("kv apply -f - --prefix shop/ --values json", shop).ok();
    run(
        "kv diff -f - --prefix shop/ --values json --exit-code",
        shop,
    )
    .ok();
    let followed = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::new([mesh.endpoints()], ClientOptions::default()).unwrap();
        let client = client.with_deadline(WAIT_TIMEOUT);
        let request = client.follow::<serde_json::Value>("shop/").json_values();
        request.await.unwrap().current()
    });
    let db = serde_json::json!({"host": "db1", "pin": "123456", "replicas": ["a", "b"]});
    assert_eq!(*followed, serde_json::json!({"workers": 4, "db": db}));
}

#[test]
fn a_followed_prefix_goes_back_with_a_restored_snapshot() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let (file, data) = (mesh.dir.path().join("a.skein"), mesh.nodes[0].data.clone());
    let [file, data] = [&file, &data].map(|it| it.to_str().unwrap());
    mesh.skein(&["put", "app/kept", "1"]).ok();
    mesh.skein(&["snapshot", "save", file]).ok();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let followed = runtime.block_on(async {
        let client = Client::new([mesh.endpoints()], ClientOptions::default()).unwrap();
        let client = client.with_deadline(WAIT_TIMEOUT);
        client
            .follow::<BTreeMap<String, u32>>("app/")
            .await
            .unwrap()
    });
    let wait_for = |expected: &[(&str, u32)]| {
        let expected: BTreeMap<_, _> = expected
            .iter()
            .map(|&(key, value)| (key.to_owned(), value))
            .collect();
        until(&format!("the value is {expected:?}"), || {
            *followed.current() == expected && !followed.is_stale()
        });
    };
    mesh.skein(&["put", "app/kept", "2"]).ok();
    mesh.skein(&["put", "app/lost", "3"]).ok();
    wait_for(&[("kept", 2), ("lost", 3)]);

    mesh.nodes[0].kill();
    fs::remove_dir_all(data).unwrap();
    skein(&["snapshot", "restore", file, "--data-dir", data]).ok();
    mesh.nodes[0].start();
    mesh.wait_formed();
    wait_for(&[("kept", 1)]);
    mesh.skein(&["put", "app/later", "4"]).ok();
    wait_for(&[("kept", 1), ("later", 4)]);
}

#[test]
fn long_running_commands_report_an_outage_and_its_end() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let dir = mesh.dir.path().to_owned();
    mesh.skein(&["put", "l/k", "v"]).ok();
    fs::write(dir.join("template"), "{{ key('l/k') }}").unwrap();
    let log = |index: usize| dir.join(format!("command-{index}"));
    let wait_for = |index: usize, part: &str| {
        until(&format!("command {index} prints `{part}`"), || {
            fs::read_to_string(log(index)).unwrap().contains(part)
        });
    };
    let commands = [
        ("watch l/k --initial --timeout=5s", "put"),
        ("render template --to out --watch --timeout=5s", "written"),
        ("register web 127.0.0.1:8000", "registered"),
        ("lock l -- true", "waiting"),
        ("lock m --ttl=60s -- tail -f template", "key("),
    ];
    let mut running = Vec::new();
    for (index, (line, started)) in commands.into_iter().enumerate() {
        let file = File::create(log(index)).unwrap();
        let mut command = command();
        command
            .env("SKEIN_ENDPOINTS", mesh.endpoints())
            .current_dir(&dir)
            .args(line.split(' '));
        command.stdout(file.try_clone().unwrap()).stderr(file);
        running.push(Running(command.spawn().unwrap()));
        wait_for(index, started);
    }
    mesh.nodes[0].kill();
    (0..running.len()).for_each(|index| wait_for(index, "; retrying\n"));
    mesh.nodes[0].start();
    (0..running.len()).for_each(|index| wait_for(index, "the store is available again"));
}
