//! Agents that leave, die, are reimaged or lose their servers.

use std::net::Ipv4Addr;

use control_api::identity::identity_client::IdentityClient;
use control_api::identity::{CreateXdsIdentityRequest, RemoveIdentityRequest};
use mesh_identity::{CredentialsDir, KeyPair};

use crate::harness::{Node, SecureMesh, Upstream, get, https_get, real_timeouts, skein, until};

fn page(status: u16) -> String {
    format!(
        "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
         kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n  - respond: {{ status: {status} }}\n"
    )
}

fn wait_for_page(node: &Node, status: u16) {
    until(&format!("{} responds with {status}", node.name), || {
        get(node.address(8080), "a", "/").is_ok_and(|it| it.status == status)
    });
}

#[test]
fn an_agent_leaves_and_rejoins_and_only_a_dead_one_is_removed() {
    real_timeouts();
    let mut mesh = SecureMesh::start_with(1, &["--remove-dead-agents-after", "10s"], &[]);
    let (leaving, dying) = (mesh.add_agent(&[]), mesh.add_agent(&[]));
    mesh.apply(&page(201));
    mesh.skein(&["leave"]).exits(2);
    mesh.nodes[leaving]
        .skein(&["identity", "revoke", "n3"])
        .exits(1);
    mesh.nodes[leaving].stop();
    for _ in 0..2 {
        mesh.nodes[leaving].skein(&["leave"]).ok();
        assert_eq!(mesh.identity_of("n2"), None);
    }

    let token = mesh.token("agent", &[]);
    mesh.nodes[leaving].set_subcommand(&["join", &token, "--rejoin"]);
    mesh.nodes[leaving].start();
    mesh.wait_formed();
    mesh.apply(&page(202));
    wait_for_page(&mesh.nodes[leaving], 202);
    let rejoined = mesh.identity_of("n2").unwrap();
    mesh.nodes[leaving].stop();
    mesh.nodes[leaving].start();

    mesh.nodes[dying].kill();
    until("the dead agent is removed", || {
        mesh.identity_of("n3").is_none()
    });
    assert_eq!(mesh.identity_of("n2"), Some(rejoined));
}

#[test]
fn a_name_is_taken_only_from_a_dead_node_and_only_with_a_token_for_that() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&["--label", "tier=edge"]);
    let original = mesh.identity_of("n2");
    let successor = |mesh: &mut SecureMesh, role, flags: &[&str]| {
        let token = mesh.token(role, flags);
        mesh.prepare_join(&token).set("--name", "n2")
    };
    let entitled = ["--replace", "--label", "tier=edge"];
    let refused = successor(&mut mesh, "agent", &entitled)
        .run_to_exit()
        .exits(1);
    assert!(
        refused.stderr.contains("not down yet"),
        "{}",
        refused.stderr
    );

    mesh.nodes[agent].kill();
    for (role, flags) in [
        ("agent", &entitled[1..]),
        ("agent", &entitled[..1]),
        ("server", &entitled[..]),
    ] {
        successor(&mut mesh, role, flags).run_to_exit().exits(3);
    }
    assert_eq!(mesh.identity_of("n2"), original);
    let reimaged = successor(&mut mesh, "agent", &entitled).with(&["--timeout", "40s"]);
    mesh.add(reimaged);
    assert_ne!(mesh.identity_of("n2"), original);
    mesh.nodes[agent].start();
    until("the old disk is locked out", || {
        mesh.nodes[agent].log().contains("removed from the mesh")
    });
}

#[test]
fn a_running_agent_follows_a_restore_that_predates_its_keys_but_never_a_copy() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&[]);
    mesh.apply(&page(201));
    let [key, file] = ["key", "backup"].map(|it| mesh.dir.path().join(it).display().to_string());
    mesh.skein(&["snapshot", "key", "create", &key]).ok();
    mesh.skein(&["snapshot", "save", &file]).ok();
    mesh.skein(&["ca", "rotate", "--now"]).ok();
    mesh.skein(&["gossip", "rotate-key", "--wait"]).ok();
    mesh.skein(&["ca", "rotate", "--now", "--wait"]).ok();

    let restore = |mesh: &mut SecureMesh| {
        let mut node = mesh.prepare(&["node"]);
        let (data, ip) = (node.data.display().to_string(), node.ip.to_string());
        let place = [
            "--data-dir",
            &data,
            "--name",
            &node.name,
            "--advertise",
            &ip,
            "--take-over",
        ];
        skein(
            &[
                &["snapshot", "restore", &file, "--recovery-key-file", &key][..],
                &place,
            ]
            .concat(),
        )
        .ok();
        node.start();
        node
    };
    let _copy = restore(&mut mesh);
    until("the mesh reports the copy", || {
        mesh.skein(&["status"])
            .stdout
            .contains("ignores a restored mesh")
    });
    mesh.apply(&page(202));
    wait_for_page(&mesh.nodes[agent], 202);

    mesh.nodes[0].kill();
    until("the agent has no server", || {
        mesh.nodes[agent].metric("skein_agent_stream_failures_total") >= 5.0
    });
    mesh.nodes[0] = restore(&mut mesh);
    wait_for_page(&mesh.nodes[agent], 201);
    mesh.wait_formed();
    mesh.apply(&page(203));
    wait_for_page(&mesh.nodes[agent], 203);
}

/// Creates and removes `count` identities through `server`.
fn churn(server: &Node, count: usize) {
    let credentials = CredentialsDir::new(server.credentials())
        .load()
        .unwrap()
        .unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let endpoint =
            tonic::transport::Endpoint::from_shared(format!("https://{}", server.client()))
                .unwrap();
        let mut client = IdentityClient::new(
            endpoint.connect_with_connector_lazy(credentials.dialer().unwrap()),
        );
        for number in 0..count {
            let request = CreateXdsIdentityRequest {
                name: format!("envoy{number}"),
                public_key: KeyPair::generate().public_key().to_der().into(),
                ..Default::default()
            };
            let id = client
                .create_xds_identity(request)
                .await
                .unwrap()
                .into_inner()
                .identity
                .unwrap()
                .id;
            client
                .remove_identity(RemoveIdentityRequest { id })
                .await
                .unwrap();
        }
    });
}

#[test]
#[ignore = "takes minutes; mesh-identity tests the list itself"]
fn a_removed_node_and_login_stay_locked_out_after_a_thousand_more_removals() {
    let mut mesh = SecureMesh::for_services(1);
    let (host, removed) = (mesh.add_agent(&[]), mesh.add_agent(&[]));
    let (host, removed) = (&mesh.nodes[host], &mesh.nodes[removed]);
    mesh.apply("kind: Service\nname: api\n---\nkind: Service\nname: web\n");
    let upstream = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let _instance = host.instance("api", upstream.address.port(), &[]);
    let url = "http://api.skein/";
    let _caller = removed.connect_as("web", removed.service_proxy());
    removed.call_until("web", url, 200);
    let (login, stolen) = (mesh.login("viewer"), mesh.dir.path().join("stolen"));
    let credentials = CredentialsDir::new(login.credentials())
        .load()
        .unwrap()
        .unwrap();
    CredentialsDir::new(&stolen).save(&credentials).unwrap();
    let admin_status = || {
        https_get(host.address(9901), &stolen, "/status")
            .unwrap()
            .status
    };
    assert_eq!(admin_status(), 200);

    login.skein(&["logout"]).ok();
    mesh.skein(&["member", "remove", &removed.name]).ok();
    churn(&mesh.nodes[0], 1000);
    let trust = |node: &Node| {
        CredentialsDir::new(node.credentials())
            .load()
            .unwrap()
            .unwrap()
            .trust
    };
    until("the agent knows all removals", || {
        trust(host).removals.iter().count() == 1002
    });
    assert_eq!(admin_status(), 403);
    assert_eq!(removed.call("web", "GET", url).status, 503);
    host.call_until("web", url, 200);
    removed.skein(&["status"]).exits(1);
    assert_eq!(mesh.nodes[0].status_of(&removed.name), None);
}

#[test]
fn a_lone_server_that_founds_a_second_mesh_is_not_ready_while_its_agent_looks_for_it() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&[]);
    let agent = mesh.nodes[agent].ip;
    let server = &mut mesh.nodes[0];
    server.kill();
    std::fs::remove_dir_all(&server.data).unwrap();
    let refused = server.run_to_exit().exits(3).stderr;
    assert!(refused.contains(&format!("from {agent};")), "{refused}");

    server.set_subcommand(&["init", "--new-mesh"]);
    server.start();
    until("it names the cause", || {
        server
            .admin("/ready")
            .is_some_and(|page| page.status == 503 && page.body.contains("another mesh"))
    });
    until("it accepts writes all the same", || {
        server.skein(&["put", "a", "b"]).code == 0
    });
}
