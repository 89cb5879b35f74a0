//! An agent gets a Service's Secrets and keys only if the Service's `nodes` selects it.

use std::net::Ipv4Addr;

use crate::harness::{CommandOutput, Node, Run, SecureMesh, Upstream, until};

const SECRET: &str = "{kind: Secret, name: bank, values: {password: hush}}";
const SETTINGS: &str =
    "{kind: Settings, name: pay, env: {PASSWORD: {secret: bank, key: password}}}";

fn service(fields: &str) -> String {
    format!("{{kind: Service, name: pay, {fields}}}")
}

fn password_on(node: &Node) -> CommandOutput {
    let output = node.run(&["pay", "--", "printenv", "PASSWORD"]).output();
    output.unwrap().into()
}

/// Whether the agent's last-known-good config has the Secret.
fn has_secret(agent: &Node) -> bool {
    let files = std::fs::read_dir(&agent.data).unwrap().flatten();
    let mut contents = files.filter_map(|it| std::fs::read_to_string(it.path()).ok());
    contents.any(|it| it.contains("Secret/bank"))
}

#[test]
fn only_a_selected_agent_gets_the_secrets_and_keys_of_a_service() {
    let mut mesh = SecureMesh::for_services(1);
    let agent = mesh.add_agent(&["--label", "tier=edge"]);
    let (server, agent) = (&mesh.nodes[0], &mesh.nodes[agent]);
    mesh.apply(&[SECRET, SETTINGS, &service("")].join("\n---\n"));
    assert_eq!(password_on(server).ok().stdout, "hush\n");
    let refusal = password_on(agent).exits(3).stderr;
    assert!(refusal.contains("`nodes`"), "{refusal}");
    assert!(!has_secret(agent));

    for nodes in ["all", "{tier: edge}"] {
        mesh.apply(&service(&format!("nodes: {nodes}")));
        assert_eq!(password_on(agent).ok().stdout, "hush\n");
        until("the agent has saved the Secret", || has_secret(agent));
        // No instance runs there, so nothing is refused.
        let applied = mesh.apply(&service("")).stdout;
        assert!(applied.contains("agents can no longer run"), "{applied}");
        password_on(agent).exits(3);
    }

    // The agent still calls the Service, and runs those that have nothing to keep from it.
    let upstream = Upstream::start("pay", (Ipv4Addr::LOCALHOST, 0));
    let _instance = server.instance("pay", upstream.address.port(), &[]);
    mesh.apply("[{kind: Service, name: web}, {kind: Service, name: notes, keys: true}]");
    agent.call_until("web", "http://pay.skein/", 200);
    let notes = |node: &Node| node.run(&["notes", "--", "true"]).output().unwrap();
    CommandOutput::from(notes(server)).ok();
    CommandOutput::from(notes(agent)).exits(3);
}

#[test]
fn a_write_that_would_take_them_from_a_running_instance_is_refused() {
    let mut mesh = SecureMesh::for_services(1);
    let agent = mesh.add_agent(&[]);
    let agent = &mesh.nodes[agent];
    let assert_refused = |config: &str| {
        let refusal = mesh.try_apply(config, &[]).exits(3).stderr;
        let names_both = refusal.contains(&agent.name) && refusal.contains("`nodes: all`");
        assert!(names_both, "{refusal}");
    };
    mesh.apply(&[SECRET, &service("")].join("\n---\n"));
    let upstream = Upstream::start("pay", (Ipv4Addr::LOCALHOST, 0));
    let mut instance = agent.instance("pay", upstream.address.port(), &[]);
    mesh.wait_instances("pay", 1);
    assert_refused(SETTINGS);
    assert_refused(&service("keys: true"));
    instance.stop();

    // A worker has no port, and so no registration.
    mesh.apply(&[SETTINGS, &service("nodes: all")].join("\n---\n"));
    let _worker = Run::start(agent.run(&["pay"]));
    until("the change is refused for the worker", || {
        mesh.try_apply(&service(""), &["--dry-run"]).code == 3
    });
    assert_refused(&service(""));

    // Taking the Service from a machine on purpose stays one command.
    mesh.apply(&service(&format!("nodes: [{}]", mesh.nodes[0].name)));
    password_on(agent).exits(3);
}
