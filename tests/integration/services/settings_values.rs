//! From a `.env` file and a template on disk to a command on an agent.

use std::fs;

use crate::harness::{CommandOutput, SecureMesh, until};

const MANIFEST: &str = r#"
kind: Service
name: shop
nodes: all
---
kind: Settings
name: shop
env_from: [{ secret: shop }]
env:
  DEBUG: "0"
  discovery.type: single-node
  URL: { template: "postgres://shop:${db.password|url}@db/shop" }
files:
  app.conf: { template: { from_file: app.conf } }
"#;

#[test]
fn an_env_file_and_templates_reach_a_command() {
    let mut mesh = SecureMesh::for_services_with(1, &[], &[]);
    let agent = mesh.add_agent(&[]);
    let import = |name: &str, text: &str| {
        let command = ["secret", "create", name, "--merge", "--from-env-file", "-"];
        mesh.skein_with_input(&command, text.as_bytes())
    };
    let wait_output = |command: &[&str], expected: &str| {
        until(&format!("the command prints {expected:?}"), || {
            let mut run = mesh.nodes[agent].run(&["shop"]);
            let output = run.arg("--").args(command).output().unwrap();
            CommandOutput::from(output).stdout == expected
        });
    };
    import(
        "shop",
        "\u{feff}export KEY=a$b#(c)\r\nDEBUG=1\r\nEMPTY=\r\nPEM=\"x\\n\"\r\n",
    )
    .ok();
    import("db", "password=p@ss").ok();
    import("db", "password=${PATH}").exits(3);
    let manifest = mesh.dir.path().join("shop.yaml");
    fs::write(&manifest, MANIFEST).unwrap();
    fs::write(mesh.dir.path().join("app.conf"), "${host} ${db.password}").unwrap();
    mesh.skein(&["apply", "-f", manifest.to_str().unwrap()])
        .ok();
    wait_output(
        &[
            "printenv",
            "KEY",
            "DEBUG",
            "EMPTY",
            "PEM",
            "discovery.type",
            "URL",
        ],
        "a$b#(c)\n0\n\nx\n\nsingle-node\npostgres://shop:p%40ss@db/shop\n",
    );

    import("db", "password=rotated").ok();
    wait_output(
        &["sh", "-c", "cat $SKEIN_SETTINGS_DIR/app.conf"],
        "${host} rotated",
    );
    import("shop", "ADDED=1").ok();
    wait_output(&["printenv", "KEY", "ADDED"], "a$b#(c)\n1\n");

    let direct = "{kind: Settings, name: shop, env: {NODE_OPTIONS: x}}";
    for output in [
        mesh.try_apply(direct, &["--dry-run"]).ok(),
        import("shop", "NODE_OPTIONS=x").ok(),
    ] {
        let text = output.stdout + &output.stderr;
        assert!(text.contains("'*,NODE_OPTIONS'"), "{text}");
    }
}
