//! The channel, against this crate's server and against h2.

use std::error::Error;

use futures_util::stream;
use http_body_util::{BodyExt, Full, StreamBody};
use lifecycle::ShutdownTrigger;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tonic::codegen::Service;

use super::*;
use crate::service::{Answering, Handler};
use crate::{Port, Protocols};

const PATIENT: ChannelSettings = ChannelSettings {
    connect_timeout: Duration::from_secs(60),
    ping_interval: Duration::from_secs(60),
    ping_timeout: Duration::from_secs(60),
};

struct Echo;

impl Handler for Echo {
    fn handle(&self, call: Call) -> Answering {
        Box::pin(async move { http::Response::new(call.into_body()) })
    }
}

async fn listen(settings: ChannelSettings) -> (TcpListener, Channel) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, Channel::new(&address, None, settings).unwrap())
}

fn serve(listener: TcpListener) -> ShutdownTrigger {
    let (stop, shutdown) = ShutdownTrigger::new();
    let port = Port::plain(Protocols::Http2);
    tokio::spawn(crate::serve(listener, port, Arc::new(Echo), shutdown));
    stop
}

fn post(body: Body) -> Call {
    http::Request::post("/a").body(body).unwrap()
}

async fn echo(channel: &Channel, bytes: Bytes) -> Result<Bytes, Status> {
    let call = post(Body::new(Full::new(bytes)));
    let response = channel.clone().call(call).await?;
    Ok(response.into_body().collect().await?.to_bytes())
}

/// A body that ends when the sender is dropped. The sender sees when the body is dropped.
fn open_body() -> (mpsc::Sender<Bytes>, Body) {
    let (sender, mut receiver) = mpsc::channel(1);
    let frames = stream::poll_fn(move |context| {
        let data = receiver.poll_recv(context);
        data.map(|data| data.map(Frame::data).map(Ok::<_, Status>))
    });
    (sender, Body::new(StreamBody::new(frames)))
}

fn is_not_processed(status: &Status) -> bool {
    status.source().is_some_and(|it| it.is::<ConnectError>())
}

#[tokio::test]
async fn concurrent_bodies_larger_than_the_windows_arrive_whole() {
    let (listener, channel) = listen(PATIENT).await;
    let _stop = serve(listener);
    let calls = [0, 1, 70_000, 9 << 20].map(async |length| {
        let sent: Bytes = (0..length).map(|at| (at % 251) as u8).collect();
        assert!(echo(&channel, sent.clone()).await.unwrap() == sent);
    });
    futures_util::future::join_all(calls).await;
}

#[tokio::test]
async fn dropping_the_response_cancels_the_request() {
    let (listener, mut channel) = listen(PATIENT).await;
    let _stop = serve(listener);
    let (sender, body) = open_body();
    let mut response = channel.call(post(body)).await.unwrap().into_body();
    sender.send("a".into()).await.unwrap();
    let frame = response.frame().await.unwrap().unwrap();
    assert_eq!(frame.into_data().unwrap(), "a");
    drop(response);
    sender.closed().await;
    assert_eq!(echo(&channel, "b".into()).await.unwrap(), "b");
}

#[tokio::test]
async fn a_refused_connection_is_not_processed() {
    let unused = tokio::net::TcpSocket::new_v4().unwrap();
    unused.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = unused.local_addr().unwrap().to_string();
    let channel = Channel::new(&address, None, PATIENT).unwrap();
    let status = echo(&channel, "a".into()).await.unwrap_err();
    assert!(is_not_processed(&status), "{status}");
    let _stop = serve(unused.listen(1).unwrap());
    assert_eq!(echo(&channel, "b".into()).await.unwrap(), "b");
}

#[tokio::test]
async fn a_caller_that_gives_up_does_not_cancel_the_connection() {
    let (listener, mut channel) = listen(PATIENT).await;
    assert!(channel.call(post(Body::empty())).now_or_never().is_none());
    let (mut socket, _) = listener.accept().await.unwrap();
    assert_eq!(socket.read_u8().await.unwrap(), http2_proto::PREFACE[0]);
}

#[tokio::test]
async fn only_a_refused_stream_is_not_processed() {
    let (listener, channel) = listen(PATIENT).await;
    let serving = async move {
        let (socket, _) = listener.accept().await.unwrap();
        let mut connection = h2::server::handshake(socket).await.unwrap();
        for reason in [h2::Reason::REFUSED_STREAM, h2::Reason::CANCEL] {
            let (_, mut reply) = connection.accept().await.unwrap().unwrap();
            reply.send_reset(reason);
        }
        let _unanswered = connection.accept().await;
        serve(listener)
    };
    let calling = async {
        for expected in [true, false, false] {
            let status = echo(&channel, "a".into()).await.unwrap_err();
            assert_eq!(is_not_processed(&status), expected, "{status}");
        }
    };
    let (_stop, ()) = tokio::join!(serving, calling);
    assert_eq!(echo(&channel, "b".into()).await.unwrap(), "b");
}

#[tokio::test]
async fn a_silent_server_fails_its_calls() {
    let soon = Duration::from_millis(10);
    let (_listener, mut channel) = listen(ChannelSettings {
        ping_interval: soon,
        ping_timeout: soon,
        ..PATIENT
    })
    .await;
    let (sender, body) = open_body();
    let status = channel.call(post(body)).await.unwrap_err();
    assert_eq!(status.message(), "the peer did not respond to a ping");
    assert!(!is_not_processed(&status));
    sender.closed().await;
}

#[tokio::test]
async fn dropping_the_channel_closes_its_connection() {
    let (listener, mut channel) = listen(PATIENT).await;
    let mut socket = tokio::select! {
        _ = channel.call(post(Body::empty())) => unreachable!(),
        accepted = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_u8().await.unwrap();
            socket
        } => accepted,
    };
    drop(channel);
    socket.read_to_end(&mut Vec::new()).await.unwrap();
}
