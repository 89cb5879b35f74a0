//! Starts the xDS port of a server.
//!
//! It has two threads, so that translating a large config delays no stream, and neither that nor
//! thousands of streams can starve Raft.

use std::sync::Arc;

use lifecycle::{Executor, Shutdown};
use node_base::state::phase::Phase;
use node_xds::access::{self, Authentication, XdsGuard};
use node_xds::credentials::NodeCredentials;
use node_xds::endpoints::Endpoints;
use node_xds::history::ClusterHistory;
use node_xds::publisher::{Publisher, PublisherHandle};
use node_xds::report::XdsPart;
use node_xds::source::NodeSource;
use prometheus_client::metrics::counter::Counter;
use proxy_dns::Resolver;
use rpc::{Handler, Protocols, Services};
use tls::Acceptor;
use tokio::net::TcpListener;
use xds_server::Server;

use crate::error::RunError;
use crate::node::{Node, Startup, TaskOutputs};

/// Concurrent streams per connection. gRPC opens one for each target.
const CALLS_MAX: u32 = 200;

/// Keeps the port's threads running.
pub(crate) struct XdsThreads {
    _streams: Executor,
    _publisher: Executor,
}

/// Starts serving the port, if the node has one.
pub(crate) fn start(
    node: &Node,
    startup: &mut Startup,
    shutdown: &Shutdown,
) -> Result<Option<XdsThreads>, RunError> {
    let Some(addresses) = &node.info.options.xds else {
        return Ok(None);
    };
    let (streams, publisher) = (Executor::start("xds")?, Executor::start("xds-publisher")?);
    let (authentication, tls) = authentication(node)?;
    let source = Arc::new(NodeSource {
        info: Arc::clone(&node.info),
        store: node.store_handle(),
        active: node.data_plane.active.subscribe(),
        authentication: authentication.clone(),
        publisher: publisher.enter(|| start_publisher(node, &startup.outputs)),
        history: Arc::new(ClusterHistory::new(node.store_handle(), credentials(node))),
        expiries: Default::default(),
    });
    let server = Server::new(source.clone());
    let part = XdsPart {
        address: addresses.advertise.to_string(),
        server: server.clone(),
        source,
    };
    let mut registry = startup.api.admin_pages.registry();
    server.register_metrics(registry.sub_registry_with_prefix("skein"));
    registry.register_collector(Box::new(part.clone()));
    node.reporters.local().add_part(Arc::new(part));

    let guard: Arc<dyn Handler> = Arc::new(XdsGuard {
        authentication,
        services: Services::default().with(server),
    });
    let port = rpc::Port {
        protocols: Protocols::Http2,
        tls,
        calls_max: CALLS_MAX,
        limits: rpc::PortLimits::default(),
        mismatches: Counter::default(),
        abusive: Counter::default(),
        is_agent: |_| false,
    };
    for listener in std::mem::take(&mut startup.sockets.xds) {
        let listener = listener.into_std()?;
        let listener = streams.enter(|| TcpListener::from_std(listener))?;
        let serving = rpc::serve(listener, port.clone(), guard.clone(), shutdown.clone());
        streams.enter(|| node.tasks.spawn("xDS port", serving));
    }
    tracing::info!(xds_addr = %addresses.advertise, "serving xDS");
    Ok(Some(XdsThreads {
        _streams: streams,
        _publisher: publisher,
    }))
}

/// Certificate files take precedence over the built-in CA.
fn authentication(node: &Node) -> Result<(Authentication, Option<Acceptor>), RunError> {
    Ok(match (&node.certificates.xds, &node.identity) {
        (Some(files), _) => (Authentication::Files, Some(files.clone())),
        (None, Some(identity)) => {
            let (acceptor, renewals) = access::mesh_acceptor(&identity.local)?;
            node.tasks.spawn("xDS credentials", renewals);
            let verifier = identity.guards().verifier;
            (Authentication::BuiltInCa(verifier), Some(acceptor))
        }
        (None, None) => (Authentication::None, None),
    })
}

fn credentials(node: &Node) -> NodeCredentials {
    NodeCredentials {
        keys: node.data_plane.data_keys.clone(),
        certificates: node.data_plane.certificates.clone(),
    }
}

fn start_publisher(node: &Node, outputs: &TaskOutputs) -> PublisherHandle {
    let data_plane = &node.data_plane;
    let endpoints = Endpoints::new(
        Arc::clone(&data_plane.proxy),
        outputs.health.subscribe(),
        Arc::clone(&data_plane.registrations),
        Resolver::new(node.info.options.dns_servers.clone()),
    );
    node.tasks.spawn("xDS DNS discovery", endpoints.lookups());
    let credentials = credentials(node);
    let (publisher, handle) = Publisher::new(data_plane.active.subscribe(), endpoints, credentials);
    let mut phase = node.phase.subscribe();
    let identity = node.identity.as_ref().map(|it| it.local.clone());
    node.tasks.spawn("xDS publisher", async move {
        let removed = async {
            match identity {
                Some(identity) => identity.removed().await,
                None => std::future::pending().await,
            }
        };
        // In both cases this node's config is no longer updated, so its clients must move on.
        tokio::select! {
            () = Box::pin(publisher.run()) => {}
            _ = phase.wait_for(|phase| *phase == Phase::Stopping) => {}
            () = removed => {}
        }
        std::future::pending().await
    });
    handle
}
