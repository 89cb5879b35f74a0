//! Asks the server at an address which mesh and member it is, over TLS or in plaintext.

use std::path::PathBuf;
use std::time::Duration;

use cli_base::error::CommandError;
use control_api::v1;
use control_api::v1::mesh_client::MeshClient;
use futures_util::FutureExt as _;
use futures_util::future::select_ok;
use mesh_identity::Credentials;
use mesh_identity::client::renew_from;
use store_client::{Client, ClientOptions};
use tls::{Dialer, PemSource, TlsFiles};
use tokio::net::TcpStream;

/// The TLS options for a mesh without the built-in CA.
#[derive(Debug, clap::Args)]
pub(super) struct ProbeTls {
    /// CA bundle for verifying the other members (PEM), in a mesh without the built-in CA
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate to present to them (PEM); requires --key
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM); requires --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

/// The ways in which the stopped node can reach the other members.
pub(super) struct Prober {
    /// Its own credentials, in a mesh with the built-in CA.
    pub(super) credentials: Option<Credentials>,
    /// From [`ProbeTls`].
    pub(super) tls: Option<Dialer>,
    pub(super) timeout: Duration,
}

/// The identity that a node reports.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NodeIdentity {
    pub(super) mesh: u64,
    pub(super) member: u64,
    pub(super) leader: bool,
}

/// Why a probe returned no identity.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProbeError {
    /// Nothing accepts connections at the address.
    Unreachable,
    /// A server may be there, but it did not identify itself.
    Unidentified,
}

impl ProbeTls {
    /// Loads the files, if any were given.
    pub(super) fn dialer(&self) -> Result<Option<Dialer>, CommandError> {
        let source = |flag, path: &Option<PathBuf>| Some(PemSource::new(flag, path.as_ref()?));
        let files = TlsFiles {
            identity: source("--cert", &self.cert).zip(source("--key", &self.key)),
            trusted_ca: source("--cacert", &self.cacert),
        };
        let is_given = self.cacert.is_some() || self.cert.is_some();
        let dialer = is_given.then(|| Dialer::tls(files)).transpose();
        dialer.map_err(|error| CommandError::failed(error.to_string()))
    }
}

impl Prober {
    /// Tries every way at once, because the members' settings may differ, as during an adoption.
    pub(super) async fn probe(&self, address: &str) -> Result<NodeIdentity, ProbeError> {
        let address = without_scheme(address);
        let dialers = [self.mesh_dialer(address).await, self.tls.clone()];
        let dialers = dialers.into_iter().filter(Option::is_some).chain([None]);
        let clients = dialers.map(|tls| {
            let options = ClientOptions {
                deadline: self.timeout,
                connect_timeout: self.timeout,
                tls,
                credentials: None,
            };
            // An unparsable address might still be a running member.
            Client::new([address], options).map_err(|_| ProbeError::Unidentified)
        });
        let clients = clients.collect::<Result<Vec<_>, _>>()?;
        match select_ok(
            clients
                .into_iter()
                .map(|client| identify(client).boxed_local()),
        )
        .await
        {
            Ok((identity, _)) => Ok(identity),
            Err(error) if self.connects_to(address).await => Err(error),
            Err(_) => Err(ProbeError::Unreachable),
        }
    }

    pub(super) async fn connects_to(&self, address: &str) -> bool {
        let connected = tokio::time::timeout(self.timeout, TcpStream::connect(address)).await;
        matches!(connected, Ok(Ok(_)))
    }

    /// The stopped node's certificate may have expired, so this renews it in memory first. That
    /// needs no quorum.
    async fn mesh_dialer(&self, address: &str) -> Option<Dialer> {
        let mut credentials = self.credentials.clone()?;
        let server = vec![address.parse().ok()?];
        if let Ok(renewal) = renew_from(server, &credentials, self.timeout).await {
            // After an error, the saved certificate is still there to try.
            let _ = credentials.accept_renewal(renewal.certificate, renewal.trust);
        }
        let check = credentials.trust.server_check();
        Some(Dialer::mesh(credentials.to_tls().ok()?, check))
    }
}

async fn identify(client: Client) -> Result<NodeIdentity, ProbeError> {
    if let Ok(status) = client.status().await {
        let header = status.header.unwrap_or_default();
        return Ok(NodeIdentity {
            mesh: header.cluster_id,
            member: header.member_id,
            leader: status.leader != 0,
        });
    }
    // A node rejects etcd clients until it has joined a mesh, but it does report its status.
    let status = client.read(async |channel| {
        let mut client = MeshClient::new(channel);
        let status = client.status(v1::StatusRequest {}).await?;
        Ok(status.into_inner())
    });
    match status.await {
        Ok(status) if status.mesh_id == 0 => Ok(NodeIdentity::default()),
        _ => Err(ProbeError::Unidentified),
    }
}

pub(super) fn without_scheme(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, rest)| rest)
}
