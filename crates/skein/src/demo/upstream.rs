//! A minimal HTTP upstream that responds with its name. It runs as a separate process so that the
//! demo can kill it.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::Full;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

/// Run one of the demo's upstream servers
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein upstream --name blue --listen 127.0.0.1:18081")]
pub(crate) struct Upstream {
    /// Name to include in responses
    #[arg(long)]
    name: String,
    /// Address to listen on
    #[arg(long)]
    listen: SocketAddr,
}

impl Upstream {
    /// Serves until the process is killed.
    pub(crate) fn run(self) -> std::io::Result<()> {
        crate::parent::exit_with_parent();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(self.serve())
    }

    async fn serve(self) -> std::io::Result<()> {
        let listener = TcpListener::bind(self.listen).await?;
        let hello = Bytes::from(format!("hello from {}\n", self.name));
        loop {
            let (stream, _) = listener.accept().await?;
            let hello = hello.clone();
            tokio::spawn(async move {
                let service = service_fn(|request: Request<_>| {
                    let body = response_body(request.uri().path(), &hello);
                    async { Ok::<_, Infallible>(Response::new(Full::new(body))) }
                });
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service);
                // Client disconnects are expected.
                let _ = connection.await;
            });
        }
    }
}

fn response_body(path: &str, hello: &Bytes) -> Bytes {
    if path == "/healthz" {
        Bytes::from_static(b"ok\n")
    } else {
        hello.clone()
    }
}
