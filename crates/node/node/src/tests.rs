//! Tests of startup and shutdown, and that control plane failures do not affect traffic.

mod own_record;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use admin::{AdminSource, Readiness};
use lifecycle::ShutdownTrigger;
use mesh_health::{Health, HealthView};
use model::ConfigRevision;
use node_base::audit::AuditLog;
use node_base::last_known_good::ConfigWriter;
use node_base::options::addresses::{Addresses, PortAddresses};
use node_observe::status::publish;
use proxy_config::ConfigSet;
use proxy_server::ProxyServer;
use rpc::{Answering, Call, Handler};
use store_disk::DataDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, watch};
use tonic::body::Body;
use tonic::codegen::http;

use super::*;
use crate::node::Node;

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
    let resources = ConfigSet::from_pairs([(key, json, 0)]);
    let writer = ConfigWriter::new(dir.to_owned());
    writer.save(&resources, None, ConfigRevision(3)).unwrap();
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
fn responds(address: SocketAddr) -> bool {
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
    let (node, _) = runtime
        .block_on(Node::assemble(options(path), None, &AuditLog::default()))
        .unwrap();
    assert_ne!(node.info.id, old.node_id);
    assert_eq!(DataDir::open(path.join("kept")).unwrap().identity(), old);
}

#[test]
fn a_task_panic_is_reported_and_the_proxy_outlives_the_control_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = control_runtime(1).unwrap();
    let (node, startup) = runtime
        .block_on(Node::assemble(
            options(dir.path()),
            None,
            &AuditLog::default(),
        ))
        .unwrap();
    let active = node.data_plane.active.borrow().clone();
    let address = *active.listeners[0].result.as_ref().unwrap();
    assert!(responds(address));

    runtime.block_on(async {
        let doomed = async { panic!("out of luck") };
        node.tasks.spawn("doomed", doomed);
        node.tasks.first_failure().await;
    });
    let expected = "the task `doomed` exited: it panicked: out of luck; restart this node";
    assert_eq!(startup.status.mesh_status().nodes[0].store_fault, expected);
    let admin = &startup.api.admin_pages;
    let warning = Some(expected.to_owned());
    assert_eq!(admin.readiness(), Readiness::Ready { warning });
    let (metrics, status) = (admin.metrics(), admin.status());
    assert!(metrics.contains("\nskein_task_failures 1\n"));
    assert_eq!(status["nodes"][0]["store_error"], expected);
    assert!(responds(address));

    // Stop the whole control plane.
    runtime.shutdown_background();
    assert!(responds(address));
}

/// The DNS cache may be missing, or older than the config.
#[test]
fn tracks_the_dns_names_of_the_saved_config_before_the_store_opens() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let key = "/skein/config/default/Cluster/shop";
    let json = r#"{"schema":1,"kind":"Cluster","namespace":"default","name":"shop",
        "endpoints":["shop.test:80"]}"#;
    let writer = ConfigWriter::new(dir.path().to_owned());
    let resources = ConfigSet::from_pairs([(key, json, 0)]);
    writer.save(&resources, None, ConfigRevision(3)).unwrap();
    let runtime = control_runtime(1).unwrap();
    let (node, _) = runtime
        .block_on(Node::assemble(options, None, &AuditLog::default()))
        .unwrap();
    let name = "shop.test:80".parse().unwrap();
    assert!(node.data_plane.dns.status(&name).is_some());
}

/// Waits until the cluster `shop` enters or leaves panic mode.
async fn wait_for_panic_mode(proxy: &ProxyServer, wanted: bool) {
    let reached = async {
        while proxy.is_in_panic_mode("default/shop", None) != wanted {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let seen = tokio::time::timeout(Duration::from_secs(20), reached).await;
    seen.unwrap_or_else(|_| panic!("never {wanted}"));
}

#[test]
fn health_verdicts_are_cleared_when_a_restart_fails() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let key = "/skein/config/default/Cluster/shop";
    let json = r#"{"schema":1,"kind":"Cluster","namespace":"default","name":"shop",
        "endpoints":["127.0.0.1:1"],"probe":{"tcp":true}}"#;
    let writer = ConfigWriter::new(dir.path().to_owned());
    let resources = ConfigSet::from_pairs([(key, json, 0)]);
    writer.save(&resources, None, ConfigRevision(3)).unwrap();
    control_runtime(1).unwrap().block_on(async {
        let (node, _startup) = restart::assemble(&options, None, &AuditLog::default())
            .await
            .unwrap();
        let proxy = &node.data_plane.proxy;
        let endpoints = [("127.0.0.1:1".parse().unwrap(), Health::Unhealthy)].into();
        proxy.set_health(Arc::new(HealthView {
            version: 1,
            clusters: [("default/shop".into(), endpoints)].into(),
        }));
        wait_for_panic_mode(proxy, true).await;
        let handover = node.handover();
        // The data directory is in use.
        assert!(
            restart::assemble(&options, Some(&handover), &AuditLog::default())
                .await
                .is_err()
        );
        wait_for_panic_mode(proxy, false).await;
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
        let (node, startup) = Node::assemble(options(dir.path()), None, &AuditLog::default())
            .await
            .unwrap();
        let (_stop, shutdown) = ShutdownTrigger::new();
        let (ports, _servers) =
            startup
                .api
                .serve(startup.sockets, &node.tasks, &node.mesh_executor, &shutdown);
        let graph = || {
            let empty = Body::new("\0\0\0\0\0".to_owned());
            let call = http::Request::post("/skein.v1.Mesh/Graph");
            ports.call(call.body(empty).unwrap())
        };
        let is_grpc =
            |response: http::Response<Body>| response.headers().contains_key("content-type");
        assert!(is_grpc(graph().await), "served without authentication");
        let in_flight = graph();
        let gated = Gated {
            called: Arc::default(),
            gate: watch::channel(true).1,
        };
        ports.serve_clients_with(Arc::new(gated));
        assert!(!is_grpc(in_flight.await));
        node.tasks.stop();
    });
}

#[test]
fn a_call_fails_before_its_deadline_if_the_store_does_not_open() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    options.limits.leader_wait = Duration::from_secs(3_600);
    control_runtime(1).unwrap().block_on(async {
        let (node, startup) = Node::assemble(options, None, &AuditLog::default())
            .await
            .unwrap();
        let (_stop, shutdown) = ShutdownTrigger::new();
        let (ports, _servers) =
            startup
                .api
                .serve(startup.sockets, &node.tasks, &node.mesh_executor, &shutdown);
        let call = http::Request::post("/etcdserverpb.KV/Put")
            .header("content-type", "application/grpc")
            .header("grpc-timeout", "80m");
        let refused = ports.call(call.body(Body::empty()).unwrap());
        let refused = tokio::time::timeout(Duration::from_secs(20), refused).await;
        let refused = refused.expect("it is refused");
        assert_eq!(refused.headers()["grpc-status"], "14", "unavailable");
        node.tasks.stop();
    });
}

#[test]
fn admin_pages_keep_the_released_field_names_beside_the_standard_ones() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let blocker = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let bind = blocker.local_addr().unwrap();
    let yaml = format!("{{kind: Listener, name: web, bind: '{bind}', protocol: http}}");
    let resources = proxy_config::parse_documents("test", &yaml).unwrap();
    let writer = ConfigWriter::new(dir.path().to_owned());
    writer
        .save(&resources.into_iter().collect(), None, ConfigRevision(3))
        .unwrap();
    let runtime = control_runtime(1).unwrap();
    let (_node, startup) = runtime
        .block_on(Node::assemble(options, None, &AuditLog::default()))
        .unwrap();
    let admin = &startup.api.admin_pages;
    let (status, dump) = (admin.status(), admin.config_dump());
    assert_eq!(status["reported_by"], "n1");
    let listener = &dump["listeners"][0];
    assert!(listener["error"].is_string(), "{listener}");
}

#[test]
fn a_task_output_is_gossiped_without_the_task_calling_the_publisher() {
    let dir = tempfile::tempdir().unwrap();
    control_runtime(1).unwrap().block_on(async {
        let (node, startup) = Node::assemble(options(dir.path()), None, &AuditLog::default())
            .await
            .unwrap();
        let other_dir = tempfile::tempdir().unwrap();
        let mut joining = options(other_dir.path());
        joining.join = vec![node.gossip.address().to_string()];
        let (observer, _) = Node::assemble(joining, None, &AuditLog::default())
            .await
            .unwrap();
        tokio::spawn(publish::gossip_metadata(startup.status));
        let mut peers = observer.gossip.peers();
        for error in ["first", "second"] {
            let membership = &startup.outputs.membership;
            membership.send_modify(|status| status.error = Some(error.to_owned()));
            let gossiped = peers.wait_for(|peers| {
                let peer = peers.peer(node.info.id);
                peer.is_some_and(|it| it.metadata.state.store_fault.as_deref() == Some(error))
            });
            let gossiped = tokio::time::timeout(Duration::from_secs(30), gossiped).await;
            assert!(gossiped.is_ok_and(|result| result.is_ok()), "{error}");
        }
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
        let (node, startup) = Node::assemble(options, None, &AuditLog::default())
            .await
            .unwrap();
        let (stop, shutdown) = ShutdownTrigger::new();
        let (ports, servers) =
            startup
                .api
                .serve(startup.sockets, &node.tasks, &node.mesh_executor, &shutdown);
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
        let node = Arc::new(node);
        let closing = tokio::spawn({
            let node = Arc::clone(&node);
            async move { shutdown::close_ports(&node, &stop, servers, false).await }
        });
        while accepts(client).await {
            tokio::task::yield_now().await;
        }
        assert!(accepts(peer).await, "the peer port is still needed");
        open.send_replace(true);
        let mut response = String::new();
        call.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        closing.await.unwrap();
        assert!(!accepts(peer).await);
        node.tasks.stop();
    });
}
