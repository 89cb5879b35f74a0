//! An agent of a large mesh receives all instances only of the Services that it uses.

use std::net::Ipv4Addr;

use mesh_identity::CredentialsDir;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::request_op::Request;
use store_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use tonic::transport::Endpoint;

use super::discovery::address_of;
use crate::harness::{Node, SecureMesh, Upstream, real_timeouts, until};

const SAMPLED: &str = "skein_agent_sampled_services";
const SERVICES: [&str; 4] = ["called", "resolved", "hosted", "unused"];

/// Takes the mesh past the size at which sampling starts.
#[tokio::main(flavor = "current_thread")]
async fn register_other_endpoints(server: &Node) {
    let credentials = CredentialsDir::of_node(&server.data).load().unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address(2379))).unwrap();
    let channel = endpoint.connect_with_connector_lazy(credentials.unwrap().dialer().unwrap());
    let mut client = KvClient::new(channel);
    let put = |index: u16| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: format!("/skein/endpoints/default/other/{index}").into(),
            value: format!("10.0.0.1:{index}").into(),
            ..PutRequest::default()
        })),
    };
    // A transaction has at most 128 operations.
    for first in (1..=1000).step_by(100) {
        let request = TxnRequest {
            success: (first..first + 100).map(put).collect(),
            ..TxnRequest::default()
        };
        client.txn(request).await.unwrap();
    }
}

/// The instances of each of [`SERVICES`] that `node` knows.
fn known(node: &Node) -> [f64; 4] {
    let metric = |name| format!("cluster_membership_endpoints{{cluster=\"default/service:{name}\"");
    SERVICES.map(|name| node.metric(&metric(name)))
}

#[test]
fn an_agent_receives_the_instances_that_it_uses_and_a_sample_of_the_others() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(1);
    let (agent, _host) = (mesh.add_agent(&[]), mesh.add_agent(&[]));
    let upstreams =
        SERVICES.map(|name| [name; 6].map(|it| Upstream::start(it, (Ipv4Addr::LOCALHOST, 0))));
    let mut config = "{kind: Service, name: web}".to_owned();
    for (name, upstreams) in SERVICES.iter().zip(&upstreams) {
        let instance = |it: &Upstream| format!("{{address: '{}', node: n3}}", it.address);
        let instances = Vec::from_iter(upstreams.iter().map(instance)).join(", ");
        // A look-up opens the port, and only root may open port 80.
        let port = if *name == "resolved" { 8080 } else { 80 };
        config += &format!(
            "\n---\n{{kind: Service, name: {name}, ports: [{port}], instances: [{instances}]}}"
        );
    }
    mesh.apply(&config);
    until("a small mesh sends everything", || {
        known(&mesh.nodes[agent]) == [6.0; 4]
    });
    register_other_endpoints(&mesh.nodes[0]);
    let node = &mesh.nodes[agent];
    until("a large mesh sends samples", || {
        known(node) == [4.0; 4] && node.metric(SAMPLED) == 4.0
    });

    assert_eq!(node.call("web", "GET", "http://called.skein/").status, 200);
    assert!(address_of(node, "resolved.default.instances.skein").is_some());
    let mut run = node.instance("hosted", upstreams[3][0].address.port(), &[]);
    until("the used Services are complete", || {
        known(node) == [6.0, 6.0, 7.0, 4.0]
    });
    run.stop();
    until("the instance is gone", || {
        known(node) == [6.0, 6.0, 6.0, 4.0]
    });

    let saved = node.data.join("last-known-endpoints.json");
    let remaining = r#""sampled":[["default","unused"]]"#;
    until("the agent saves what it has", || {
        std::fs::read_to_string(&saved).is_ok_and(|it| it.contains(remaining))
    });
    assert!(mesh.nodes[agent].stop().success());
    mesh.nodes[agent].start();
    let node = &mesh.nodes[agent];
    until("the agent follows again", || {
        node.admin("/metrics").is_some() && node.metric("skein_agent_connected") == 1.0
    });
    assert_eq!(node.call("web", "GET", "http://called.skein/").status, 200);
    assert_eq!(node.metric(SAMPLED), 1.0, "it remembers what it has used");

    mesh.nodes[0].kill();
    let response = mesh.nodes[agent].call("web", "GET", "http://unused.skein/");
    assert_eq!(response.body, "unused / 0\n");
    assert_eq!(known(&mesh.nodes[agent])[3], 4.0);
    mesh.nodes[0].start();
    until("the rest arrives with the server", || {
        known(&mesh.nodes[agent]) == [6.0; 4]
    });
}
