//! Deploys while the store is full or down, and what the commands report.

use std::net::Ipv4Addr;

use mesh_identity::CredentialsDir;
use store_api::etcdserverpb::PutRequest;
use store_api::etcdserverpb::kv_client::KvClient;
use tonic::transport::Endpoint;

use crate::harness::{Lines, Node, SecureMesh, Upstream, real_timeouts};

const CONFIG: &str = "{kind: Service, name: api}\n---\n{kind: Service, name: web}";
/// More values than fit into the store.
const VALUES_MAX: usize = 100;
const REGISTERED: &str = "skein: registered as an instance of api";

fn run(node: &Node, upstream: &Upstream) -> Lines {
    let port = upstream.address.port().to_string();
    let mut command = node.run(&["api", "--any-process", "--port", &port]);
    // The command ends with the test, which closes its input.
    command.args(["--", "cat"]);
    command.stdin(std::process::Stdio::piped());
    Lines::spawn_with_errors(command)
}

/// Reads up to the line with `text`. No earlier one may claim a registration.
#[track_caller]
fn expect(lines: &Lines, text: &str) {
    loop {
        let line = lines.next();
        if line.contains(text) {
            return;
        }
        assert!(!line.contains("registered as"), "{line}");
    }
}

/// Writes `value` below `prefix` over one connection, and returns the number of the first key that
/// fails.
#[tokio::main(flavor = "current_thread")]
async fn put_until_error(server: &Node, prefix: &str, value: &str) -> usize {
    let credentials = CredentialsDir::of_node(&server.data).load().unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address(2379))).unwrap();
    let channel = endpoint.connect_with_connector_lazy(credentials.unwrap().dialer().unwrap());
    let mut client = KvClient::new(channel);
    for number in 0..VALUES_MAX {
        let request = PutRequest {
            key: format!("{prefix}{number}").into(),
            value: value.to_owned().into(),
            ..PutRequest::default()
        };
        if client.put(request).await.is_err() {
            return number;
        }
    }
    panic!("the store accepts {VALUES_MAX} values below {prefix}");
}

/// Writes `value` below `prefix` until the store refuses it to a command.
fn fill(mesh: &SecureMesh, prefix: &str, value: &str) {
    let first = put_until_error(&mesh.nodes[0], prefix, value);
    let mut puts =
        (first..VALUES_MAX).map(|n| mesh.skein(&["put", &format!("{prefix}{n}"), value]));
    let refusal = puts.find(|it| it.code != 0).unwrap().stderr;
    assert!(refusal.contains("space exceeded"), "{refusal}");
}

#[test]
fn instances_register_in_a_full_store_and_wait_if_their_reserve_is_full_too() {
    let mesh = SecureMesh::for_services_with(1, &[], &["--quota", "1MiB"]);
    mesh.apply(CONFIG);
    let (node, admin) = (&mesh.nodes[0], mesh.login("admin"));
    let register = |address: &str| {
        let mut command = admin.command();
        command.args(["register", "shop", address]);
        Lines::spawn_with_errors(command)
    };
    let [a, b] = ["a", "b"].map(|name| Upstream::start(name, (Ipv4Addr::LOCALHOST, 0)));
    fill(&mesh, "app/", &"x".repeat(120_000));
    let (first, endpoint) = (run(node, &a), register("127.0.0.1:1"));
    expect(&first, REGISTERED);
    expect(&endpoint, "registered as");
    node.call_until("web", "http://api.skein/", 200);

    let padded = format!(r#"{{"address": "127.0.0.1:1"{}}}"#, " ".repeat(4_000));
    fill(&mesh, "/skein/endpoints/default/large/", &padded);
    let (second, endpoint) = (run(node, &b), register("127.0.0.1:2"));
    expect(&second, "the store is full");
    expect(&endpoint, "space exceeded");
    mesh.skein(&["del", "app/", "--prefix"]).ok();
    expect(&endpoint, "registered as");
    expect(&second, REGISTERED);
}

#[test]
fn an_instance_is_not_called_registered_while_the_store_is_down() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(1);
    let agent = mesh.add_agent(&[]);
    mesh.apply(CONFIG);
    let [a, b] = ["a", "b"].map(|name| Upstream::start(name, (Ipv4Addr::LOCALHOST, 0)));
    let first = run(&mesh.nodes[agent], &a);
    expect(&first, REGISTERED);
    mesh.nodes[0].kill();
    let second = run(&mesh.nodes[agent], &b);
    expect(&second, "the command is ready; waiting for the store");
    mesh.nodes[0].start();
    expect(&second, REGISTERED);
}

#[test]
fn doctor_reports_a_store_whose_keys_alone_are_just_below_the_quota_as_full() {
    let mesh = SecureMesh::start_with(1, &[], &["--quota", "1MiB"]);
    mesh.skein(&["user", "add", &"u".repeat(20_000), "--no-password"])
        .ok();
    let used = || mesh.nodes[0].status().unwrap()["live_bytes"].as_u64();
    let value = vec![b'x'; (1 << 20) - 10_000 - used().unwrap() as usize];
    mesh.skein_with_input(&["put", "large", "-"], &value).ok();
    assert!(used().unwrap() < 1 << 20);
    mesh.skein(&["put", "small", "1"]).exits(1);
    let report = mesh.skein(&["doctor"]).exits(1).stdout;
    assert!(report.contains("store-full"), "{report}");
}
