//! Fake servers: scripted stores, closed ports and unresponsive ports.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use lifecycle::ShutdownTrigger;
use parking_lot::Mutex;
use rpc::{Answering, Call, MessageLimits, Port, Protocols, Service, Services};
use store_api::errors;
use store_api::etcdserverpb::kv_server::{Kv, KvServer};
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::watch_server::{Watch, WatchServer};
use store_api::etcdserverpb::*;
use store_api::mvccpb::{Event, KeyValue};
use store_client::{Client, ClientOptions};
use store_sim::Machine;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

type ResponseStream<T> = Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;

pub(crate) const SIMULATED_PORT: u16 = 2379;

/// What a fake store does with a put or a range.
#[derive(Clone)]
pub(crate) enum Behaviour {
    Respond,
    Fail(Status),
    Hang,
}

/// Handles each create request of a fake store, and sends its responses.
pub(crate) type WatchScript =
    Box<dyn FnMut(WatchCreateRequest, mpsc::Sender<Result<WatchResponse, Status>>) + Send>;

struct Store {
    behaviour: Behaviour,
    calls: Arc<AtomicUsize>,
    script: Arc<Mutex<Option<WatchScript>>>,
}

/// The health service of a node that has quorum or not.
struct Health(Arc<AtomicBool>);

impl Service for Health {
    const NAME: &'static str = "grpc.health.v1.Health";

    fn call(&self, call: Call) -> Answering {
        if call.headers().contains_key("hasleader") && !self.0.load(Ordering::SeqCst) {
            return rpc::reject(errors::no_leader());
        }
        let serving = |_: Request<()>| async { Ok(Response::new(())) };
        rpc::unary(call, MessageLimits::default(), serving)
    }
}

/// A server on its own runtime, so that killing it closes every connection.
pub(crate) struct Fake {
    pub(crate) address: SocketAddr,
    calls: Arc<AtomicUsize>,
    runtime: Option<Runtime>,
}

impl Fake {
    pub(crate) fn store(behaviour: Behaviour) -> Self {
        Self::start(behaviour, None)
    }

    pub(crate) fn watch(script: WatchScript) -> Self {
        Self::start(Behaviour::Respond, Some(script))
    }

    /// Rejects watches that require a leader.
    pub(crate) fn leaderless(script: WatchScript) -> Self {
        Self::start(Behaviour::Fail(errors::no_leader()), Some(script))
    }

    /// On a simulated machine. Responds to every call, and to probes according to `quorum`.
    pub(crate) fn with_quorum(machine: &Machine, quorum: &Arc<AtomicBool>) -> Self {
        let health = Services::default().with(Health(Arc::clone(quorum)));
        Self::simulated(machine, health)
    }

    /// On a simulated machine. Responds to every call, and also serves `others`.
    pub(crate) fn simulated(machine: &Machine, others: Services) -> Self {
        let (services, calls) = Store::mount(others, Behaviour::Respond, None);
        let (stop, shutdown) = ShutdownTrigger::new();
        let serving = machine.serve(SIMULATED_PORT, Arc::new(services), shutdown);
        machine.spawn(async move {
            let _stop = stop;
            serving.await;
        });
        Self {
            address: machine.address(SIMULATED_PORT),
            calls,
            runtime: None,
        }
    }

    fn start(behaviour: Behaviour, script: Option<WatchScript>) -> Self {
        let (runtime, listener, address) = listen();
        let (services, calls) = Store::mount(Services::default(), behaviour, script);
        runtime.spawn(async move {
            // Shutdown is never requested: the server stops with its runtime.
            let (_stop, shutdown) = ShutdownTrigger::new();
            let port = Port::plain(Protocols::Http2);
            rpc::serve(listener, port, Arc::new(services), shutdown).await;
        });
        Self {
            address,
            calls,
            runtime: Some(runtime),
        }
    }

    /// Accepts connections and never sends anything.
    pub(crate) fn silent() -> Self {
        let (runtime, listener, address) = listen();
        runtime.spawn(async move {
            let mut open = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                open.push(stream);
            }
        });
        Self {
            address,
            calls: Arc::default(),
            runtime: Some(runtime),
        }
    }

    /// Responds to every connection with bytes that are not HTTP/2.
    pub(crate) fn garbage() -> Self {
        let (runtime, listener, address) = listen();
        runtime.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream
                    .write_all(b"220 mail.example.com ESMTP ready\r\n")
                    .await;
            }
        });
        Self {
            address,
            calls: Arc::default(),
            runtime: Some(runtime),
        }
    }

    /// Passes the client's probe, lets the request after it (stream 3) arrive, and responds to that
    /// with this HTTP/2 frame.
    pub(crate) fn frame(frame: &'static [u8]) -> Self {
        let (runtime, listener, address) = listen();
        let calls = Arc::<AtomicUsize>::default();
        let counted = Arc::clone(&calls);
        runtime.spawn(async move {
            let mut open = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                until_headers(&mut stream).await.expect("a request");
                counted.fetch_add(1, Ordering::SeqCst);
                stream.write_all(frame).await.expect("the client listens");
                open.push(stream);
            }
        });
        Self {
            address,
            calls,
            runtime: Some(runtime),
        }
    }

    /// The number of requests received.
    pub(crate) fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    /// Stops the server and closes its connections.
    pub(crate) fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            let ending = std::thread::spawn(|| runtime.shutdown_timeout(Duration::from_secs(5)));
            ending.join().expect("the server ends");
        }
    }

    pub(crate) async fn wait_for_calls(&self, count: usize) {
        tokio::time::timeout(Duration::from_secs(10), async {
            while self.calls() < count {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        })
        .await
        .expect("the request arrives");
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.kill();
    }
}

fn listen() -> (Runtime, TcpListener, SocketAddr) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("nonblocking");
    let address = listener.local_addr().expect("an address");
    let guard = runtime.enter();
    let listener = TcpListener::from_std(listener).expect("a listener");
    drop(guard);
    (runtime, listener, address)
}

/// Sends the HTTP/2 settings, responds to the client's probe, and reads until its next request
/// starts.
async fn until_headers(stream: &mut TcpStream) -> std::io::Result<()> {
    const PREFACE: usize = 24;
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const HEADERS: u8 = 1;
    // `:status: 200` on stream 1, with END_STREAM.
    const PROBE_RESPONSE: [u8; 10] = [0, 0, 1, HEADERS, 5, 0, 0, 0, 1, 0x88];
    stream.write_all(&SETTINGS).await?;
    stream.read_exact(&mut [0; PREFACE]).await?;
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; usize::try_from(length).expect("it fits")];
        stream.read_exact(&mut payload).await?;
        match (head[3], head[8]) {
            (HEADERS, 1) => stream.write_all(&PROBE_RESPONSE).await?,
            (HEADERS, _) => return Ok(()),
            _ => {}
        }
    }
}

/// An address where nothing listens.
pub(crate) fn closed_port() -> SocketAddr {
    // A bound socket that does not listen refuses connections, and keeps its port from other tests.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    Box::leak(Box::new(socket))
        .local_addr()
        .expect("an address")
}

pub(crate) fn client(endpoints: &[SocketAddr], deadline: Duration) -> Client {
    let options = ClientOptions {
        deadline,
        connect_timeout: Duration::from_millis(500),
        ..ClientOptions::default()
    };
    Client::new(endpoints.iter().map(SocketAddr::to_string), options).expect("a client")
}

pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..Default::default()
    })
}

pub(crate) fn created(revision: i64) -> WatchResponse {
    WatchResponse {
        header: header(revision),
        created: true,
        ..Default::default()
    }
}

pub(crate) fn events(revisions: &[i64]) -> WatchResponse {
    let event = |revision: &i64| Event {
        kv: Some(KeyValue {
            mod_revision: *revision,
            ..Default::default()
        }),
        ..Default::default()
    };
    WatchResponse {
        header: header(revisions.last().copied().unwrap_or_default()),
        events: revisions.iter().map(event).collect(),
        ..Default::default()
    }
}

impl Store {
    /// Adds a store to `others`, and returns its counter of calls.
    fn mount(
        others: Services,
        behaviour: Behaviour,
        script: Option<WatchScript>,
    ) -> (Services, Arc<AtomicUsize>) {
        let calls = Arc::new(AtomicUsize::new(0));
        let script = Arc::new(Mutex::new(script));
        let store = Arc::new(Self {
            behaviour,
            calls: calls.clone(),
            script,
        });
        let services = others
            .with(KvServer::from_arc(store.clone()))
            .with(WatchServer::from_arc(store));
        (services, calls)
    }

    async fn act(&self) -> Result<(), Status> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        match &self.behaviour {
            Behaviour::Respond => Ok(()),
            Behaviour::Fail(status) => Err(status.clone()),
            Behaviour::Hang => std::future::pending().await,
        }
    }
}

impl Kv for Store {
    type RangeStreamStream = ResponseStream<RangeStreamResponse>;

    async fn range(&self, _: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        self.act()
            .await
            .map(|()| Response::new(RangeResponse::default()))
    }

    async fn range_stream(
        &self,
        _: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.act()
            .await
            .map(|()| Response::new(PutResponse::default()))
    }

    async fn delete_range(
        &self,
        _: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        Err(Status::unimplemented("not in this test"))
    }

    async fn compact(
        &self,
        _: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        Err(Status::unimplemented("not in this test"))
    }
}

impl Watch for Store {
    type WatchStream = ResponseStream<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        if let Behaviour::Fail(status) = &self.behaviour
            && request.metadata().get("hasleader").is_some()
        {
            return Err(status.clone());
        }
        let mut requests = request.into_inner();
        let (responses, outbound) = mpsc::channel(16);
        let script = self.script.clone();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                if let Some(RequestUnion::CreateRequest(create)) = request.request_union {
                    let mut script = script.lock();
                    script.as_mut().expect("a script")(create, responses.clone());
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outbound))))
    }
}
