//! A minimal HTTP upstream that responds with its name. It runs as a separate process so that the
//! demo can kill it.

mod call;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

/// Run one of the demo's upstream servers
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein upstream --name blue --listen 127.0.0.1:18081")]
pub struct Upstream {
    /// Name to include in responses
    #[arg(long)]
    name: String,
    /// Address to listen on
    #[arg(long)]
    listen: SocketAddr,
    /// URL to get through `http_proxy` for each request, and to include in the response; repeatable
    #[arg(long = "call", value_name = "URL")]
    calls: Vec<Uri>,
    /// Discount to include in responses, in percent
    #[arg(long, env = "SHOP_DISCOUNT")]
    discount: Option<u8>,
}

impl Upstream {
    /// Serves until the process is killed.
    pub fn run(self) -> std::io::Result<()> {
        cli_base::parent::exit_with_parent();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(self.serve())
    }

    async fn serve(self) -> std::io::Result<()> {
        let listener = TcpListener::bind(self.listen).await?;
        let upstream = Arc::new(self);
        loop {
            let (stream, _) = listener.accept().await?;
            let upstream = Arc::clone(&upstream);
            tokio::spawn(async move {
                let service = service_fn(|request| upstream.respond(request));
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service);
                // Client disconnects are expected.
                let _ = connection.await;
            });
        }
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        if request.uri().path() == "/healthz" {
            return Ok(Response::new("ok\n".into()));
        }
        let caller = request.headers().get("x-skein-caller");
        let name = match self.discount {
            Some(percent) => format!("{} ({percent}% off)", self.name),
            None => self.name.clone(),
        };
        let mut body = match caller.and_then(|caller| caller.to_str().ok()) {
            Some(caller) => format!("hello from {name}, called by {caller}\n"),
            None => format!("hello from {name}\n"),
        };
        for url in &self.calls {
            body += &call::describe(url).await;
        }
        Ok(Response::new(body.into()))
    }
}
