//! xDS fan-out: the time from a write that changes one endpoint until each client has received it.
//!
//! Each client has its own connection, and subscribes and acknowledges as Envoy does.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Context;
use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::core::v3::{Node, address, socket_address};
use envoy_types::pb::envoy::config::endpoint::v3::{ClusterLoadAssignment, lb_endpoint};
use envoy_types::pb::envoy::config::listener::v3::{Listener, filter};
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::{
    HttpConnectionManager, http_connection_manager::RouteSpecifier,
};
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use envoy_types::pb::envoy::service::discovery::v3::{DeltaDiscoveryRequest, DiscoveryRequest};
use envoy_types::pb::google::protobuf::Any;
use prost::{Message, Name};
use rand::RngExt;
use serde_json::{Value, json};
use store_api::etcdserverpb::PutRequest;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::config::{put_request, put_resource, write};
use crate::stats::Durations;
use crate::store::connect;

/// The measurement fails if no client receives anything for this long.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Change number N gives the endpoint this port plus N. Nothing connects to it.
const FIRST_PORT: u16 = 20_000;
/// The requests that a client may have queued.
const QUEUED_REQUESTS_MAX: usize = 16;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses of all nodes, HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// xDS addresses, over which the clients are spread
    #[arg(long, value_delimiter = ',', required = true)]
    servers: Vec<String>,
    #[arg(long, default_value_t = 1_000)]
    clients: usize,
    /// Clusters beside the one that changes; every client subscribes to all
    #[arg(long, default_value_t = 100)]
    clusters: usize,
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    runs: u16,
    /// Use the delta protocol instead of state of the world
    #[arg(long)]
    delta: bool,
    /// Change a registered endpoint instead of one in the Cluster
    #[arg(long)]
    registered: bool,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    let store = connect(arguments.endpoints.first().context("no endpoint")?).await?;
    for resource in base_resources(arguments.clusters) {
        write(&store, put_resource(&resource)).await?;
    }
    write(&store, change(&arguments, 0)).await?;
    let (events, receiver) = mpsc::channel(2 * arguments.clients.max(1));
    let mut fleet = Fleet {
        tasks: JoinSet::new(),
        events: receiver,
    };
    for (number, server) in (0..arguments.clients).zip(arguments.servers.iter().cycle()) {
        let client = Client::new(number, events.clone());
        let channel = connect(server).await?;
        match arguments.delta {
            true => fleet.tasks.spawn(client.run_delta(channel)),
            false => fleet.tasks.spawn(client.run_state_of_the_world(channel)),
        };
    }
    fleet.wait_for(FIRST_PORT).await?;

    let (mut each, mut last) = (Durations::default(), Durations::default());
    for run in 1..=arguments.runs {
        // Lets the ACKs drain. The random part avoids synchronizing with the nodes' timers.
        let pause = rand::rng().random_range(200..300);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let started = Instant::now();
        write(&store, change(&arguments, run)).await?;
        let times = fleet.wait_for(FIRST_PORT + run).await?;
        times.iter().for_each(|at| each.add(*at - started));
        last.add(*times.iter().max().context("no clients")? - started);
    }
    Ok(json!({
        "runs": arguments.runs,
        "each_client": each.percentiles(),
        "last_client": last.percentiles(),
    }))
}

/// A listener that only the clients have, with a route to each cluster.
fn base_resources(clusters: usize) -> Vec<Value> {
    let names: Vec<_> = (0..clusters).map(|number| format!("c{number}")).collect();
    let cluster = |name: &String| json!({ "schema": 1, "kind": "Cluster", "name": name, "endpoints": ["127.0.0.1:9"] });
    let route =
        |name: &String| json!({ "match": { "path_prefix": format!("/{name}") }, "to": name });
    let mut routes: Vec<_> = names.iter().map(route).collect();
    routes.push(json!({ "to": "up" }));
    let mut all: Vec<_> = names.iter().map(cluster).collect();
    all.extend([
        json!({ "schema": 1, "kind": "Cluster", "name": "up", "service": "up" }),
        json!({
            "schema": 1, "kind": "Listener", "name": "bench", "bind": "127.0.0.1:8080",
            "protocol": "http", "nodes": { "proxy": "envoy" },
        }),
        json!({
            "schema": 1, "kind": "VirtualHost", "name": "bench", "listeners": ["bench"],
            "domains": ["*"], "routes": routes,
        }),
    ]);
    all
}

fn change(arguments: &Arguments, run: u16) -> PutRequest {
    let address = format!("127.0.0.1:{}", FIRST_PORT + run);
    match arguments.registered {
        true => put_request("/skein/endpoints/default/up/one".to_owned(), address),
        false => put_resource(
            &json!({ "schema": 1, "kind": "Cluster", "name": "up", "endpoints": [address] }),
        ),
    }
}

/// A client that has its routes received an endpoint with this port.
struct Received {
    port: u16,
    at: Instant,
}

struct Fleet {
    tasks: JoinSet<anyhow::Result<()>>,
    events: mpsc::Receiver<Received>,
}

impl Fleet {
    /// Returns when each client received the endpoint with `port`.
    async fn wait_for(&mut self, port: u16) -> anyhow::Result<Vec<Instant>> {
        let mut times = Vec::new();
        while times.len() < self.tasks.len() {
            tokio::select! {
                event = tokio::time::timeout(TIMEOUT, self.events.recv()) => {
                    let event = event.ok().flatten().context("a client missed a change")?;
                    times.extend((event.port == port).then_some(event.at));
                }
                Some(ended) = self.tasks.join_next() => {
                    ended??;
                    anyhow::bail!("a client's stream ended");
                }
            }
        }
        Ok(times)
    }
}

/// A request, in a form that suits both protocol variants.
struct Request {
    type_url: String,
    /// All subscriptions of the type.
    names: Vec<String>,
    /// The new ones among them.
    added: Vec<String>,
    nonce: String,
    version: String,
}

struct Client {
    node: Node,
    events: mpsc::Sender<Received>,
    clusters: Names,
    routes: Names,
    has_listeners: bool,
    has_routes: bool,
    port: Option<u16>,
    reported_port: Option<u16>,
}

/// The subscriptions of a type that has no wildcard.
#[derive(Default)]
struct Names(BTreeSet<String>);

impl Names {
    fn subscribe<T: Name>(&mut self, mut names: Vec<String>) -> Option<Request> {
        names.retain(|name| self.0.insert(name.clone()));
        (!names.is_empty()).then(|| Request {
            added: names,
            ..self.request(T::type_url())
        })
    }

    fn request(&self, type_url: String) -> Request {
        Request {
            type_url,
            names: self.0.iter().cloned().collect(),
            added: Vec::new(),
            nonce: String::new(),
            version: String::new(),
        }
    }
}

impl Client {
    fn new(number: usize, events: mpsc::Sender<Received>) -> Self {
        use envoy_types::pb::google::protobuf::{Struct, Value, value::Kind};
        let one_field = |name: &str, kind| {
            let (mut fields, mut value) = (Struct::default(), Value::default());
            value.kind = Some(kind);
            fields.fields.insert(name.to_owned(), value);
            fields
        };
        let labels = one_field("proxy", Kind::StringValue("envoy".into()));
        let mut node = Node::default();
        node.id = format!("bench-{number}");
        node.metadata = Some(one_field("labels", Kind::StructValue(labels)));
        node.user_agent_name = "envoy".into();
        Self {
            node,
            events,
            clusters: Names::default(),
            routes: Names::default(),
            has_listeners: false,
            has_routes: false,
            port: None,
            reported_port: None,
        }
    }

    async fn run_state_of_the_world(mut self, channel: Channel) -> anyhow::Result<()> {
        let (requests, queue) = first_request().await?;
        let mut node = Some(self.node.clone());
        let queue = queue.map(move |request| {
            let mut message = DiscoveryRequest::default();
            message.node = node.take();
            message.type_url = request.type_url;
            message.resource_names = request.names;
            message.response_nonce = request.nonce;
            message.version_info = request.version;
            message
        });
        let mut client = AggregatedDiscoveryServiceClient::new(channel);
        let mut responses = client
            .stream_aggregated_resources(queue)
            .await?
            .into_inner();
        while let Some(response) = responses.message().await? {
            let mut ack = self
                .receive(response.type_url, &response.resources, &requests)
                .await?;
            (ack.nonce, ack.version) = (response.nonce, response.version_info);
            requests.send(ack).await?;
        }
        Ok(())
    }

    async fn run_delta(mut self, channel: Channel) -> anyhow::Result<()> {
        let (requests, queue) = first_request().await?;
        let mut node = Some(self.node.clone());
        let queue = queue.map(move |request| {
            let mut message = DeltaDiscoveryRequest::default();
            message.node = node.take();
            message.type_url = request.type_url;
            message.resource_names_subscribe = request.added;
            message.response_nonce = request.nonce;
            message
        });
        let mut client = AggregatedDiscoveryServiceClient::new(channel);
        let mut responses = client.delta_aggregated_resources(queue).await?.into_inner();
        while let Some(response) = responses.message().await? {
            let resources = response.resources.into_iter().filter_map(|it| it.resource);
            let resources: Vec<_> = resources.collect();
            let mut ack = self
                .receive(response.type_url, &resources, &requests)
                .await?;
            ack.nonce = response.nonce;
            requests.send(ack).await?;
        }
        Ok(())
    }

    /// Subscribes to what a response refers to, and returns its ACK without a nonce.
    async fn receive(
        &mut self,
        type_url: String,
        resources: &[Any],
        requests: &mpsc::Sender<Request>,
    ) -> anyhow::Result<Request> {
        let at = Instant::now();
        let wildcard = Names::default();
        let (subscription, names) = if type_url == Cluster::type_url() {
            let names = decode::<Cluster>(resources)?.map(|it| it.name).collect();
            (
                self.clusters.subscribe::<ClusterLoadAssignment>(names),
                &wildcard,
            )
        } else if type_url == ClusterLoadAssignment::type_url() {
            let ports = decode(resources)?.filter_map(first_port);
            self.port = ports.filter(|port| *port >= FIRST_PORT).max().or(self.port);
            let is_first = !std::mem::replace(&mut self.has_listeners, true);
            (
                is_first.then(|| wildcard.request(Listener::type_url())),
                &self.clusters,
            )
        } else if type_url == Listener::type_url() {
            let names = decode(resources)?.filter_map(route_name).collect();
            (
                self.routes.subscribe::<RouteConfiguration>(names),
                &wildcard,
            )
        } else {
            self.has_routes = true;
            (None, &self.routes)
        };
        let ack = names.request(type_url);
        if let Some(port) = self.port.filter(|_| self.has_routes)
            && self.reported_port.replace(port) != Some(port)
        {
            self.events.send(Received { port, at }).await?;
        }
        if let Some(subscription) = subscription {
            requests.send(subscription).await?;
        }
        Ok(ack)
    }
}

/// A request queue that starts with the subscription to all clusters.
async fn first_request() -> anyhow::Result<(mpsc::Sender<Request>, ReceiverStream<Request>)> {
    let (sender, receiver) = mpsc::channel(QUEUED_REQUESTS_MAX);
    sender
        .send(Names::default().request(Cluster::type_url()))
        .await?;
    Ok((sender, ReceiverStream::new(receiver)))
}

fn decode<T: Message + Default>(resources: &[Any]) -> anyhow::Result<std::vec::IntoIter<T>> {
    let decoded = resources.iter().map(|it| T::decode(&it.value[..]));
    Ok(decoded.collect::<Result<Vec<_>, _>>()?.into_iter())
}

fn first_port(assignment: ClusterLoadAssignment) -> Option<u16> {
    let first = assignment
        .endpoints
        .into_iter()
        .flat_map(|it| it.lb_endpoints)
        .next()?;
    if let lb_endpoint::HostIdentifier::Endpoint(endpoint) = first.host_identifier?
        && let address::Address::SocketAddress(socket) = endpoint.address?.address?
        && let socket_address::PortSpecifier::PortValue(port) = socket.port_specifier?
    {
        return port.try_into().ok();
    }
    None
}

fn route_name(listener: Listener) -> Option<String> {
    let chains = listener
        .filter_chains
        .into_iter()
        .chain(listener.default_filter_chain);
    let filter::ConfigType::TypedConfig(config) =
        chains.flat_map(|it| it.filters).last()?.config_type?
    else {
        return None;
    };
    match HttpConnectionManager::decode(&config.value[..])
        .ok()?
        .route_specifier?
    {
        RouteSpecifier::Rds(rds) => Some(rds.route_config_name),
        _ => None,
    }
}
