//! What users of other tools type first either works, or leads to what does.

use crate::harness::{CommandOutput, Mesh};

const CLUSTER: &str = "{kind: Cluster, name: api, endpoints: ['127.0.0.1:1']}";
const HOST: &str = "{kind: VirtualHost, name: shop, domains: [shop.test], routes: [to: api]}";

fn delete(mesh: &Mesh, yaml: &str, flags: &[&str]) -> CommandOutput {
    let line = [&["config", "delete", "-f", "-"], flags].concat();
    mesh.skein_with_input(&line, yaml.as_bytes())
}

fn count(mesh: &Mesh, namespace: &str) -> usize {
    let listed = mesh.skein(&["-n", namespace, "config", "list", "-o", "json"]);
    listed.ok().json()["resources"].as_array().unwrap().len()
}

#[test]
fn the_resources_of_a_file_are_deleted_together_and_only_in_their_namespace() {
    let mesh = Mesh::start(1);
    let both = format!("{CLUSTER}\n---\n{HOST}");
    mesh.try_apply(&both, &["-n", "a"]).ok();
    mesh.try_apply(CLUSTER, &["-n", "b"]).ok();

    // The host still references the cluster.
    delete(&mesh, CLUSTER, &["-n", "a"]).exits(3);
    delete(
        &mesh,
        &format!("{both}\n---\n{{kind: Clutser}}"),
        &["-n", "a"],
    )
    .exits(3);
    delete(&mesh, "", &["-n", "a"]).exits(1);
    delete(&mesh, &both, &[]).exits(4);
    let of_b = CLUSTER.replace("name:", "namespace: b, name:");
    let error = delete(&mesh, &of_b, &["-n", "a"]).exits(2).stderr;
    assert!(error.contains("Cluster/b/api conflicts"), "{error}");
    assert_eq!((count(&mesh, "a"), count(&mesh, "b")), (2, 1));

    delete(&mesh, &both, &["-n", "a"]).ok();
    assert_eq!((count(&mesh, "a"), count(&mesh, "b")), (0, 1));
    // A resource that is already gone does not keep the others.
    delete(&mesh, &both, &["-n", "b"]).ok();
    assert_eq!(count(&mesh, "b"), 0);
}

#[test]
fn a_deletion_by_file_loses_a_protection_only_if_that_is_accepted() {
    let mesh = Mesh::start(1);
    let defaults = "{kind: Defaults, access_log: json, authorization: {default: deny}}";
    mesh.apply(defaults);
    let by_name = mesh
        .skein(&["config", "delete", "Defaults/default"])
        .exits(1);
    let by_file = delete(&mesh, defaults, &[]).exits(1);
    assert_eq!(by_file.stderr, by_name.stderr);
    mesh.skein(&["config", "get", "Defaults/default"]).ok();

    delete(&mesh, defaults, &["--accept-impact"]).ok();
    mesh.skein(&["config", "get", "Defaults/default"]).exits(4);
}

#[test]
fn a_missing_key_named_nodes_points_to_the_status() {
    let error = Mesh::start(1).skein(&["get", "nodes"]).exits(4).stderr;
    assert!(error.contains("`skein status`"), "{error}");
}
