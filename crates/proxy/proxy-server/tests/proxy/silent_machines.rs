//! Tests of endpoints whose machine drops every packet. The kernel's timers need the real clock.

mod probes;
mod waiting;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use socket2::{SockRef, Socket};
use testkit::eventually;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use crate::harness::{
    Backend, Blackhole, Client, Response, TIMEOUT, TestProxy, config, fast_forward, fresh_address,
    ok, read_request,
};

const LONG_TIMEOUT: Duration = Duration::from_secs(90);

/// A socket with this minimum TTL silently drops every packet, since the kernel sends with 64.
/// Unlike a socket filter, the option needs no privilege.
const DROP_ALL: u32 = 255;
const ACCEPT_ALL: u32 = 0;

/// An upstream for HTTP/1.1 and HTTP/2 that never responds to `/hold`, and can fall silent.
struct Machine {
    address: SocketAddr,
    sockets: Arc<Mutex<Vec<Socket>>>,
    requests: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl Machine {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let sockets = vec![SockRef::from(&listener).try_clone().unwrap()];
        let (sockets, requests) = (
            Arc::new(Mutex::new(sockets)),
            Arc::<Mutex<Vec<String>>>::default(),
        );
        let (accepted, seen) = (sockets.clone(), requests.clone());
        let service = hyper::service::service_fn(move |request: http::Request<_>| {
            seen.lock()
                .push(format!("{} {}", request.method(), request.uri().path()));
            async move {
                if request.uri().path() == "/hold" {
                    std::future::pending::<()>().await;
                }
                Ok::<_, Infallible>(http::Response::new(Full::new(Bytes::from("machine"))))
            }
        });
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                accepted
                    .lock()
                    .push(SockRef::from(&stream).try_clone().unwrap());
                let service = service.clone();
                connections.spawn(async move {
                    let builder = Builder::new(TokioExecutor::new());
                    let _ = builder
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        Self {
            address,
            sockets,
            requests,
            task,
        }
    }

    /// The kernel then drops the packets of its sockets without a response.
    fn fall_silent(&self) {
        for socket in &*self.sockets.lock() {
            socket.set_min_ttl_v4(DROP_ALL).unwrap();
        }
    }

    fn come_back(&self) {
        for socket in &*self.sockets.lock() {
            socket.set_min_ttl_v4(ACCEPT_ALL).unwrap();
        }
    }

    /// Sends a request that this machine receives and holds.
    async fn hold(&self, proxy: &TestProxy, method: &str) -> Client {
        let (mut client, before) = (proxy.connect().await, self.requests.lock().len());
        client
            .send(&format!(
                "{method} /hold HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n"
            ))
            .await;
        eventually("the request to arrive", || {
            self.requests.lock().len() > before
        })
        .await;
        client
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// `primary` gets all requests while it is in service.
fn with_standby(primary: SocketAddr, standby: SocketAddr, cluster: &str) -> String {
    let endpoints =
        format!("endpoints: [\"{primary}\", {{ address: \"{standby}\", priority: 1 }}]");
    config("timeout: 5m", cluster, &[]).replace("endpoints: []", &endpoints)
}

async fn late_response(client: &mut Client) -> Response {
    timeout(LONG_TIMEOUT, client.stream.peek(&mut [0]))
        .await
        .unwrap()
        .unwrap();
    client.response().await
}

/// A standby that responds to everything, in either protocol.
async fn standby() -> Backend {
    Backend::raw(|stream, _| async move {
        let service = hyper::service::service_fn(|request: http::Request<_>| async move {
            let body = format!("standby {}", request.method());
            Ok::<_, Infallible>(http::Response::new(Full::new(Bytes::from(body))))
        });
        let _ = Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(stream), service)
            .await;
    })
    .await
}

#[tokio::test]
async fn waiting_gets_move_on_and_a_post_is_not_sent_twice() {
    let scenario = async |http| {
        let (machine, standby) = (Machine::start().await, standby().await);
        let cluster = format!("http: {http}\nlimits: {{ retries: 0, retry_budget: 0 }}");
        let proxy =
            TestProxy::start(&with_standby(machine.address, standby.address, &cluster)).await;
        let mut gets = Vec::new();
        for _ in 0..5 {
            gets.push(machine.hold(&proxy, "GET").await);
        }
        let mut post = machine.hold(&proxy, "POST").await;
        machine.fall_silent();
        for get in &mut gets {
            assert_eq!(late_response(get).await.text(), "standby GET", "{http}");
        }
        let failed = late_response(&mut post).await;
        assert_eq!(failed.status, 502, "{http}");
        assert!(failed.text().contains("fell silent"), "{}", failed.text());
        assert_eq!(proxy.get("/").await.text(), "standby GET");

        machine.come_back();
        let reachability = proxy.server.reachability();
        eventually("a dial to succeed", || {
            reachability.unreachable().is_empty()
        })
        .await;
        let is_used_again = async { while proxy.get("/").await.text() != "machine" {} };
        timeout(TIMEOUT, is_used_again).await.unwrap();
    };
    tokio::join!(scenario("h1"), scenario("h2"));
}

#[tokio::test]
async fn a_request_outlasts_the_silence_if_the_other_endpoint_refuses() {
    let (sender, mut accepted) = tokio::sync::mpsc::channel(8);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, port) = (
        listener.local_addr().unwrap(),
        SockRef::from(&listener).try_clone().unwrap(),
    );
    tokio::spawn(async move { sender.send(listener.accept().await.unwrap().0).await });
    let proxy = TestProxy::start(&with_standby(address, fresh_address(), "")).await;
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let mut held = accepted.recv().await.unwrap();
    read_request(&mut held, &mut Vec::new(), 0).await.unwrap();
    for socket in [&port, &*SockRef::from(&held)] {
        socket.set_min_ttl_v4(DROP_ALL).unwrap();
    }
    let reachability = proxy.server.reachability();
    eventually("the endpoint to be unreachable", || {
        !reachability.unreachable().is_empty()
    })
    .await;
    let mut byte = [0];
    let early = timeout(Duration::from_secs(3), client.stream.peek(&mut byte));
    assert!(early.await.is_err(), "the request left its endpoint");
    SockRef::from(&held).set_min_ttl_v4(ACCEPT_ALL).unwrap();
    held.write_all(&ok("late")).await.unwrap();
    assert_eq!(late_response(&mut client).await.text(), "late");
}

#[tokio::test]
async fn a_full_accept_queue_does_not_end_a_waiting_request() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (listener, standby) = (socket.listen(0).unwrap(), standby().await);
    let address = listener.local_addr().unwrap();
    let proxy = TestProxy::start(&with_standby(address, standby.address, "")).await;
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let (mut held, _) = listener.accept().await.unwrap();
    let _queued = TcpStream::connect(address).await.unwrap();

    // Its connect times out, which takes longer than a dial.
    let mut post = proxy.connect().await;
    post.send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n")
        .await;
    assert_eq!(late_response(&mut post).await.text(), "standby POST");
    held.write_all(&ok("slow")).await.unwrap();
    assert_eq!(client.response().await.text(), "slow");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn unsent_requests_pass_any_number_of_silent_endpoints_without_the_budget() {
    let holes = join_all((0..4).map(|_| Blackhole::new())).await;
    let backend = Backend::with_body("done").await;
    let mut endpoints = Vec::from_iter(holes.iter().map(|hole| hole.address));
    endpoints.push(backend.address);
    let cluster = "balance: round_robin\nlimits: { retries: 0, retry_budget: 0 }";
    let proxy = TestProxy::start(&config("timeout: 5m", cluster, &endpoints)).await;
    let responses = join_all((0..20).map(async |_| {
        let mut client = proxy.connect().await;
        client
            .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n")
            .await;
        late_response(&mut client).await.status
    }));
    assert_eq!(responses.await, [200; 20]);
    assert_eq!(backend.seen().len(), 20);
    assert_eq!(proxy.server.reachability().unreachable().len(), 4);

    // No request tests them.
    let connects = proxy.metric("cluster_upstream_cx_total", "");
    for _ in 0..10 {
        fast_forward(Duration::from_secs(10)).await;
        assert_eq!(proxy.get("/").await.text(), "done");
    }
    assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), connects);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_address_is_forgotten_when_no_cluster_has_it() {
    let (hole, backend) = (Blackhole::new().await, Backend::with_body("done").await);
    let mut proxy = TestProxy::start(&config("", "", &[hole.address, backend.address])).await;
    let reachability = proxy.server.reachability().clone();
    reachability.suspect(hole.address);
    reachability.suspect(fresh_address());
    fast_forward(LONG_TIMEOUT).await;
    assert_eq!(*reachability.unreachable(), [hole.address].into());
    proxy.apply(&config("", "", &[backend.address])).await;
    fast_forward(LONG_TIMEOUT).await;
    assert!(reachability.unreachable().is_empty());
}
