//! Settings as a resource: admission, diffs, export, and the views of their instances.

use serde_json::{Value, json};

use crate::harness::{Lines, Mesh, SecureMesh, until};

const SERVICES: &str = "{kind: Service, name: api}\n---\n\
    {kind: Service, name: legacy, instances: [{address: 'unix:/nonexistent/legacy'}]}\n";

fn settings(variable: &str, workers: u8) -> String {
    let files = json!({
        "unix.toml": format!("a = 1\nunix = {workers}\n"),
        "windows.toml": format!("a = 1\r\nwindows = {workers}\r\n"),
        "odd": " indented\n\ttrailing \n---\n\n",
    });
    json!({"kind": "Settings", "name": "api", "env": {variable: "007"}, "files": files, "min_healthy_time": "0s"}).to_string()
}

fn wait_state(mesh: &SecureMesh, state: &str) -> Value {
    let read = || {
        mesh.skein(&["services", "api", "-o", "json"]).ok().json()["services"][0]["settings"].take()
    };
    until(&format!("the instance is {state}"), || {
        read()["instances"][0]["state"] == state
    });
    read()
}

#[test]
fn settings_are_checked_compared_exported_and_shown() {
    let mesh = SecureMesh::for_services_with(1, &[], &[]);
    mesh.apply(SERVICES);
    assert!(!mesh.skein(&["services"]).ok().stdout.contains("SETTINGS"));
    let put = mesh.skein(&[
        "put",
        "/skein/config/default/Settings/api",
        "files: {a.json: '{'}",
    ]);
    assert!(
        put.stderr.contains("files.a.json: cannot parse"),
        "{}",
        put.stderr
    );

    mesh.apply(&format!(
        "[{}, {{kind: Settings, name: legacy}}]",
        settings("A", 4)
    ));
    let export = mesh.skein(&["config", "export"]);
    let again = mesh.try_apply(&export.ok().stdout, &[]).ok();
    assert!(
        again.stdout.contains("unchanged  Settings/api"),
        "{}",
        again.stdout
    );
    let diff = mesh.try_apply(&settings("A", 8), &["--dry-run"]).ok();
    let added = Vec::from_iter(diff.stdout.lines().filter(|it| it.trim().starts_with('+')));
    assert!(
        added.len() == 2 && !added.concat().contains("a = 1"),
        "{}",
        diff.stdout
    );

    let mut run = mesh.nodes[0].run(&["api", "--follow-settings", "--settings-dir"]);
    run.arg(mesh.dir.path().join("settings"))
        .args(["--", "sleep", "600"]);
    let _run = Lines::spawn(run.env("SKEIN_PARENT_PID", std::process::id().to_string()));
    let good = wait_state(&mesh, "current");
    assert_eq!(good["instances"][0]["running"], good["version"]);

    // The machine refuses this variable.
    mesh.try_apply(&settings("LD_PRELOAD", 4), &[]).ok();
    let bad = wait_state(&mesh, "failed");
    let table = mesh.skein(&["services", "api"]).stdout;
    let versions = [&good, &bad]
        .map(|it| it["version"].as_str().unwrap())
        .join("  ");
    assert!(
        table.contains(&format!("{versions}  FAILED")) && table.contains("LD_PRELOAD"),
        "{table}"
    );
    let doctor = mesh.skein(&["doctor"]).stdout;
    for finding in ["failed with settings version", "static instances of legacy"] {
        assert!(doctor.contains(finding), "{doctor}");
    }

    mesh.skein(&["config", "rollback"]).ok();
    assert_eq!(
        wait_state(&mesh, "current")["instances"][0]["running"],
        good["version"]
    );
}

#[test]
fn settings_are_deleted_by_their_manifest_after_their_files_are_gone() {
    let (mesh, dir) = (Mesh::start(1), tempfile::tempdir().unwrap());
    let (manifest, file) = (dir.path().join("api.yaml"), dir.path().join("app.json"));
    let text = "[{kind: Service, name: api}, \
                {kind: Settings, name: api, files: {app.json: {from_file: app.json}}}]";
    let run = |words: &[&str]| mesh.skein(&[words, &["-f", manifest.to_str().unwrap()]].concat());
    std::fs::write(&manifest, text).unwrap();
    std::fs::write(&file, "{}").unwrap();
    run(&["apply"]).ok();
    std::fs::remove_file(file).unwrap();
    run(&["apply"]).exits(3);
    // An input that may have lost a resource still deletes nothing.
    std::fs::write(&manifest, text.replace("kind: Service", "kinds: Service")).unwrap();
    run(&["config", "delete"]).exits(3);
    std::fs::write(&manifest, text).unwrap();
    assert!(run(&["config", "delete"]).ok().stdout.contains("2 deleted"));
}
