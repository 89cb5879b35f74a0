//! The listener of a workload. In place of a redirection, it has the address of the called service.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;

use parking_lot::Mutex;
use proxy_server::{CallerNetwork, Identified, ProxyOptions, ProxyServer, WorkloadCalls};
use testkit::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

use crate::harness::{Backend, Client, TestProxy};
use crate::support::{Mesh, PORT, SERVICES, get, listeners, name, open_address, service_options};

fn web() -> Identified {
    Identified {
        service: name("web"),
        revoked: watch::channel(false).1,
    }
}

async fn listener_for(proxy: &TestProxy, service: &str, port: u16) -> TcpListener {
    let ip = open_address(proxy, CallerNetwork::Workload, service, None).await;
    let [first, b, c, d] = ip.unwrap().octets();
    assert_eq!(first, 240);
    TcpListener::bind(SocketAddr::from(([127, b, c, d], port))).unwrap()
}

async fn serve(proxy: &Arc<ProxyServer>, listener: &TcpListener) -> WorkloadCalls {
    let copy = listener.try_clone().unwrap().into();
    proxy.serve_workload(copy, web()).await.unwrap()
}

async fn connect(listener: &TcpListener) -> Client {
    Client::connect(listener.local_addr().unwrap()).await
}

#[tokio::test]
async fn what_a_workload_sends_before_it_ends_arrives() {
    let received = Arc::new(Mutex::new(Vec::new()));
    let log = received.clone();
    let db = Backend::raw(move |mut stream, _| {
        let log = log.clone();
        async move {
            // The sender is gone by now, and refuses this.
            let _ = stream.write_all(&[b'+'; 50_000]).await;
            let mut message = Vec::new();
            let read = stream.read_to_end(&mut message).await;
            log.lock().push(read.ok());
        }
    });
    let (db, api) = (db.await, Backend::with_body("api").await);
    let mut mesh = Mesh::start("").await;
    mesh.register("db", &[&db]).await;
    mesh.register("api", &[&api]).await;
    // No client is identified by its socket.
    mesh.web.revoke();
    let tcp = listener_for(&mesh.caller, "db", PORT).await;
    let http = listener_for(&mesh.caller, "api", PORT).await;
    let proxy = mesh.caller.server.clone();

    let post = "POST / HTTP/1.1\r\nhost: db.skein\r\ncontent-length: 2\r\n\r\nhi";
    for _ in 0..20 {
        connect(&tcp).await.send(&"x".repeat(10_000)).await;
        connect(&http).await.send(post).await;
    }
    let mut half_closed = connect(&http).await;
    half_closed.send(post).await;
    half_closed.stream.shutdown().await.unwrap();
    drop(serve(&proxy, &tcp).await);
    drop(serve(&proxy, &http).await);
    assert_eq!(half_closed.response().await.text(), "api");
    let is_complete = || received.lock().len() == 20 && api.seen().len() == 21;
    eventually("all messages", is_complete).await;
    assert_eq!(*received.lock(), [Some(10_000); 20]);
    for request in api.seen() {
        assert_eq!(request.header("host"), ["db.skein"]);
        assert!(request.header("x-skein-caller")[0].ends_with("/web"));
    }

    // The holder's copy still listens, for its next session.
    let _calls = serve(&proxy, &http).await;
    assert_eq!(get(&mut connect(&http).await, "/").await.text(), "api");
}

#[tokio::test]
async fn a_workload_reaches_only_listed_ports_and_leaves_capacity_to_others() {
    let options = ProxyOptions {
        workers: 1,
        connections: 8,
        services: Some(service_options(Arc::default())),
        ..ProxyOptions::default()
    };
    let proxy = TestProxy::start_with(options, SERVICES).await;
    let greedy = listener_for(&proxy, "api", PORT).await;
    let unlisted = listener_for(&proxy, "api", PORT + 1).await;
    let proxy_port = listeners(&proxy).proxy_port.unwrap();
    let proxy = proxy.server.clone();
    let datagrams = UdpSocket::bind("127.0.0.1:0").unwrap().into();
    assert!(proxy.serve_workload(datagrams, web()).await.is_err());

    let mut client = connect(&unlisted).await;
    client.send("GET / HTTP/1.1\r\nhost: api\r\n\r\n").await;
    let _calls = [serve(&proxy, &unlisted).await, serve(&proxy, &greedy).await];
    assert!(client.try_response().await.is_none());

    let mut held = Vec::new();
    for _ in 0..8 {
        held.push(connect(&greedy).await);
    }
    let refused = get(&mut connect(&greedy).await, "/").await;
    assert_eq!(refused.text(), "too many clients are connected\n");
    let served = get(&mut Client::connect(proxy_port).await, "http://api.skein/").await;
    assert_eq!(served.text(), "no healthy upstream\n");
}
