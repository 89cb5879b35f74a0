//! Gossip cells, and what the servers relay between them.

use std::net::{Ipv4Addr, UdpSocket};

use control_api::agent::relay_client::RelayClient;
use control_api::agent::{AgentUpdate, Node as RelayedNode};
use mesh_identity::CredentialsDir;
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;
use tonic::transport::Endpoint;

use crate::harness::{Connection, Node, SecureMesh, Upstream, real_timeouts, until};

const SMALL_CELLS: &[&str] = &["--gossip-cell-size", "2"];
const SERVICES: &str = "kind: Service\nname: web\n---\n\
                        kind: Service\nname: api\nprobe: { http: /healthz, every: 100ms }\n";

/// Adds an agent in each of `zones`, waits until all are in cells, and returns their indices.
fn add_agents<const N: usize>(mesh: &mut SecureMesh, zones: [&str; N]) -> [usize; N] {
    let agents = zones.map(|zone| mesh.add_agent(&["--label", &format!("zone={zone}")]));
    until("every agent has a cell", || {
        agents.iter().all(|it| cell_of(&mesh.nodes[*it]) > 0.0)
    });
    agents
}

fn cell_of(agent: &Node) -> f64 {
    agent.metric("skein_agent_cell")
}

fn live_peers(node: &Node) -> f64 {
    node.metric("skein_gossip_peers{liveness=\"Alive\"}")
}

fn healthy_instances(node: &Node) -> f64 {
    node.metric("cluster_membership_healthy{cluster=\"default/service:api\"")
}

fn state(server: &Node, name: &str) -> Value {
    server.status_of(name).unwrap_or_default()["state"].clone()
}

#[test]
fn cells_form_by_zone_share_rate_limits_and_dissolve_when_the_size_is_raised() {
    real_timeouts();
    let mut mesh = SecureMesh::start_with(1, &[], SMALL_CELLS);
    let [a, b, c] = add_agents(&mut mesh, ["west", "west", "east"]);
    let cells = [a, b, c].map(|it| cell_of(&mesh.nodes[it]));
    assert!(cells[0] == cells[1] && cells[0] != cells[2], "{cells:?}");
    let sees = |mesh: &SecureMesh, peers: [u8; 4]| {
        until(&format!("the nodes have {peers:?} peers"), || {
            (mesh.nodes.iter().map(live_peers)).eq(peers.map(f64::from))
        });
    };
    sees(&mesh, [3, 2, 2, 1]);
    assert_eq!(mesh.nodes[0].metric("skein_relay_cells"), 2.0);
    // `apply` waits for the acknowledgement of every node.
    mesh.apply("{kind: Cluster, name: web, endpoints: ['127.0.0.1:1']}");
    let status = mesh.nodes[0].status().unwrap();
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!(node["config_revision"], status["config_revision"]);
    }
    assert!(!mesh.nodes[0].log().contains("peer restarted"));
    a_mesh_wide_rate_limit_counts_every_cell_once(&mesh);

    mesh.nodes[b].kill();
    assert!(mesh.nodes[c].stop().success());
    until("both are down", || {
        ["n3", "n4"].map(|it| state(&mesh.nodes[0], it)) == ["DOWN", "DOWN"]
    });
    mesh.nodes[0].wait_logged("peer left");
    mesh.nodes[b].start();
    mesh.nodes[c].start();
    sees(&mesh, [3, 2, 2, 1]);

    // A restarted server does not skip the agents that have yet to reconnect.
    mesh.nodes[0].kill();
    mesh.nodes[0].start();
    until("all nodes are listed as alive", || {
        let Some(status) = mesh.nodes[0].status() else {
            return false;
        };
        let states = status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| &it["state"]);
        let states = Vec::from_iter(states);
        assert!(states.iter().all(|it| *it != "DOWN"), "{status}");
        states == ["SYNCED"; 4]
    });

    mesh.nodes[0].kill();
    let server = mesh.nodes.remove(0).set("--gossip-cell-size", "16");
    mesh.nodes.insert(0, server);
    mesh.nodes[0].start();
    sees(&mesh, [3; 4]);
    assert_eq!([a, b, c].map(|it| cell_of(&mesh.nodes[it])), [0.0; 3]);
    mesh.apply("{kind: Cluster, name: web, endpoints: ['127.0.0.1:2']}");
}

#[test]
fn health_crosses_cells_through_any_server_and_by_queries_without_one() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services_with(2, &[], SMALL_CELLS);
    let [host, near, far] = add_agents(&mut mesh, ["west", "west", "east"]);
    mesh.apply(SERVICES);
    let [a, b, c] = ["a", "b", "c"].map(|name| Upstream::start(name, (Ipv4Addr::LOCALHOST, 0)));
    let _runs = [&a, &b, &c].map(|it| mesh.nodes[host].instance("api", it.address.port(), &[]));
    mesh.wait_instances("api", 3);
    assert_eq!(
        mesh.nodes[far]
            .call("web", "GET", "http://api.skein/")
            .status,
        200
    );
    a.fail_health_checks();
    mesh.wait_instances("api", 2);

    // The relay needs no quorum.
    mesh.nodes[0].kill();
    b.fail_health_checks();
    mesh.wait_instances("api", 1);

    mesh.nodes[1].kill();
    until("the other cell has lost the servers", || {
        live_peers(&mesh.nodes[far]) == 0.0
    });
    assert_eq!(healthy_instances(&mesh.nodes[far]), 1.0);
    let cell = cell_of(&mesh.nodes[near]);
    mesh.nodes[near].kill();
    mesh.nodes[near].start();
    c.fail_health_checks();
    until("a restarted member finds its cell", || {
        live_peers(&mesh.nodes[near]) == 1.0 && healthy_instances(&mesh.nodes[near]) == 0.0
    });
    until("it reports its saved cell", || {
        cell_of(&mesh.nodes[near]) == cell
    });
    until(
        "the relayed verdicts expire, and queries never exclude all",
        || healthy_instances(&mesh.nodes[far]) == 3.0,
    );

    mesh.nodes[1].start();
    mesh.nodes[0].start();
    until("the other cell has the verdicts again", || {
        healthy_instances(&mesh.nodes[far]) == 0.0
    });
}

#[test]
fn callers_in_another_cell_avoid_a_node_that_is_down() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services_with(1, &[], SMALL_CELLS);
    let [west, east] = add_agents(&mut mesh, ["west", "east"]);
    mesh.apply(SERVICES);
    let api = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let _runs = [0, west].map(|it| mesh.nodes[it].instance("api", api.address.port(), &[]));
    mesh.wait_instances("api", 2);
    mesh.nodes[west].kill();
    mesh.wait_instances("api", 1);
    let registered = "cluster_membership_endpoints{cluster=\"default/service:api\"";
    assert_eq!(mesh.nodes[east].metric(registered), 2.0);

    // A restarted server has never heard from the dead agent.
    mesh.nodes[0].kill();
    until("the agent has lost the server", || {
        live_peers(&mesh.nodes[east]) == 0.0
    });
    mesh.nodes[0].start();
    until("the agent has a source again", || {
        live_peers(&mesh.nodes[east]) == 1.0
    });
    mesh.wait_instances("api", 1);
    assert_eq!(mesh.nodes[east].metric(registered), 2.0);
    assert_eq!(state(&mesh.nodes[0], "n2"), "DOWN");
}

#[test]
fn without_servers_another_cell_notices_a_failing_instance_and_a_silent_machine() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services_with(1, &[], SMALL_CELLS);
    let [host, silent, caller] = add_agents(&mut mesh, ["west", "west", "east"]);
    mesh.apply(SERVICES);
    let [a, b] = ["a", "b"].map(|name| Upstream::start(name, (Ipv4Addr::LOCALHOST, 0)));
    let _runs = [(host, &a), (host, &b), (silent, &b)]
        .map(|(node, it)| mesh.nodes[node].instance("api", it.address.port(), &[]));
    mesh.wait_instances("api", 3);
    mesh.nodes[caller].call_until("web", "http://api.skein/", 200);

    mesh.nodes[0].kill();
    a.fail_health_checks();
    mesh.nodes[silent].signal(rustix::process::Signal::STOP);
    until("both are avoided", || {
        healthy_instances(&mesh.nodes[caller]) == 1.0
    });
    mesh.nodes[silent].signal(rustix::process::Signal::CONT);
    until("the machine is used again", || {
        healthy_instances(&mesh.nodes[caller]) == 2.0
    });
}

#[test]
fn an_agent_that_no_datagram_reaches_at_its_address_is_synced_and_reported() {
    let mut mesh = SecureMesh::start_with(1, &["--zone", "east"], SMALL_CELLS);
    add_agents(&mut mesh, ["east", "east"]);
    let unread = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let advertised = unread.local_addr().unwrap().to_string();
    let token = mesh.token("agent", &["--label", "zone=office"]);
    let office = mesh
        .prepare_join(&token)
        .with(&["--advertise-gossip-addr", &advertised]);
    mesh.add(office);
    until("the status has the reason", || {
        let node = mesh.nodes[0].status_of("n4").unwrap_or_default();
        node["state"] == "SYNCED" && node["warnings"][0]["subject"] == "inbound"
    });
    mesh.apply("{kind: Cluster, name: web, endpoints: ['127.0.0.1:1']}");
    let status = mesh.skein(&["status", "-o", "json"]).json();
    assert_eq!(
        status["nodes"][3]["config_revision"],
        status["config_revision"]
    );
    let site = |zone: &str, survives: bool| json!({"zone": zone, "quorum_survives": survives, "lost_services": []});
    assert_eq!(
        status["sites"],
        json!([site("east", false), site("office", true)])
    );
}

/// `mesh` has one server and three agents in two cells.
fn a_mesh_wide_rate_limit_counts_every_cell_once(mesh: &SecureMesh) {
    mesh.apply(
        "{kind: Listener, name: web, bind: ':8080', protocol: http}\n---\n\
         {kind: VirtualHost, name: api, domains: ['*'], routes: [{respond: {status: 200}}], \
          filters: [{rate_limit: {requests: 1000, per: 300d, scope: mesh}}]}",
    );
    let counts = [1, 20, 300, 100];
    for (node, count) in mesh.nodes.iter().zip(counts) {
        let mut connection = Connection::open(node.address(8080)).unwrap();
        (0..count).for_each(|_| assert_eq!(connection.get("any", "/").unwrap().status, 200));
    }
    for (node, own) in mesh.nodes.iter().zip(counts) {
        until(
            &format!("{} counts the others' requests", node.name),
            || node.metric("skein_rate_limit_peer_requests_total") == f64::from(421 - own),
        );
    }
}

#[test]
fn an_agent_cannot_report_in_the_name_of_another_node() {
    real_timeouts();
    let mut mesh = SecureMesh::start_with(1, &[], SMALL_CELLS);
    let [stolen, _] = add_agents(&mut mesh, ["west", "east"]);
    mesh.nodes[stolen].kill();
    let server = &mesh.nodes[0];
    let credentials = CredentialsDir::of_node(&mesh.nodes[stolen].data).load();
    let dialer = credentials.unwrap().unwrap().dialer().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    // Reports a node as stopped, and returns the cell that the server then assigns.
    let report = |victim: &str| {
        let id = server.status_of(victim).unwrap()["id"].clone();
        let identity =
            json!({"node_id": id, "name": "n3", "version": "forged", "peer_addr": "127.0.0.1:1"});
        let node = Some(RelayedNode {
            identity: identity.to_string(),
            generation: u64::MAX,
            incarnation: u64::MAX,
            cell: 1,
            has_left: true,
        });
        let updates = tokio_stream::once(AgentUpdate {
            node,
            ..AgentUpdate::default()
        });
        let endpoint = Endpoint::from_shared(format!("http://{}", server.address(2379))).unwrap();
        runtime.block_on(async {
            let mut client = RelayClient::new(endpoint.connect_with_connector_lazy(dialer.clone()));
            let response = client
                .exchange(updates.chain(tokio_stream::pending()))
                .await;
            let update = response.unwrap().into_inner().message().await.unwrap();
            update.unwrap().assignment.unwrap().cell
        })
    };
    assert_eq!(report("n3"), 0);
    assert_ne!(report("n2"), 0);
    until("its own report is shown", || {
        server.status_of("n2").unwrap()["version"] == "forged"
    });
    assert_eq!(server.status_of("n2").unwrap()["addresses"]["peer"], "");
    assert_ne!(state(server, "n3"), "DOWN");
    assert_ne!(server.status_of("n3").unwrap()["version"], "forged");
}
