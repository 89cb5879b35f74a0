//! Tests of startup and shutdown, and that control plane failures do not affect traffic.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use admin::{AdminSource, Readiness};
use mesh_health::Health;
use model::ConfigRevision;
use proxy_config::ConfigSet;
use rpc::{Answering, Call, Handler};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;
use tonic::body::Body;
use tonic::codegen::http;

use super::*;
use crate::api::admin_pages::AdminPages;
use crate::{Addresses, PortAddresses};

/// Options with ephemeral ports, and a last-known-good config with one listener.
fn options(dir: &std::path::Path) -> NodeOptions {
    let resource = |kind: &str, fields: &str| {
        let json = format!(
            r#"{{"schema":1,"kind":"{kind}","namespace":"default","name":"web",{fields}}}"#
        );
        (format!("/skein/config/default/{kind}/web"), json)
    };
    // A listener cannot bind port 0, so pick a port that is free right now.
    let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let bind = free.local_addr().unwrap();
    let (key, json) = resource("Listener", &format!(r#""bind":"{bind}","protocol":"http""#));
    let kept = ConfigSet::from_pairs([(key, json, 0)]);
    let copy = ConfigWriter::new(dir.to_owned());
    copy.save(&kept, (None, ConfigRevision(3))).unwrap();
    drop(free);
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    NodeOptions {
        data_dir: dir.to_owned(),
        addresses: Addresses {
            client: PortAddresses::at(any),
            peer: PortAddresses::at(any),
            gossip: PortAddresses::at(any),
            admin: PortAddresses::at(any),
        },
        workers: 1,
        ..NodeOptions::new("n1".parse().unwrap())
    }
}

/// Whether the proxy responds. The config has no virtual host, so the response is a 404.
fn answers(address: SocketAddr) -> bool {
    let mut stream = TcpStream::connect(address).unwrap();
    let request = b"GET / HTTP/1.1\r\nhost: any\r\nconnection: close\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.starts_with("HTTP/1.1 404 ")
}

#[test]
fn finishes_an_interrupted_data_directory_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path();
    let old = DataDir::open(path).unwrap().identity();
    std::fs::write(path.join("REPLACING"), "out kept\n").unwrap();
    let runtime = control_runtime(1).unwrap();
    let assembled = runtime.block_on(assemble(options(path), None)).unwrap();
    assert_ne!(assembled.parts.node_id, old.node_id);
    assert_eq!(DataDir::open(path.join("kept")).unwrap().identity(), old);
}

#[test]
fn a_task_panic_is_reported_and_the_proxy_outlives_the_control_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = control_runtime(1).unwrap();
    let assembled = runtime
        .block_on(assemble(options(dir.path()), None))
        .unwrap();
    let parts = Arc::clone(&assembled.parts);
    let address = *parts.active.borrow().listeners[0].result.as_ref().unwrap();
    assert!(answers(address));

    runtime.block_on(async {
        let doomed = async { panic!("out of luck") };
        parts.tasks.spawn("doomed", doomed);
        parts.tasks.first_failure().await;
    });
    let told = "the task `doomed` exited: it panicked: out of luck; restart this node";
    assert_eq!(parts.status().nodes[0].store_fault, told);
    let admin = AdminPages::new(&parts, assembled.registry);
    let error = Some(told.to_owned());
    assert_eq!(admin.readiness(), Readiness::Ready { warning: error });
    assert!(admin.metrics().contains("skein_task_faults 1"));
    assert!(answers(address));

    // Stop the whole control plane.
    runtime.shutdown_background();
    assert!(answers(address));
}

/// The DNS cache may be missing, or older than the config.
#[test]
fn tracks_the_dns_names_of_the_saved_config_before_the_store_opens() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let key = "/skein/config/default/Cluster/shop";
    let json = r#"{"schema":1,"kind":"Cluster","namespace":"default","name":"shop",
        "endpoints":["shop.test:80"]}"#;
    let copy = ConfigWriter::new(dir.path().to_owned());
    let kept = ConfigSet::from_pairs([(key, json, 0)]);
    copy.save(&kept, (None, ConfigRevision(3))).unwrap();
    let runtime = control_runtime(1).unwrap();
    let assembled = runtime.block_on(assemble(options, None)).unwrap();
    let name = "shop.test:80".parse().unwrap();
    assert!(assembled.parts.names.status(&name).is_some());
}

/// Waits until the cluster `shop` enters or leaves panic mode.
async fn panics(proxy: &ProxyServer, wanted: bool) {
    let panics = async {
        while proxy.is_in_panic_mode("default/shop", None) != wanted {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let seen = tokio::time::timeout(Duration::from_secs(20), panics).await;
    seen.unwrap_or_else(|_| panic!("never {wanted}"));
}

#[test]
fn health_verdicts_are_cleared_when_a_restart_fails() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let key = "/skein/config/default/Cluster/shop";
    let json = r#"{"schema":1,"kind":"Cluster","namespace":"default","name":"shop",
        "endpoints":["127.0.0.1:1"],"probe":{"tcp":true}}"#;
    let copy = ConfigWriter::new(dir.path().to_owned());
    let kept = ConfigSet::from_pairs([(key, json, 0)]);
    copy.save(&kept, (None, ConfigRevision(3))).unwrap();
    control_runtime(1).unwrap().block_on(async {
        let assembled = restart::begin(&options, None).await.unwrap();
        let proxy = &assembled.parts.proxy;
        let endpoints = [("127.0.0.1:1".parse().unwrap(), Health::Unhealthy)].into();
        proxy.set_health(Arc::new(HealthView {
            version: 1,
            clusters: [("default/shop".into(), endpoints)].into(),
        }));
        panics(proxy, true).await;
        let earlier = Earlier {
            traffic: assembled.parts.traffic(),
            applied: 0,
        };
        // The data directory is in use.
        assert!(restart::begin(&options, Some(&earlier)).await.is_err());
        panics(proxy, false).await;
    });
}

/// Signals each call, and responds once the gate is open.
struct Gated {
    called: Arc<Notify>,
    gate: watch::Receiver<bool>,
}

impl Handler for Gated {
    fn handle(&self, _: Call) -> Answering {
        let mut gate = self.gate.clone();
        self.called.notify_one();
        Box::pin(async move {
            gate.wait_for(|open| *open).await.unwrap();
            http::Response::new(Body::empty())
        })
    }
}

#[test]
fn a_call_that_started_before_the_store_opened_goes_through_authentication() {
    let dir = tempfile::tempdir().unwrap();
    control_runtime(1).unwrap().block_on(async {
        let assembled = assemble(options(dir.path()), None).await.unwrap();
        let parts = Arc::clone(&assembled.parts);
        let (_stop, shutdown) = ShutdownTrigger::new();
        let (sockets, registry) = (assembled.sockets, assembled.registry);
        let (ports, _serving) = ports::start(&parts, sockets, registry, &shutdown);
        let graph = || {
            let empty = Body::new("\0\0\0\0\0".to_owned());
            let call = http::Request::post("/skein.v1.Mesh/Graph");
            ports.call(call.body(empty).unwrap())
        };
        let told = |response: http::Response<Body>| response.headers().contains_key("content-type");
        assert!(told(graph().await), "served without authentication");
        let start = graph();
        let gated = Gated {
            called: Arc::default(),
            gate: watch::channel(true).1,
        };
        ports.serve_clients_with(Arc::new(gated));
        assert!(!told(start.await));
        parts.tasks.stop();
    });
}

#[test]
fn a_call_fails_before_its_deadline_if_the_store_does_not_open() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    options.limits.leader_wait = Duration::from_secs(3_600);
    control_runtime(1).unwrap().block_on(async {
        let assembled = assemble(options, None).await.unwrap();
        let parts = Arc::clone(&assembled.parts);
        let (_stop, shutdown) = ShutdownTrigger::new();
        let (sockets, registry) = (assembled.sockets, assembled.registry);
        let (ports, _serving) = ports::start(&parts, sockets, registry, &shutdown);
        let call = http::Request::post("/etcdserverpb.KV/Put")
            .header("content-type", "application/grpc")
            .header("grpc-timeout", "80m");
        let refused = ports.call(call.body(Body::empty()).unwrap());
        let refused = tokio::time::timeout(Duration::from_secs(20), refused).await;
        let refused = refused.expect("it is refused");
        assert_eq!(refused.headers()["grpc-status"], "14", "unavailable");
        parts.tasks.stop();
    });
}

async fn accepts(address: SocketAddr) -> bool {
    tokio::net::TcpStream::connect(address).await.is_ok()
}

#[test]
fn the_client_port_drains_before_the_peer_port_closes() {
    let dir = tempfile::tempdir().unwrap();
    let free = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let [client, peer] = [free(), free()].map(|free| free.local_addr().unwrap());
    let mut options = options(dir.path());
    options.addresses.client = PortAddresses::at(client);
    options.addresses.peer = PortAddresses::at(peer);
    control_runtime(1).unwrap().block_on(async {
        let assembled = assemble(options, None).await.unwrap();
        let parts = Arc::clone(&assembled.parts);
        let (stop, shutdown) = ShutdownTrigger::new();
        let (sockets, registry) = (assembled.sockets, assembled.registry);
        let (ports, serving) = ports::start(&parts, sockets, registry, &shutdown);
        let (open, gate) = watch::channel(false);
        let called = Arc::<Notify>::default();
        let gated = Gated {
            called: Arc::clone(&called),
            gate,
        };
        ports.serve_clients_with(Arc::new(gated));
        let mut call = tokio::net::TcpStream::connect(client).await.unwrap();
        let request = b"POST /gated/call HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
        call.write_all(request).await.unwrap();
        called.notified().await;
        let ending = tokio::spawn({
            let parts = Arc::clone(&parts);
            async move { end_ports(&parts, &stop, serving, false).await }
        });
        while accepts(client).await {
            tokio::task::yield_now().await;
        }
        assert!(accepts(peer).await, "the peer port is still needed");
        open.send_replace(true);
        let mut response = String::new();
        call.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        ending.await.unwrap();
        assert!(!accepts(peer).await);
        parts.tasks.stop();
    });
}
