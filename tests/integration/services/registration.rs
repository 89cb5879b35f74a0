//! A node registers its instances through whichever server it reaches.

use control_api::service::instances_client::InstancesClient;
use control_api::service::{Instance, RegisterRequest, ServiceName, User};
use mesh_identity::CredentialsDir;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::harness::{Node, SecureMesh, real_timeouts, until};

/// Calls only `server`, because the node itself would fail over to the leader.
#[tokio::main(flavor = "current_thread")]
async fn register(node: &Node, server: &Node, addresses: &[&str]) -> Result<(), Status> {
    let credentials = CredentialsDir::of_node(&node.data).load().unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address(2379))).unwrap();
    let channel = endpoint.connect_with_connector_lazy(credentials.unwrap().dialer().unwrap());
    let instances = addresses.iter().map(|&address| Instance {
        service: Some(ServiceName {
            namespace: "default".to_owned(),
            name: "shop".to_owned(),
        }),
        address: address.to_owned(),
        user: Some(User::default()),
        weight: 1,
        ..Instance::default()
    });
    let request = RegisterRequest {
        via: node.address(7948).to_string(),
        instances: instances.collect(),
        ..RegisterRequest::default()
    };
    let response = InstancesClient::new(channel).register(request).await?;
    let refusals = response.into_inner().refusals;
    assert!(refusals.is_empty(), "{refusals:?}");
    Ok(())
}

#[test]
fn every_server_registers_replaces_and_deregisters_instances() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(3);
    let agent = mesh.add_agent(&[]);
    mesh.apply("{kind: Service, name: shop}");
    // It would remove registrations that it has not made.
    mesh.nodes[agent].kill();
    let (first, second) = ("127.0.0.1:8001", "127.0.0.1:8002");
    for server in &mesh.nodes[..agent] {
        for addresses in [&[first][..], &[second], &[]] {
            until(&format!("{} registers {addresses:?}", server.name), || {
                register(&mesh.nodes[agent], server, addresses).is_ok()
            });
            let stored = server.skein(&["get", "--prefix", "/skein/endpoints/"]).ok();
            for address in [first, second] {
                let is_stored = stored.stdout.contains(address);
                assert_eq!(is_stored, addresses.contains(&address));
            }
        }
    }
}
