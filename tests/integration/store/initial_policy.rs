//! The `KeyPolicy` that a mesh made by `init` starts with.

use crate::harness::{CommandOutput, Mesh, SecureMesh, real_timeouts, until};

const CLUSTER: &str = "{kind: Cluster, name: web, endpoints: ['127.0.0.1:1']}";
const EDITED: &str = "{kind: KeyPolicy, name: all-keys, prefix: '', history: {versions: 9}}";

fn run(mesh: &Mesh, line: &str) -> CommandOutput {
    mesh.skein(&Vec::from_iter(line.split(' ')))
}

fn has_policy(mesh: &Mesh) -> bool {
    run(mesh, "config export").ok().stdout.contains("all-keys")
}

fn restart(mesh: &mut SecureMesh) {
    mesh.nodes[0].stop();
    mesh.nodes[0].start();
    mesh.wait_formed();
}

#[test]
fn a_delete_can_be_undone_without_any_set_up() {
    let mesh = SecureMesh::start(1);
    let written = run(&mesh, "put shop/db good -o json").ok().json();
    run(&mesh, "del shop/db").ok();
    // This compacts the store.
    for line in ["put leak 1", "put leak 2", "kv erase leak --yes"] {
        run(&mesh, line).ok();
    }
    let history = run(&mesh, "kv history shop/db -o json").ok().json();
    assert!(history["changes"][0]["author"].is_string(), "{history}");
    let revision = &written["revision"];
    run(&mesh, &format!("kv restore shop/ --to {revision} --yes")).ok();
    assert_eq!(run(&mesh, "get shop/db").ok().stdout.trim(), "good");
}

#[test]
fn it_survives_ordinary_changes_and_stays_deleted() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let nothing = run(&mesh, "config rollback").exits(4).stderr;
    assert!(nothing.contains("no change to undo"), "{nothing}");
    let exported = run(&mesh, "config export").ok().stdout;
    let applied = mesh.try_apply(&exported, &["-o", "json"]).ok().json();
    assert_eq!(applied["config_revision"], 1);
    let prune = ["--owner", "git", "--prune", "--yes"];
    mesh.try_apply(CLUSTER, &prune).ok();
    run(&mesh, "config rollback 1 --yes").ok();
    assert!(has_policy(&mesh));

    // It gives way to a user's policy for all keys, but not once it is edited.
    let own = EDITED.replace("all-keys", "mine");
    mesh.apply(&own);
    assert!(!has_policy(&mesh));
    run(&mesh, "config rollback").ok();
    mesh.apply(EDITED);
    let refused = mesh.try_apply(&own, &[]).exits(3).stderr;
    assert!(refused.contains("has the same prefix"), "{refused}");

    run(&mesh, "config delete KeyPolicy/all-keys").ok();
    restart(&mut mesh);
    assert!(!has_policy(&mesh));
}

#[test]
fn only_a_finished_import_deletes_it_and_only_if_it_is_unedited() {
    let source = Mesh::start(1);
    assert!(!has_policy(&source));
    run(&source, "put a 1").ok();
    let import = format!("import etcd --from {} --allow-writes", source.endpoints());

    let mesh = SecureMesh::start(1);
    run(&mesh, "put other 1").ok();
    run(&mesh, &import).exits(3);
    assert!(has_policy(&mesh));
    run(&mesh, "del other").ok();
    let report = run(&mesh, &import).ok().stdout;
    assert!(report.contains("deleted KeyPolicy/all-keys"), "{report}");
    assert!(!has_policy(&mesh));
    until("its empty history has ended", || {
        let history = run(&mesh, "kv history a").ok().stdout;
        history.contains("KeyPolicy with `history`")
    });

    let mesh = SecureMesh::start(1);
    mesh.apply(EDITED);
    assert!(!run(&mesh, &import).ok().stdout.contains("KeyPolicy"));
    assert!(has_policy(&mesh));
}
