//! The HTTP/2 upstream. The request path selects the response.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use hyper::{HeaderMap, Request, Response};

use super::{Body, Message, Shared};

/// Starts the upstream, which lives until the process exits, and returns its address.
pub(super) fn start(ip: IpAddr, shared: Arc<Shared>) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    let address = listener.local_addr().expect("bound");
    std::thread::spawn(move || accept(listener, shared));
    address
}

#[tokio::main(flavor = "current_thread")]
async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("within a runtime");
    while let Ok((stream, _)) = listener.accept().await {
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else {
                return;
            };
            while let Some(Ok((request, respond))) = connection.accept().await {
                if request.uri().path() == "/h2/gone" {
                    connection.abrupt_shutdown(Reason::INTERNAL_ERROR);
                } else {
                    tokio::spawn(serve(request, respond, Arc::clone(&shared)));
                }
            }
        });
    }
}

async fn serve(request: Request<RecvStream>, respond: SendResponse<Bytes>, shared: Arc<Shared>) {
    let case = {
        let mut noted = shared.lock();
        noted.open += 1;
        noted.case
    };
    let (head, mut body) = request.into_parts();
    let read = read(&mut body).await;
    {
        let mut noted = shared.lock();
        if noted.case == case {
            noted.open -= 1;
            noted.seen.push(Message {
                start: format!("{} {}", head.method, head.uri),
                fields: header_pairs(&head.headers),
                body: read.clone(),
            });
        }
    }
    // The proxy may have reset the stream.
    let _ = respond_to(head.uri.path(), respond, read);
}

async fn read(stream: &mut RecvStream) -> Body {
    let mut body = Body {
        framing: "http2",
        ..Body::default()
    };
    while let Some(data) = stream.data().await {
        let Ok(data) = data else {
            body.framing = "cut";
            return body;
        };
        let _ = stream.flow_control().release_capacity(data.len());
        body.bytes.extend_from_slice(&data);
    }
    if let Ok(Some(trailers)) = stream.trailers().await {
        body.trailers = header_pairs(&trailers);
    }
    body
}

fn respond_to(
    path: &str,
    mut respond: SendResponse<Bytes>,
    received: Body,
) -> Result<(), h2::Error> {
    let head = |fields: &[(&'static str, &'static str)]| {
        let mut head = Response::builder().header("x-upstream", "1");
        for (name, value) in fields {
            head = head.header(*name, *value);
        }
        head.body(()).expect("a valid head")
    };
    let trailers = || HeaderMap::from_iter([(named("grpc-status"), "0".parse().expect("a value"))]);
    match path {
        "/h2/refused" => respond.send_reset(Reason::REFUSED_STREAM),
        "/h2/reset" => respond.send_reset(Reason::CANCEL),
        "/h2/bare" => drop(respond.send_response(head(&[("grpc-status", "5")]), true)?),
        "/h2/half" => {
            let mut stream = respond.send_response(head(&[]), false)?;
            stream.send_data("half".into(), false)?;
            stream.send_reset(Reason::INTERNAL_ERROR);
        }
        "/h2/trailers" => {
            let mut stream = respond.send_response(head(&[]), false)?;
            stream.send_data("hello".into(), false)?;
            stream.send_trailers(trailers())?;
        }
        _ => {
            let mut stream = respond.send_response(head(&[]), false)?;
            stream.send_data(received.bytes.into(), true)?;
        }
    }
    Ok(())
}

fn named(name: &'static str) -> hyper::header::HeaderName {
    hyper::header::HeaderName::from_static(name)
}

fn header_pairs(fields: &HeaderMap) -> Vec<(String, String)> {
    let text =
        |value: &hyper::header::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    let fields = fields.iter();
    fields
        .map(|(name, value)| (name.to_string(), text(value)))
        .collect()
}
