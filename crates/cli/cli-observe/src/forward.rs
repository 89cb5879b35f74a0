//! `skein forward`: relays the connections to a loopback port to a Service, one call for each.

use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::qualified;
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use control_api::forward::forwarding_client::ForwardingClient;
use control_api::forward::{OpenRequest, OpenResponse, Target};
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use lifecycle::TerminateSignals;
use serde::Serialize;
use store_client::CallChannel;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

/// The open connections of one command. Further ones are reset.
const CONNECTIONS_MAX: usize = 128;
const CHUNK_BYTES_MAX: usize = 32 << 10;
/// How long the server gets to end the call of an aborted connection.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);
const UNSUPPORTED: &str = "the server cannot forward; that needs a mesh with the built-in CA";

/// Reach a port of a Service from this machine, which needs only a login
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein forward db 5432           # then: psql -h 127.0.0.1
  skein forward shop/web 8080:80

It listens on 127.0.0.1 until it is interrupted. Admins may forward to every Service, and other
logins to those whose Authorization names them.")]
pub struct Forward {
    /// Service to connect to
    service: String,
    /// Port of the Service, after the local port if that differs; LOCAL 0 picks a free one
    #[arg(value_name = "[LOCAL:]PORT", value_parser = ports)]
    ports: Ports,
}

#[derive(Debug, Clone, Copy)]
struct Ports {
    local: u16,
    remote: u16,
}

fn ports(text: &str) -> Result<Ports, &'static str> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse::<u16>(), remote.parse::<u16>()) {
        (Ok(local), Ok(remote @ 1..)) => Ok(Ports { local, remote }),
        _ => Err("expected port numbers, such as 5432 or 15432:5432"),
    }
}

#[derive(Serialize)]
struct Listening {
    address: SocketAddr,
}

impl Report for Listening {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.address)
    }
}

impl MeshCommand for Forward {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let Ports { local, remote } = self.ports;
        let target = &Target {
            service: qualified(self.service, session),
            port: remote.into(),
        };
        call(session, |mut client| async move {
            client.check(target.clone()).await
        })
        .await?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await;
        let listener = listener.map_err(|error| {
            CommandError::failed(format!(
                "failed to listen on 127.0.0.1:{local}: {error}; write 0:{remote} for a free port"
            ))
        })?;
        let mut signals = TerminateSignals::listen().map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        output.stream(&Listening { address })?;
        let mut connections = FuturesUnordered::new();
        loop {
            let result: Result<(), CommandError> = tokio::select! {
                accepted = listener.accept() => {
                    let socket = LocalSocket::new(accepted.map_err(failed)?.0);
                    if connections.len() < CONNECTIONS_MAX {
                        connections.push(serve(session, target, socket));
                        continue;
                    }
                    Err(failed(format!("{CONNECTIONS_MAX} are open already; close some")))
                }
                Some(result) = connections.next() => result,
                _ = signals.recv() => return Ok(()),
            };
            if let Err(error) = result {
                output.note(&format!("a connection failed: {error}"));
            }
        }
    }
}

/// Resets its connection when dropped early, so that truncated data does not look complete.
struct LocalSocket {
    stream: TcpStream,
    is_complete: bool,
}

impl LocalSocket {
    fn new(stream: TcpStream) -> Self {
        // If the client is already gone, the first read reports it.
        let _ = stream.set_nodelay(true);
        Self {
            stream,
            is_complete: false,
        }
    }
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        if !self.is_complete {
            let _ = self.stream.set_zero_linger();
        }
    }
}

/// Calls the first server that responds.
async fn call<T, F: Future<Output = Result<T, Status>>>(
    session: &Session,
    method: impl Fn(ForwardingClient<CallChannel>) -> F,
) -> Result<T, CommandError> {
    let method = &method;
    let attempt = |channel| async move {
        match method(ForwardingClient::new(channel)).await {
            Err(status) if status.code() == Code::Unimplemented => {
                Err(Status::failed_precondition(UNSUPPORTED))
            }
            result => result,
        }
    };
    Ok(Box::pin(session.store().read(attempt)).await?)
}

async fn serve(
    session: &Session,
    target: &Target,
    mut socket: LocalSocket,
) -> Result<(), CommandError> {
    // Nothing is read from the socket before a server has accepted, so another one can be tried.
    let opening = call(session, |mut client| async move {
        let (requests, mut queued) = mpsc::channel(1);
        let first = OpenRequest {
            target: Some(target.clone()),
            data: Bytes::new(),
        };
        let rest = stream::poll_fn(move |cx| queued.poll_recv(cx));
        let response = client.open(stream::iter([first]).chain(rest)).await;
        response.map(|it| (requests, it.into_inner()))
    });
    let (requests, mut responses) = opening.await?;
    let (reader, writer) = socket.stream.split();
    let result = tokio::select! {
        Err(error) = upload(reader, &requests) => Err(failed(error)),
        result = download(&mut responses, writer) => result,
    };
    socket.is_complete = result.is_ok();
    drop((socket, requests));
    // The end of the requests may be queued behind data that the instance reads only once it can
    // write again.
    let discard = async { while let Ok(Some(_)) = responses.message().await {} };
    let _ = timeout(ABORT_TIMEOUT, discard).await;
    result
}

async fn upload(mut reader: ReadHalf<'_>, requests: &mpsc::Sender<OpenRequest>) -> io::Result<()> {
    loop {
        let mut data = BytesMut::with_capacity(CHUNK_BYTES_MAX);
        let count = reader.read_buf(&mut data).await?;
        let request = OpenRequest {
            target: None,
            data: data.freeze(),
        };
        // If the call has ended, its responses have the reason.
        if requests.send(request).await.is_err() || count == 0 {
            return Ok(());
        }
    }
}

/// Returns at the end of the call, which follows the end of both directions.
async fn download(
    responses: &mut Streaming<OpenResponse>,
    mut writer: WriteHalf<'_>,
) -> Result<(), CommandError> {
    let mut is_closed = false;
    loop {
        match responses.message().await {
            Ok(Some(response)) if response.data.is_empty() => {
                is_closed = true;
                // The client may have closed both directions already.
                let _ = writer.shutdown().await;
            }
            Ok(Some(response)) => writer.write_all(&response.data).await.map_err(failed)?,
            Ok(None) if is_closed => return Ok(()),
            Err(status) if std::error::Error::source(&status).is_none() => {
                return Err(failed(status.message()));
            }
            _ => return Err(failed("the server stopped, or closed the connection")),
        }
    }
}

fn failed(cause: impl ToString) -> CommandError {
    CommandError::failed(cause.to_string())
}
