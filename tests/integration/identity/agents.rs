//! Agents: streaming, fail-over, restarts without a server, and what a stolen one yields.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use control_api::agent::feed_client::FeedClient;
use control_api::agent::{SubscribeRequest, SubscribeResponse};
use mesh_identity::CredentialsDir;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

use crate::harness::{
    Authority, Node, SecureMesh, Traffic, Upstream, get, https_get, real_timeouts, skein, until,
};

const PLUGIN: &str = "../../config-examples/plugins/showcase/showcase.wasm";
/// Gets a 400 on an agent that takes its config for an older release's.
const LENIENT_URL: &str = "/100%";
const RECEIVED: &str = "skein_agent_entries_received_total";

/// Routes everything on port 8080 through a plugin to the service `name`.
fn site(name: &str) -> String {
    format!(
        "{{kind: Listener, name: web, bind: ':8080', protocol: http}}\n---\n\
         {{kind: VirtualHost, name: all, domains: ['*'], routes: [{{to: {name}}}], \
           filters: [{{wasm: {{plugin: tour}}}}]}}\n---\n\
         {{kind: Cluster, name: {name}, service: {name}}}"
    )
}

fn register(mesh: &SecureMesh, service: &str, upstream: &Upstream) {
    let key = format!("/skein/endpoints/default/{service}/one");
    mesh.skein(&["put", &key, &upstream.address.to_string()])
        .ok();
}

fn serves(node: &Node, path: &str, body: &str) -> bool {
    get(node.address(8080), "any", path).is_ok_and(|response| response.body.contains(body))
}

#[test]
fn an_agent_follows_any_server_and_restarts_without_them() {
    real_timeouts();
    let mut mesh = SecureMesh::start(3);
    let agent = mesh.add_agent(&[]);
    let [blue, green] = [("blue", 101), ("green", 102)].map(|(name, last)| {
        let upstream = Upstream::start(name, (mesh.subnet.ip(last), 8000));
        register(&mesh, name, &upstream);
        upstream
    });
    mesh.skein(&["plugin", "add", "tour", PLUGIN]).ok();
    mesh.apply(&site("blue"));
    assert!(serves(&mesh.nodes[agent], LENIENT_URL, "blue"));
    assert!(serves(&mesh.nodes[agent], "/teapot", "teapot"));
    assert_eq!(mesh.nodes[0].status_of("n4").unwrap()["role"], "agent");
    for port in [2379, 2380] {
        assert!(std::net::TcpStream::connect(mesh.nodes[agent].address(port)).is_err());
    }

    let traffic = Traffic::start(&[mesh.nodes[agent].address(8080)], "any");
    let received = mesh.nodes[agent].metric(RECEIVED);
    let feeds = |node: &Node| node.metric("skein_feed_streams") == 1.0;
    let source = mesh.nodes[..agent].iter().position(feeds).unwrap();
    mesh.nodes[source].kill();
    mesh.wait_formed();
    mesh.apply(&site("green"));
    assert!(serves(&mesh.nodes[agent], "/", "green"));
    // The virtual host, the new cluster and its endpoint.
    assert_eq!(mesh.nodes[agent].metric(RECEIVED), received + 3.0);
    traffic.wait_for(10);
    traffic.stop_without_failures();

    let saved = mesh.nodes[agent].data.join("last-known-endpoints.json");
    until("the agent saves the endpoint", || {
        std::fs::read_to_string(&saved).is_ok_and(|it| it.contains(&green.address.to_string()))
    });
    assert!(mesh.nodes[agent].stop().success());
    let others: Vec<usize> = (0..agent).filter(|index| *index != source).collect();
    others.iter().for_each(|index| mesh.nodes[*index].kill());
    mesh.nodes[agent].start();
    until("the agent is ready and misses the servers", || {
        mesh.nodes[agent].admin("/ready").is_some_and(|page| {
            page.status == 200 && page.body.contains("no config from any server")
        })
    });
    assert!(serves(&mesh.nodes[agent], LENIENT_URL, "green"));
    assert!(serves(&mesh.nodes[agent], "/teapot", "teapot"));

    others.iter().for_each(|index| mesh.nodes[*index].start());
    mesh.wait_formed();
    register(&mesh, "green", &blue);
    until("the agent follows again", || {
        serves(&mesh.nodes[agent], "/", "blue")
    });

    mesh.nodes[agent].kill();
    until("the dead agent stays listed", || {
        mesh.nodes[others[0]].status_of("n4").unwrap()["state"] == "DOWN"
    });
}

/// Subscribes to the first server's feed with the credentials of `caller`.
async fn subscribe(
    mesh: &SecureMesh,
    caller: &Node,
    data_key: &[u8],
) -> Result<Streaming<SubscribeResponse>, Status> {
    let credentials = CredentialsDir::of_node(&caller.data)
        .load()
        .unwrap()
        .unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", mesh.nodes[0].address(2379)));
    let endpoint = endpoint.unwrap();
    let channel = endpoint.connect_with_connector_lazy(credentials.dialer().unwrap());
    let request = SubscribeRequest {
        data_key: data_key.to_vec().into(),
        ..SubscribeRequest::default()
    };
    let response = FeedClient::new(channel).subscribe(request).await?;
    Ok(response.into_inner())
}

/// The contents of all files below `directory`.
fn contents(directory: &Path) -> String {
    let entries = std::fs::read_dir(directory).unwrap().flatten();
    let read = |path: PathBuf| match path.is_dir() {
        true => contents(&path),
        false => String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned(),
    };
    entries.map(|entry| read(entry.path())).collect()
}

/// Applies the TLS listeners `shop` on the tier `edge` and `vault` on the tier `core`, with one
/// virtual host for both. Returns the credentials directory of a client of `shop`.
fn apply_tiers(mesh: &SecureMesh, agent: &Node) -> PathBuf {
    let client = mesh.dir.path().join("client");
    std::fs::create_dir(&client).unwrap();
    let ca = Authority::new(&client, "ca");
    let mut documents = vec![
        "{kind: VirtualHost, name: all, listeners: [shop, vault], domains: ['*'], \
         routes: [{respond: {status: 200}}]}"
            .to_owned(),
    ];
    for (name, tier) in [("vault", "core"), ("shop", "edge")] {
        let pair = ca.issue(name, &[agent.ip]);
        documents.push(pair.secret(name));
        documents.push(format!(
            "{{kind: Listener, name: {name}, nodes: {{tier: {tier}}}, bind: ':8443', \
             protocol: http, tls: {{certificates: [{name}]}}}}"
        ));
        std::fs::copy(&pair.cert, client.join("cert.pem")).unwrap();
        std::fs::copy(&pair.key, client.join("key.pem")).unwrap();
    }
    mesh.apply(&documents.join("\n---\n"));
    until("the agent has the ticket keys", || {
        agent.metric("skein_tls_ticket_key_shared") == 1.0
    });
    client
}

fn assert_store_is_denied(agent: &Node) {
    for command in [
        "get /app/password",
        "get /skein/internal/ --prefix",
        "config export",
        "put /app/password other",
        "del /skein/config/default/Listener/vault",
        "token create --role admin",
        "member remove n1",
    ] {
        let denied = agent.skein(&command.split(' ').collect::<Vec<_>>());
        assert_ne!(denied.code, 0, "{command}");
        assert!(
            denied.stderr.contains("agent"),
            "{command}: {}",
            denied.stderr
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_agents_credentials_and_disk_yield_only_its_own_config() {
    let mut mesh = SecureMesh::start(1);
    let index = mesh.add_agent(&["--label", "tier=edge"]);
    let (server, agent) = (&mesh.nodes[0], &mesh.nodes[index]);
    mesh.skein(&["put", "/app/password", "hunter2"]).ok();
    let client = apply_tiers(&mesh, agent);
    assert_eq!(
        https_get(agent.address(8443), &client, "/").unwrap().status,
        200
    );

    until("the agent saves its config", || {
        contents(&agent.data).contains("Secret/shop")
    });
    let disk = contents(&agent.data);
    let mesh_keys = std::fs::read_to_string(server.data.join("data-keys")).unwrap();
    let mesh_key = mesh_keys.split_whitespace().last().unwrap();
    let shop_key = std::fs::read_to_string(client.join("key.pem")).unwrap();
    for absent in [
        "vault",
        "hunter2",
        "ticket-keys",
        mesh_key,
        shop_key.lines().nth(2).unwrap(),
    ] {
        assert!(!disk.contains(absent), "{absent}");
    }

    assert_store_is_denied(agent);

    let code = |result: Result<_, Status>| result.map(drop).unwrap_err().code();
    assert_eq!(
        code(subscribe(&mesh, server, &[1; 32]).await),
        Code::PermissionDenied
    );
    assert_eq!(
        code(subscribe(&mesh, agent, &[1; 5]).await),
        Code::InvalidArgument
    );
    let mut streams = Vec::new();
    for _ in 0..3 {
        streams.push(subscribe(&mesh, agent, &[1; 32]).await.unwrap());
    }
    assert_eq!(
        code(subscribe(&mesh, agent, &[1; 32]).await),
        Code::ResourceExhausted
    );
    let first = streams[0].message().await.unwrap().unwrap();
    let mut keys: BTreeSet<String> = first.entries.into_iter().map(|entry| entry.key).collect();
    assert!(keys.remove("/skein/first-edition") && keys.remove("/skein/internal/tls/ticket-keys"));
    let expected = ["Listener/shop", "Secret/shop", "VirtualHost/all"];
    assert_eq!(
        keys,
        expected
            .map(|id| format!("/skein/config/default/{id}"))
            .into()
    );

    mesh.skein(&["member", "remove", &agent.name]).ok();
    let late = "{kind: Cluster, name: late, endpoints: ['127.0.0.1:9']}";
    mesh.try_apply(late, &[]).ok();
    while let Ok(Some(response)) = streams[0].message().await {
        assert_eq!(response.entries, []);
    }
    assert!(subscribe(&mesh, agent, &[1; 32]).await.is_err());
    until("the removed agent is no longer listed", || {
        server
            .overview()
            .is_some_and(|status| status["nodes"].as_array().unwrap().len() == 1)
    });
}

#[test]
fn an_agent_follows_a_restored_mesh_back_to_an_older_config() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&[]);
    let config = |body: &str| {
        format!(
            "{{kind: Listener, name: web, bind: ':8080', protocol: http}}\n---\n\
             {{kind: VirtualHost, name: all, domains: ['*'], \
               routes: [{{respond: {{status: 200, body: {body}}}}}]}}"
        )
    };
    let text = |path: PathBuf| path.to_str().unwrap().to_owned();
    let [snapshot, old] = ["snapshot", "old"].map(|name| text(mesh.dir.path().join(name)));
    mesh.apply(&config("saved"));
    mesh.skein(&["snapshot", "save", &snapshot, "--keys-kept-separately"])
        .ok();
    mesh.apply(&config("later"));

    let server = &mut mesh.nodes[0];
    server.kill();
    std::fs::rename(&server.data, &old).unwrap();
    let restore = format!(
        "snapshot restore {snapshot} --data-dir {} --data-key-file {old}/data-keys --name n1 \
         --advertise {} --take-over",
        text(server.data.clone()),
        server.ip
    );
    skein(&restore.split(' ').collect::<Vec<_>>()).ok();
    server.start();
    until("the agent runs the restored config", || {
        serves(&mesh.nodes[agent], "/", "saved")
    });
    mesh.wait_synced();
}
