//! The service through a real gRPC client.

use std::collections::HashMap;
use std::time::Duration;

use envoy_types::pb::envoy::config::core::v3::node::UserAgentVersionType;
use envoy_types::pb::envoy::config::core::v3::{BuildVersion, Locality, Node};
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DiscoveryRequest, DiscoveryResponse,
};
use envoy_types::pb::envoy::r#type::v3::SemanticVersion;
use envoy_types::pb::google::protobuf::value::Kind;
use envoy_types::pb::google::protobuf::{Struct, Value};
use envoy_types::pb::google::rpc::Status as ErrorDetail;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use rpc::{InProcess, Services};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::codegen::http::Extensions;
use xds_resources::ResourceType::Secret;
use xds_resources::{Resource, Resources};

use super::*;
use crate::{Admission, ClientInfo, ClientKind, Protocol, Snapshot};

struct TestSource {
    snapshots: watch::Receiver<Arc<Snapshot>>,
    is_current: bool,
}

impl Source for TestSource {
    fn admit<'a>(
        &'a self,
        _: &'a Extensions,
        client: &'a ClientInfo,
    ) -> BoxFuture<'a, Result<Admission, Status>> {
        Box::pin(async {
            match client.id.as_str() {
                "unknown" => Err(Status::permission_denied("unknown client")),
                _ => Ok(Admission {
                    identity: Some("edge".into()),
                    snapshots: self.snapshots.clone(),
                    route_names: None,
                    earlier_clusters: Box::new(|_| Box::pin(async { Resources::default() })),
                }),
            }
        })
    }

    fn is_current(&self) -> bool {
        self.is_current
    }
}

struct Fixture {
    snapshots: watch::Sender<Arc<Snapshot>>,
    server: Server,
    client: AggregatedDiscoveryServiceClient<InProcess>,
}

impl Fixture {
    fn new(is_current: bool) -> Self {
        let (snapshots, receiver) = watch::channel(snapshot(5));
        let server = Server::new(Arc::new(TestSource {
            snapshots: receiver,
            is_current,
        }));
        let handler = InProcess(Arc::new(Services::default().with(server.clone())));
        Self {
            snapshots,
            server,
            client: AggregatedDiscoveryServiceClient::new(handler),
        }
    }

    async fn first_response(
        mut self,
        request: DiscoveryRequest,
    ) -> Result<Option<DiscoveryResponse>, Status> {
        let requests = stream::iter([request]).chain(stream::pending());
        let responses = self.client.stream_aggregated_resources(requests).await?;
        responses.into_inner().message().await
    }
}

fn snapshot(revision: i64) -> Arc<Snapshot> {
    let secret = Resource::new(Secret, "key", revision.to_string().into(), []);
    Arc::new(Snapshot::new(Resources::from_iter([secret]), revision))
}

fn request(id: &str) -> DiscoveryRequest {
    testkit::message!(DiscoveryRequest {
        node: Some(testkit::message!(Node { id: id.into() })),
        type_url: Secret.type_url().into(),
        resource_names: vec!["key".into()],
    })
}

fn one_field(name: &str, kind: Kind) -> Struct {
    let fields = HashMap::from([(name.into(), testkit::message!(Value { kind: Some(kind) }))]);
    testkit::message!(Struct { fields })
}

#[tokio::test]
async fn a_client_is_listed_with_its_nack_until_its_stream_ends() {
    let mut fixture = Fixture::new(true);
    let (requests, receiver) = mpsc::channel(4);
    let call = fixture
        .client
        .stream_aggregated_resources(ReceiverStream::new(receiver));
    let mut responses = call.await.unwrap().into_inner();
    let mut first = request("edge-1");
    let node = first.node.as_mut().unwrap();
    let labels = one_field("tier", Kind::StringValue("edge".into()));
    node.metadata = Some(one_field("labels", Kind::StructValue(labels)));
    node.user_agent_name = "gRPC Go".into();
    node.user_agent_version_type = Some(UserAgentVersionType::UserAgentVersion("1.70".into()));
    let mut runtime = first.clone();
    runtime.type_url = "type.googleapis.com/envoy.service.runtime.v3.Runtime".into();
    requests.send(runtime).await.unwrap();
    requests.send(first).await.unwrap();
    let response = responses.message().await.unwrap().unwrap();
    assert!(response.version_info.starts_with("5/"));
    assert_eq!(response.resources[0].value, b"5");

    let mut nack = request("");
    nack.response_nonce = response.nonce;
    nack.error_detail = Some(testkit::message!(ErrorDetail {
        message: format!("bad\n\x1b[2J{}", "é".repeat(2_000)),
    }));
    requests.send(nack).await.unwrap();
    fixture.snapshots.send(snapshot(6)).unwrap();
    let response = responses.message().await.unwrap().unwrap();
    assert_eq!(response.resources[0].value, b"6");
    let [client] = &fixture.server.clients()[..] else {
        panic!("not one client");
    };
    assert_eq!(client.info.kind, ClientKind::Grpc);
    assert_eq!(client.info.version, "1.70");
    assert_eq!(client.info.labels["tier"], "edge");
    assert_eq!(client.identity.as_deref(), Some("edge"));
    assert_eq!(client.protocol, Protocol::StateOfTheWorld);
    assert_eq!((client.revision, client.nacks[0].revision), (None, 5));
    assert!(client.nacks[0].message.starts_with(r"bad\n\u{1b}[2Jé"));
    assert!(client.nacks[0].message.len() <= 1024);

    drop(fixture.snapshots);
    assert_eq!(
        responses.message().await.unwrap_err().code(),
        Code::Unavailable
    );
    drop(responses);
    assert!(fixture.server.clients().is_empty());
    let (mut registry, mut text) = (Registry::default(), String::new());
    fixture.server.register_metrics(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(
        text.contains("xds_nacks_total{type=\"secret\"} 1"),
        "{text}"
    );
    assert!(text.contains("xds_clients 0"), "{text}");
}

#[tokio::test]
async fn a_delta_client_is_listed_with_its_build_zone_and_nack() {
    let version = testkit::message!(SemanticVersion {
        major_number: 1,
        minor_number: 35,
        patch: 2,
    });
    let build = testkit::message!(BuildVersion {
        version: Some(version),
        metadata: None,
    });
    let node = testkit::message!(Node {
        id: "edge-1".into(),
        cluster: "unused".into(),
        locality: Some(testkit::message!(Locality {
            region: "eu".into(),
            zone: "eu-1".into(),
            sub_zone: "rack".into(),
        })),
        user_agent_version_type: Some(UserAgentVersionType::UserAgentBuildVersion(build)),
    });
    let subscribe = |name: &str| {
        testkit::message!(DeltaDiscoveryRequest {
            node: Some(node.clone()),
            type_url: Secret.type_url().into(),
            resource_names_subscribe: vec![name.into()],
        })
    };
    let mut fixture = Fixture::new(true);
    let (requests, receiver) = mpsc::channel(4);
    let call = fixture
        .client
        .delta_aggregated_resources(ReceiverStream::new(receiver));
    let mut responses = call.await.unwrap().into_inner();
    requests.send(subscribe("key")).await.unwrap();
    let response = responses.message().await.unwrap().unwrap();
    assert!(response.system_version_info.starts_with("5/"));
    assert_eq!(response.type_url, Secret.type_url());
    let secret = response.resources[0].resource.as_ref().unwrap();
    assert_eq!(secret.type_url, Secret.type_url());
    assert_eq!(secret.value, b"5");

    let mut nack = subscribe("other");
    nack.response_nonce = response.nonce;
    nack.error_detail = Some(testkit::message!(ErrorDetail {
        message: "bad".into(),
    }));
    requests.send(nack).await.unwrap();
    responses.message().await.unwrap().unwrap();
    let client = fixture.server.clients().remove(0);
    assert_eq!(client.info.version, "1.35.2");
    assert_eq!(client.info.zone.as_deref(), Some("eu-1"));
    assert_eq!(client.nacks[0].message, "bad");

    let mut switch = subscribe("third");
    switch.resource_names_unsubscribe = vec!["key".into()];
    requests.send(switch).await.unwrap();
    responses.message().await.unwrap().unwrap();
    fixture.snapshots.send(snapshot(6)).unwrap();
    requests.send(subscribe("fourth")).await.unwrap();
    let response = responses.message().await.unwrap().unwrap();
    assert_eq!(response.resources, []);
}

#[tokio::test]
async fn a_delta_version_is_valid_on_another_node() {
    let mut request = testkit::message!(DeltaDiscoveryRequest {
        node: request("edge-1").node,
        type_url: Secret.type_url().into(),
        resource_names_subscribe: vec!["key".into(), "other".into()],
    });
    for expected in [1, 0] {
        let mut fixture = Fixture::new(true);
        let call = fixture
            .client
            .delta_aggregated_resources(stream::iter([request.clone()]));
        let response = call.await.unwrap().into_inner().message().await;
        let response = response.unwrap().unwrap();
        assert_eq!(response.resources.len(), expected);
        assert_eq!(response.removed_resources, ["other"]);
        let versions = response
            .resources
            .into_iter()
            .map(|it| (it.name, it.version));
        request.initial_resource_versions = versions.collect();
    }
}

#[tokio::test]
async fn invalid_and_unknown_clients_are_refused() {
    for (id, code) in [
        ("", Code::InvalidArgument),
        ("two\nlines", Code::InvalidArgument),
        (&"x".repeat(300), Code::InvalidArgument),
        ("unknown", Code::PermissionDenied),
    ] {
        let status = Fixture::new(true).first_response(request(id)).await;
        assert_eq!(status.unwrap_err().code(), code, "{id}");
    }
    let fixture = Fixture::new(true);
    fixture.server.streams.forget_permits(STREAMS_MAX);
    let status = fixture.first_response(request("one-too-many")).await;
    assert_eq!(status.unwrap_err().code(), Code::ResourceExhausted);
}

#[tokio::test]
async fn only_a_current_node_serves_a_client_that_is_ahead() {
    let mut request = request("edge-1");
    request.version_info = "9/0123456789abcdef".into();
    let [behind, current] =
        [false, true].map(|it| Fixture::new(it).first_response(request.clone()));
    let both = futures_util::future::join(behind, current);
    let (behind, current) = tokio::time::timeout(Duration::from_secs(60), both)
        .await
        .unwrap();
    assert_eq!(behind.unwrap_err().code(), Code::Unavailable);
    assert!(current.unwrap().unwrap().version_info.starts_with("5/"));
}
