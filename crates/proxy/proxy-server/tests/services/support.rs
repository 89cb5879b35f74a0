//! A mesh of two proxies, for which the test plays the part of the node.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::BoxFuture;
use model::ServiceRange;
use parking_lot::Mutex;
use proxy_config::compiled::{
    DiscoveryTarget, Endpoint, Instance, InstanceDetails, Labels, ResourceName,
};
use proxy_config::{Address, Registration};
use proxy_server::{
    CallerNetwork, Callers, HostedInstance, Identified, ProxyOptions, ServiceListeners,
    ServiceOptions, TcpCallee,
};
use testkit::eventually;
use tls::service::ServiceId;
use tls::service::testing::TestCa;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::harness::{Backend, Client, Response, TIMEOUT, TestProxy};

/// The port of every service's address. Each node has its own addresses.
pub(crate) const PORT: u16 = 18_080;

/// The services `web` and `api`, the HTTP/2 service `rpc`, and the TCP service `db`.
pub(crate) const SERVICES: &str = "
kind: Service
name: web
instance_wait: 0s
ports: [18080]
---
kind: Service
name: api
ports: [18080]
---
kind: Service
name: rpc
protocol: http2
ports: [18080]
---
kind: Service
name: db
protocol: tcp
ports: [18080]
";

/// Identifies every client as `web`, until that is revoked.
#[derive(Default)]
pub(crate) struct Web {
    pub(crate) revoked: Mutex<watch::Sender<bool>>,
}

impl Web {
    pub(crate) fn revoke(&self) {
        self.revoked.lock().send_replace(true);
    }
}

impl Callers for Web {
    fn identify(
        &self,
        _: SocketAddr,
        _: SocketAddr,
        _: Option<TcpCallee>,
    ) -> BoxFuture<'_, Result<Identified, String>> {
        let (service, revoked) = (name("web"), self.revoked.lock().subscribe());
        let is_revoked = *revoked.borrow();
        Box::pin(std::future::ready(match is_revoked {
            true => Err("start it with skein run".to_owned()),
            false => Ok(Identified { service, revoked }),
        }))
    }
}

pub(crate) fn name(service: &str) -> ResourceName {
    ResourceName {
        namespace: "default".into(),
        name: service.into(),
    }
}

/// Options with a range of their own. It is derived from the process id, so that concurrent test
/// runs do not collide.
pub(crate) fn service_options(callers: Arc<Web>) -> ServiceOptions {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let network = (std::process::id() * 64 + NEXT.fetch_add(1, Ordering::Relaxed)) % (1 << 14);
    let range = format!("127.{}.{}.0/24", 190 + network / 256, network % 256);
    let range: ServiceRange = range.parse().unwrap();
    ServiceOptions::new(Some((range.first(), 0).into()), range, callers)
}

pub(crate) fn listeners(proxy: &TestProxy) -> Arc<ServiceListeners> {
    proxy.server.service_listeners().borrow().clone()
}

/// Opens an address, as a DNS query does.
pub(crate) async fn open_address(
    proxy: &TestProxy,
    network: CallerNetwork,
    service: &str,
    instance: Option<&str>,
) -> Option<Ipv4Addr> {
    let (server, service, names) = (&proxy.server, name(service), [instance.map(Arc::from)]);
    server
        .open_service_addresses(network, &service, &names)
        .await;
    server.service_addresses(network, &service, &names).pop()
}

/// The address of `service` on this node.
pub(crate) async fn address_of(proxy: &TestProxy, service: &str) -> SocketAddr {
    let ip = open_address(proxy, CallerNetwork::Shared, service, None).await;
    (ip.unwrap(), PORT).into()
}

/// The caller's node, and the node that hosts all instances.
pub(crate) struct Mesh {
    pub(crate) caller: TestProxy,
    pub(crate) host: TestProxy,
    pub(crate) web: Arc<Web>,
    hosted: Vec<HostedInstance>,
}

impl Mesh {
    /// Starts both nodes with [`SERVICES`] and these further documents.
    pub(crate) async fn start(more: &str) -> Self {
        let (ca, web) = (TestCa::generate(), Arc::<Web>::default());
        let id = |name: &str| ServiceId::service("default", name);
        let yaml = format!("{SERVICES}{more}");
        // With one worker, a call that succeeds shows that the node has the latest instances.
        let options = |node, ids: &[ServiceId]| ProxyOptions {
            workers: 1,
            services: Some(service_options(web.clone())),
            service_certificates: ca.node(node, ids),
            ..ProxyOptions::default()
        };
        let caller = options("m1", &[id("web"), ServiceId::Edge]);
        let host = options("m2", &["web", "api", "rpc", "db"].map(id));
        Self {
            caller: TestProxy::start_with(caller, &yaml).await,
            host: TestProxy::start_with(host, &yaml).await,
            web,
            hosted: Vec::new(),
        }
    }

    /// Registers the instances of `service`, which get the names and `version` labels `v1`, `v2`, etc.
    pub(crate) async fn register(&mut self, service: &str, backends: &[&Backend]) {
        let (mut local, mut registered) = (Vec::new(), Vec::new());
        for (number, backend) in (1..).zip(backends) {
            let address: Address = backend.address.to_string().parse().unwrap();
            let id: Arc<str> = format!("v{number}").into();
            local.push(Endpoint::local_instance(&id, &address).unwrap());
            let hosted = self.host.server.hosted_instances();
            self.hosted
                .push(hosted.add(name(service), &id, backend.address));
            let labels = Labels::new([("version", &*id)]);
            let instance = Instance {
                details: InstanceDetails {
                    name: Some(id.clone()),
                    ..InstanceDetails::default()
                },
                id,
                node: "m2".parse().unwrap(),
                via: listeners(&self.host).service_port.unwrap(),
                address,
            };
            registered.push(Registration::of_instance(instance, 1, None, labels).endpoint);
        }
        let (host, caller) = (&self.host.server, &self.caller.server);
        host.set_discovered([(DiscoveryTarget::LocalInstances(name(service)), local.into())]);
        caller.set_discovered([(DiscoveryTarget::Service(name(service)), registered.into())]);
        for (proxy, cluster) in [(&self.host, "local"), (&self.caller, "service")] {
            let (server, key) = (&proxy.server, format!("default/{cluster}:{service}"));
            let is_published = || server.cluster(&key).unwrap().endpoints.len() == backends.len();
            eventually("the instances to be published", is_published).await;
            proxy.wait_for_workers().await;
        }
    }

    /// Deregisters the instances of `service`, and closes all instances. Their calls continue.
    pub(crate) async fn withdraw(&mut self, service: &str) {
        self.hosted.iter().for_each(HostedInstance::close);
        self.register(service, &[]).await;
    }

    /// A new connection to the caller's proxy port.
    pub(crate) async fn proxy(&self) -> Client {
        Client::connect(listeners(&self.caller).proxy_port.unwrap()).await
    }

    /// A new connection to the address of `service`.
    pub(crate) async fn dial(&self, service: &str) -> Client {
        Client::connect(address_of(&self.caller, service).await).await
    }

    /// A connection to the proxy port after a successful `CONNECT`.
    pub(crate) async fn connect(&self, authority: &str) -> Client {
        let mut client = self.proxy().await;
        client.send(&connect(authority)).await;
        assert!(client.head().await.unwrap().starts_with("HTTP/1.1 200 "));
        client
    }

    /// Sends one request through the proxy port.
    pub(crate) async fn get(&self, url: &str) -> Response {
        get(&mut self.proxy().await, url).await
    }
}

pub(crate) fn connect(authority: &str) -> String {
    format!("CONNECT {authority} HTTP/1.1\r\nhost: {authority}\r\n\r\n")
}

/// Sends a request for an absolute URL, or for a path on the host `other.test`.
pub(crate) async fn get(client: &mut Client, target: &str) -> Response {
    let host = target
        .strip_prefix("http://")
        .and_then(|it| it.split('/').next());
    let host = host.unwrap_or("other.test");
    client
        .send(&format!("GET {target} HTTP/1.1\r\nhost: {host}\r\n\r\n"))
        .await;
    client.response().await
}

/// A TCP server that speaks first, and then echoes until the client has finished.
pub(crate) async fn greeter() -> Backend {
    Backend::raw(|mut stream, _| async move {
        let (mut reader, mut writer) = stream.split();
        let _ = writer.write_all(b"hello ").await;
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
        let _ = writer.write_all(b" bye").await;
    })
    .await
}

/// Checks that these bytes arrive next.
pub(crate) async fn expect(client: &mut Client, text: &str) {
    let deadline = Instant::now() + TIMEOUT;
    while client.buffer.len() < text.len() {
        let read = timeout_at(deadline, client.stream.read_buf(&mut client.buffer));
        assert_ne!(read.await.unwrap().unwrap(), 0, "closed before {text:?}");
    }
    let received: Vec<_> = client.buffer.drain(..text.len()).collect();
    assert_eq!(String::from_utf8_lossy(&received), text);
}
