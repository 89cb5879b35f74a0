//! A small state-of-the-world xDS client that subscribes like Envoy or gRPC, and keeps what it
//! accepts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::core::v3::{self as core, HealthStatus};
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use envoy_types::pb::envoy::config::endpoint::v3::lb_endpoint::HostIdentifier;
use envoy_types::pb::envoy::config::listener::v3::{Listener, filter};
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpConnectionManager;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::http_connection_manager::RouteSpecifier;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::DownstreamTlsContext;
use envoy_types::pb::envoy::service::discovery::v3::{DiscoveryRequest, DiscoveryResponse};
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use envoy_types::pb::google::protobuf::{Struct, Value};
use envoy_types::pb::google::protobuf::value::Kind;
use envoy_types::pb::google::rpc;
use prost::Message;
use tls::Dialer;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Endpoint;
use xds_resources::ResourceType;

use crate::harness::{until, until_some};

/// The client rejects every update that contains this.
pub(super) const POISON: &str = "poison";

/// One ADS stream, which ends when this is dropped.
pub(super) struct XdsClient {
    state: Arc<Mutex<State>>,
    _runtime: Runtime,
}

#[derive(Default)]
struct State {
    accepted: BTreeMap<ResourceType, Vec<Vec<u8>>>,
    first_clusters: Option<Vec<Vec<u8>>>,
    /// The last request of each type.
    requests: BTreeMap<ResourceType, DiscoveryRequest>,
    end: Option<Status>,
}

impl XdsClient {
    /// Connects with this node id and these claimed labels.
    pub(super) fn connect(
        address: SocketAddr,
        dialer: Dialer,
        id: &str,
        labels: &[(&str, &str)],
    ) -> Self {
        let mut state = State::default();
        state.request(ResourceType::Cluster);
        state.request(ResourceType::Listener);
        Self::start(address, dialer, node(id, labels), state)
    }

    /// Connects as a gRPC client of `xds:///HOST`, which subscribes to one listener.
    pub(super) fn connect_grpc(address: SocketAddr, host: &str, labels: &[(&str, &str)]) -> Self {
        let mut state = State::default();
        state.request(ResourceType::Listener).resource_names = vec![host.to_owned()];
        let mut node = node(host, labels);
        node.user_agent_name = "gRPC Go".to_owned();
        Self::start(address, Dialer::plain(), node, state)
    }

    /// Connects again, with the versions and subscriptions of this stream but nothing accepted.
    pub(super) fn resume(&self, address: SocketAddr, id: &str, labels: &[(&str, &str)]) -> Self {
        let mut state = State::default();
        state.requests.clone_from(&self.state.lock().requests);
        Self::start(address, Dialer::plain(), node(id, labels), state)
    }

    /// Whether the first response with clusters contained `text`.
    pub(super) fn first_clusters_had(&self, text: &str) -> bool {
        let state = self.state.lock();
        state
            .first_clusters
            .iter()
            .flatten()
            .any(|it| contains(it, text))
    }

    fn start(address: SocketAddr, dialer: Dialer, node: core::Node, state: State) -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let state = Arc::new(Mutex::new(state));
        let shared = Arc::clone(&state);
        runtime.spawn(async move {
            let result = follow(address, dialer, node, &shared).await;
            shared.lock().end = Some(result.err().unwrap_or_else(|| Status::ok("")));
        });
        Self {
            state,
            _runtime: runtime,
        }
    }

    /// Whether an accepted resource of this type contains `text`.
    pub(super) fn has(&self, kind: ResourceType, text: &str) -> bool {
        let state = self.state.lock();
        (state.accepted.get(&kind).into_iter().flatten()).any(|it| contains(it, text))
    }

    pub(super) fn wait_for(&self, kind: ResourceType, text: &str) {
        until(&format!("a {kind} has {text:?}"), || {
            let end = self.state.lock().end.clone();
            assert!(end.is_none(), "the stream ended: {end:?}");
            self.has(kind, text)
        });
    }

    /// Waits until these are exactly the cluster's endpoints that may get traffic.
    pub(super) fn wait_for_endpoints(&self, cluster: &str, expected: &[SocketAddr]) {
        let expected = BTreeSet::from_iter(expected.iter().copied());
        until(&format!("{cluster} has {expected:?}"), || {
            let state = self.state.lock();
            let all = state.accepted.get(&ResourceType::Endpoints).into_iter();
            let mut all = all.flatten().map(|it| decode::<ClusterLoadAssignment>(it));
            all.any(|it| it.cluster_name == cluster && healthy(it) == expected)
        });
    }

    /// Waits until the stream ends.
    pub(super) fn end(&self) -> Status {
        until_some("the stream ends", || self.state.lock().end.clone())
    }
}

async fn follow(
    address: SocketAddr,
    dialer: Dialer,
    node: core::Node,
    state: &Mutex<State>,
) -> Result<(), Status> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = endpoint.connect_with_connector_lazy(dialer);
    let (sender, requests) = mpsc::channel(64);
    let first = state.lock().requests.clone();
    for mut request in first.into_values() {
        request.node = Some(node.clone());
        sender.try_send(request).unwrap();
    }
    let mut client = AggregatedDiscoveryServiceClient::new(channel);
    let call = client.stream_aggregated_resources(ReceiverStream::new(requests));
    let mut responses = call.await?.into_inner();
    while let Some(response) = responses.message().await? {
        let requests = state.lock().receive(response);
        for request in requests {
            // The next response reports why the stream ended.
            let _ = sender.send(request).await;
        }
    }
    Ok(())
}

impl State {
    fn request(&mut self, kind: ResourceType) -> &mut DiscoveryRequest {
        self.requests.entry(kind).or_insert_with(|| {
            testkit::message!(DiscoveryRequest {
                type_url: kind.type_url().to_owned(),
            })
        })
    }

    /// Returns the changed subscriptions, and then the ACK or NACK.
    fn receive(&mut self, response: DiscoveryResponse) -> Vec<DiscoveryRequest> {
        let kind = ResourceType::from_type_url(&response.type_url).unwrap();
        let resources = Vec::from_iter(response.resources.into_iter().map(|it| it.value));
        if kind == ResourceType::Cluster {
            self.first_clusters.get_or_insert_with(|| resources.clone());
        }
        self.request(kind).response_nonce = response.nonce;
        if resources.iter().any(|it| contains(it, POISON)) {
            let mut nack = self.request(kind).clone();
            nack.error_detail = Some(testkit::message!(rpc::Status {
                message: "found \x1b[31mpoison".to_owned(),
            }));
            return vec![nack];
        }
        self.request(kind).version_info = response.version_info;
        let mut requests = Vec::new();
        for (needed, names) in dependencies(kind, &resources) {
            let request = self.request(needed);
            if request.resource_names != names {
                request.resource_names = names;
                requests.push(request.clone());
            }
        }
        let accepted = self.accepted.entry(kind).or_default();
        if matches!(kind, ResourceType::Cluster | ResourceType::Listener) {
            accepted.clear();
        }
        // The other types may come in parts. The name is the first field of each.
        let name = |bytes: &[u8]| bytes[..2 + usize::from(bytes[1])].to_vec();
        accepted.retain(|old| resources.iter().all(|new| name(new) != name(old)));
        accepted.extend(resources);
        requests.push(self.request(kind).clone());
        requests
    }
}

fn dependencies(kind: ResourceType, resources: &[Vec<u8>]) -> Vec<(ResourceType, Vec<String>)> {
    if kind == ResourceType::Cluster {
        let clusters = resources.iter().map(|it| decode::<Cluster>(it));
        let names = clusters.filter_map(|it| it.eds_cluster_config.map(|_| it.name));
        return vec![(ResourceType::Endpoints, names.collect())];
    }
    if kind != ResourceType::Listener {
        return Vec::new();
    }
    let (mut routes, mut secrets) = (BTreeSet::new(), BTreeSet::new());
    for listener in resources.iter().map(|it| decode::<Listener>(it)) {
        let manager = listener.api_listener.and_then(|it| it.api_listener);
        routes.extend(manager.and_then(|any| route_name(&any.value)));
        for chain in (listener.filter_chains.into_iter()).chain(listener.default_filter_chain) {
            let socket = chain.transport_socket.and_then(|it| it.config_type);
            if let Some(core::transport_socket::ConfigType::TypedConfig(any)) = socket {
                let context = decode::<DownstreamTlsContext>(&any.value).common_tls_context;
                let configs = context.unwrap().tls_certificate_sds_secret_configs;
                secrets.extend(configs.into_iter().map(|it| it.name));
            }
            for config in chain.filters.into_iter().filter_map(|it| it.config_type) {
                if let filter::ConfigType::TypedConfig(any) = config
                    && any.type_url.ends_with("HttpConnectionManager")
                {
                    routes.extend(route_name(&any.value));
                }
            }
        }
    }
    vec![
        (ResourceType::Secret, Vec::from_iter(secrets)),
        (ResourceType::Route, Vec::from_iter(routes)),
    ]
}

fn route_name(manager: &[u8]) -> Option<String> {
    match decode::<HttpConnectionManager>(manager).route_specifier? {
        RouteSpecifier::Rds(rds) => Some(rds.route_config_name),
        _ => None,
    }
}

fn healthy(assignment: ClusterLoadAssignment) -> BTreeSet<SocketAddr> {
    let endpoints = (assignment.endpoints.into_iter()).flat_map(|it| it.lb_endpoints);
    let endpoints = endpoints.filter(|it| it.health_status() != HealthStatus::Unhealthy);
    let addresses = endpoints.map(|it| {
        let Some(HostIdentifier::Endpoint(endpoint)) = it.host_identifier else {
            panic!("an endpoint has no address");
        };
        match endpoint.address.and_then(|it| it.address) {
            Some(core::address::Address::SocketAddress(core::SocketAddress {
                address,
                port_specifier: Some(core::socket_address::PortSpecifier::PortValue(port)),
                ..
            })) => format!("{address}:{port}").parse().unwrap(),
            other => panic!("unexpected address: {other:?}"),
        }
    });
    addresses.collect()
}

fn node(id: &str, labels: &[(&str, &str)]) -> core::Node {
    let field = |name: &str, kind| {
        (
            name.to_owned(),
            testkit::message!(Value { kind: Some(kind) }),
        )
    };
    let label = |(key, value): &(&str, &str)| field(key, Kind::StringValue((*value).to_owned()));
    let labels = testkit::message!(Struct {
        fields: labels.iter().map(label).collect(),
    });
    testkit::message!(core::Node {
        id: id.to_owned(),
        user_agent_name: "envoy".to_owned(),
        metadata: Some(testkit::message!(Struct {
            fields: [field("labels", Kind::StructValue(labels))].into(),
        })),
    })
}

fn decode<M: Message + Default>(bytes: &[u8]) -> M {
    M::decode(bytes).expect("a valid resource")
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|it| it == text.as_bytes())
}
