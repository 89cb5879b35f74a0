//! Full TLS 1.3 handshakes with one request each, in a closed loop.
//!
//! The key exchange is fixed to X25519, so that results do not depend on each proxy's preferred
//! group. Certificates are not verified, since the benchmark generates them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// HOST:PORT
    #[arg(long)]
    endpoint: String,
    #[arg(long, default_value_t = 64)]
    connections: u32,
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

/// Reports the number of completed requests.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    let connector = TlsConnector::from(Arc::new(config()?));
    let until = Instant::now() + Duration::from_secs_f64(arguments.seconds);
    let mut loops = JoinSet::new();
    for _ in 0..arguments.connections {
        let (connector, endpoint) = (connector.clone(), arguments.endpoint.clone());
        loops.spawn(async move {
            let mut done = 0_u64;
            while Instant::now() < until {
                request(&connector, &endpoint).await?;
                done += 1;
            }
            anyhow::Ok(done)
        });
    }
    let mut requests = 0;
    while let Some(done) = loops.join_next().await {
        requests += done??;
    }
    Ok(json!({ "requests": requests }))
}

async fn request(connector: &TlsConnector, endpoint: &str) -> anyhow::Result<()> {
    let stream = TcpStream::connect(endpoint).await?;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from("localhost")?;
    let mut stream = connector.connect(name, stream).await?;
    stream.write_all(REQUEST).await?;
    let mut response = Vec::new();
    // Some servers close without `close_notify`.
    let _ = stream.read_to_end(&mut response).await;
    let good = response.starts_with(b"HTTP/1.1 200 ");
    good.then_some(()).context("the response status is not 200")
}

/// TLS 1.3 with X25519, without resumption or verification.
pub(crate) fn config() -> anyhow::Result<ClientConfig> {
    let provider = CryptoProvider {
        kx_groups: vec![aws_lc_rs::kx_group::X25519],
        ..aws_lc_rs::default_provider()
    };
    let provider = Arc::new(provider);
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13])?;
    let unchecked = Arc::new(Unchecked(provider));
    let builder = builder
        .dangerous()
        .with_custom_certificate_verifier(unchecked);
    let mut config = builder.with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(config)
}

#[derive(Debug)]
struct Unchecked(Arc<CryptoProvider>);

impl ServerCertVerifier for Unchecked {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_tls13_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
