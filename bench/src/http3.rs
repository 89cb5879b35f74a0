//! HTTP/3 requests in a closed loop, like `h2load`, which distributions build without QUIC.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use quinn::crypto::rustls::QuicClientConfig;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;

type Sender = h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// IP:PORT on loopback
    #[arg(long)]
    endpoint: SocketAddr,
    #[arg(long, default_value_t = 8)]
    connections: u32,
    /// Requests in flight on each connection
    #[arg(long, default_value_t = 16)]
    streams: u32,
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

/// Reports the number of completed requests, and fails if any of them does.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    let mut tls = crate::handshakes::config()?;
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    let mut clients = Vec::new();
    for _ in 0..arguments.connections {
        let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into())?;
        let connecting = endpoint.connect_with(config.clone(), arguments.endpoint, "localhost")?;
        let connection = h3_quinn::Connection::new(connecting.await?);
        let (mut driver, sender) = h3::client::new(connection).await?;
        tokio::spawn(async move { driver.wait_idle().await });
        clients.push((endpoint, sender));
    }
    let until = Instant::now() + Duration::from_secs_f64(arguments.seconds);
    let mut loops = JoinSet::new();
    for (_, sender) in &clients {
        for _ in 0..arguments.streams {
            loops.spawn(request_until(sender.clone(), until));
        }
    }
    let mut requests = 0;
    while let Some(done) = loops.join_next().await {
        requests += done??;
    }
    // Dropping the last sender closes a connection, so the server does not keep it.
    let endpoints: Vec<_> = clients.into_iter().map(|(endpoint, _)| endpoint).collect();
    for endpoint in endpoints {
        endpoint.wait_idle().await;
    }
    Ok(json!({ "requests": requests, "per_second": f64::from(requests) / arguments.seconds }))
}

async fn request_until(mut sender: Sender, until: Instant) -> anyhow::Result<u32> {
    let mut done = 0;
    while Instant::now() < until {
        let request = http::Request::get("https://localhost/").body(())?;
        let mut stream = sender.send_request(request).await?;
        stream.finish().await?;
        let status = stream.recv_response().await?.status();
        ensure!(status == 200, "the response status is {status}");
        while stream.recv_data().await?.is_some() {}
        done += 1;
    }
    Ok(done)
}
