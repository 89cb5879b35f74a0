//! What a client keeps when its server stops: the response to an apply, and a registration.

use std::future::poll_fn;

use control_api::change::proposals_client::ProposalsClient;
use control_api::change::{ApplyRequest, SubmitRequest};
use control_api::v1::{ApplyResponse, Document};
use mesh_identity::CredentialsDir;
use store_api::etcdserverpb::LeaseTimeToLiveRequest;
use store_api::verdict::Proposed;
use store_api::write_id::{self, ID_KEY, POSITION_KEY, WriteId};
use store_client::identity::Identity;
use store_client::{Client, ClientOptions};
use tokio::runtime::Runtime;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::harness::{
    Lines, Mesh, Node, SecureMesh, WAIT_TIMEOUT, real_timeouts, until, until_some,
};

fn cluster(service: &str) -> String {
    format!("{{ kind: Cluster, name: web, service: {service} }}")
}

async fn connect(mesh: &Mesh) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", mesh.nodes[0].client())).unwrap();
    endpoint.timeout(WAIT_TIMEOUT).connect().await.unwrap()
}

/// The position that a health check reports, once the server supports write ids.
async fn position(mesh: &Mesh) -> Option<u64> {
    let request = http::Request::post("/grpc.health.v1.Health/Check")
        .version(http::Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new("\0\0\0\0\0".to_owned()));
    let mut channel = connect(mesh).await;
    poll_fn(|context| channel.poll_ready(context)).await.ok()?;
    let response = channel.call(request.unwrap()).await.ok()?;
    let position = response.headers().get(POSITION_KEY)?;
    position.to_str().ok()?.parse().ok()
}

fn new_id(runtime: &Runtime, mesh: &Mesh) -> WriteId {
    WriteId {
        position: until_some("a position", || runtime.block_on(position(mesh))),
        nonce: rand::random(),
        settles: false,
    }
}

fn settling(id: WriteId) -> WriteId {
    WriteId {
        settles: true,
        ..id
    }
}

/// Applies [`cluster`] with `id`. Retries an unavailable server where that is safe.
fn submit(
    runtime: &Runtime,
    mesh: &Mesh,
    id: WriteId,
    service: &str,
) -> Result<ApplyResponse, Status> {
    let document = Document {
        source: "test".to_owned(),
        json: cluster(service).into(),
    };
    let message = SubmitRequest {
        change: Some(ApplyRequest {
            documents: vec![document],
            ..Default::default()
        }),
        ..Default::default()
    };
    let is_retryable = |status: &Status| {
        status.code() == Code::Unavailable
            && (id.settles || Proposed::of(status) == Some(Proposed::No))
    };
    let response = until_some("the server decides", || {
        let mut request = Request::new(message.clone());
        request.set_timeout(WAIT_TIMEOUT);
        request
            .metadata_mut()
            .insert(ID_KEY, id.to_string().parse().unwrap());
        let mut client = ProposalsClient::new(runtime.block_on(connect(mesh)));
        match runtime.block_on(client.submit(request)) {
            Err(status) if is_retryable(&status) => None,
            result => Some(result),
        }
    })?;
    Ok(response.into_inner().change.unwrap().result.unwrap())
}

fn newest_version(mesh: &Mesh) -> u64 {
    let history = mesh.skein(&["config", "history", "-o", "json"]).ok().json();
    history["versions"][0]["version"].as_u64().unwrap()
}

#[test]
fn settling_an_apply_returns_its_first_response_or_cancels_it() {
    real_timeouts();
    let (mut mesh, runtime) = (Mesh::start(1), Runtime::new().unwrap());
    let id = new_id(&runtime, &mesh);
    let first = submit(&runtime, &mesh, id, "first").unwrap();
    assert_eq!(first.changes.len(), 1);
    mesh.try_apply(&cluster("second"), &[]).ok();
    let second = newest_version(&mesh);
    assert!(second > first.config_revision);

    mesh.nodes[0].kill();
    mesh.nodes[0].start();
    mesh.wait_formed();
    let settled = submit(&runtime, &mesh, settling(id), "first").unwrap();
    assert_eq!(settled, first);
    assert_eq!(newest_version(&mesh), second);

    let unsent = new_id(&runtime, &mesh);
    for id in [settling(unsent), unsent] {
        let error = submit(&runtime, &mesh, id, "late").unwrap_err();
        assert_eq!(error.message(), write_id::cancelled().message(), "{id}");
    }
    assert_eq!(newest_version(&mesh), second);
}

/// Waits until the lease's remaining TTL rises within one term, which rules out an election as the
/// cause.
fn wait_for_renewal(server: &Node, id: i64) {
    let dir = CredentialsDir::of_node(&server.data);
    let identity = Identity::load(dir, None, Vec::new(), WAIT_TIMEOUT).unwrap();
    let options = ClientOptions {
        tls: Some(identity.dialer()),
        ..ClientOptions::default()
    };
    let runtime = Runtime::new().unwrap();
    let client = runtime.block_on(async { Client::new([server.client()], options).unwrap() });
    let mut last = None;
    until_some("the lease is renewed", || {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let lease = runtime.block_on(client.lease_time_to_live(request)).ok()?;
        assert!(lease.ttl >= 0, "the lease has expired");
        let term = lease.header?.raft_term;
        let (last_term, last_ttl) = last.replace((term, lease.ttl))?;
        (term == last_term && lease.ttl > last_ttl).then_some(())
    });
}

#[test]
fn a_registration_outlives_the_only_server_that_it_started_with() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let login = mesh.login("admin");
    let address = format!("{}:8000", mesh.subnet.ip(101));
    let mut register = login.command();
    register.args(["register", "web", &address, "--id", "one", "--ttl", "20s"]);
    let registering = Lines::spawn(&mut register);
    let key = "/skein/endpoints/default/web/one";
    assert_eq!(registering.next(), format!("registered as {key}"));
    let lease_on = |server: &Node| {
        let read = server.skein(&["get", key, "-o", "json"]).ok().json();
        let hex = read["rows"][0]["lease"].as_str().unwrap();
        u64::from_str_radix(hex, 16).unwrap().cast_signed()
    };
    let lease = lease_on(&mesh.nodes[0]);

    mesh.add_server();
    mesh.add_server();
    // No other command uses the login, so only `register` can have refreshed it.
    until("the login knows all three servers", || {
        let saved = CredentialsDir::new(login.credentials()).load();
        matches!(saved, Ok(Some(it)) if it.trust.client_addresses().count() == 3)
    });
    mesh.nodes[0].stop();
    wait_for_renewal(&mesh.nodes[1], lease);
    assert_eq!(lease_on(&mesh.nodes[1]), lease);
}
