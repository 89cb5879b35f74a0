//! The `xds` view. Parameter: `limit`, the maximum number of clients.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::view::common::Origin;

/// The xDS ports of the mesh, and their clients.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Xds {
    /// Where the view comes from.
    pub origin: Origin,
    /// The servers with an xDS port, ordered by name.
    pub servers: Vec<XdsServer>,
    /// Those with a NACK first, then those that are behind, then by id.
    pub clients: Vec<XdsClientRow>,
    /// The number of connected clients that are not listed.
    pub omitted: usize,
    /// What the config of the connected clients lacks; refused traffic first.
    pub unsupported: Vec<XdsUnsupported>,
}

/// A server's xDS port.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct XdsServer {
    /// The server's name.
    pub node: String,
    /// The port's advertised address.
    pub address: String,
    /// What clients must present.
    pub authentication: XdsAuthentication,
    /// The config revision that it serves.
    pub config_revision: u64,
    /// The number of connected clients.
    pub clients: usize,
}

/// A connected client.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct XdsClientRow {
    /// The server that it is connected to.
    pub node: String,
    /// How it relates to that server's config.
    pub state: XdsClientState,
    /// What the server reports.
    #[serde(flatten)]
    pub client: XdsClient,
}

/// Whether a client runs its server's config. The worst comes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum XdsClientState {
    /// It has rejected an update.
    Nack,
    /// It has yet to acknowledge an update.
    #[default]
    Pending,
    /// It has acknowledged everything.
    Synced,
}

/// How an xDS port authenticates its clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum XdsAuthentication {
    /// It uses plaintext, and sends no credentials.
    #[default]
    None,
    /// By an identity from the built-in CA.
    BuiltInCa,
    /// By a certificate from the CA in `--xds-trusted-ca-file`.
    CertificateFiles,
}

/// One ADS stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct XdsClient {
    /// The node id that the client sent.
    pub id: String,
    /// The name that its certificate proves; `None` if it is not authenticated.
    pub identity: Option<String>,
    /// When that certificate expires, if it is from the built-in CA.
    pub expires_ms: Option<u64>,
    /// The address that it connected from.
    pub address: String,
    /// `envoy` or `grpc`.
    pub kind: String,
    /// `sotw` or `delta`.
    pub protocol: String,
    /// When it connected.
    pub connected_ms: u64,
    /// The newest config revision that it has acknowledged completely.
    pub config_revision: Option<u64>,
    /// How many listeners it has accepted. Version 0.2 omits it.
    pub listeners: Option<usize>,
    /// One of them that its server opens too.
    pub shared_listener: Option<String>,
    /// The updates that it has rejected, and that no later one has replaced.
    pub nacks: Vec<XdsNack>,
}

/// An update that a client rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct XdsNack {
    /// `listener`, `route`, `cluster`, `endpoints` or `secret`.
    pub resource_type: String,
    /// The config revision of the update.
    pub config_revision: u64,
    /// The client's error.
    pub message: String,
}

/// A setting that xDS clients do not get.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct XdsUnsupported {
    /// The kind of client that it affects: `envoy` or `grpc`.
    pub kind: String,
    /// The resource.
    pub resource: String,
    /// The field in it.
    pub path: String,
    /// What the clients do instead.
    pub consequence: String,
    /// Whether they refuse the affected traffic.
    pub refuses: bool,
}

impl Xds {
    /// One line for each NACK, and for each setting that makes clients refuse traffic.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let nacks = self.clients.iter().flat_map(|row| row.client.problems());
        let refusing = self.unsupported.iter().filter(|it| it.refuses);
        nacks.chain(refusing.map(XdsUnsupported::problem))
    }

    /// A problem and its remedy, for each client that is synced but does not serve as intended.
    pub fn warnings(&self) -> impl Iterator<Item = (String, &'static str)> {
        let synced = self
            .clients
            .iter()
            .filter(|it| it.state == XdsClientState::Synced);
        synced.filter_map(|row| self.warning(&row.client))
    }

    fn warning(&self, client: &XdsClient) -> Option<(String, &'static str)> {
        let id = &client.id;
        if client.listeners == Some(0) {
            let remedy = match client.kind.as_str() {
                "grpc" => "dial a VirtualHost's domain, with a --label that its Listener selects",
                _ => "give `skein xds bootstrap` the --label or --name in a Listener's `nodes`",
            };
            return Some((format!("xDS client {id} has no listener"), remedy));
        }
        let listener = client.shared_listener.as_ref()?;
        let ip_of = |address: &str| Some(address.parse::<SocketAddr>().ok()?.ip().to_canonical());
        let ip = ip_of(&client.address)?;
        let is_on_server =
            ip.is_loopback() || self.servers.iter().any(|it| ip_of(&it.address) == Some(ip));
        let problem = format!(
            "xDS client {id} and Skein both open listener {listener} on one machine, so either \
             may get a connection"
        );
        is_on_server.then_some((problem, "select one of them with the Listener's `nodes`"))
    }
}

impl XdsClient {
    /// One line for each NACK.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.nacks.iter().map(|nack| {
            format!(
                "xDS client {} rejected the {} update of config revision {}: {}",
                self.id, nack.resource_type, nack.config_revision, nack.message
            )
        })
    }
}

impl XdsUnsupported {
    /// The resource and the field.
    pub fn location(&self) -> String {
        match self.path.is_empty() {
            true => self.resource.clone(),
            false => format!("{}: {}", self.resource, self.path),
        }
    }

    /// The whole finding, as one line.
    pub fn problem(&self) -> String {
        let (kind, location) = (&self.kind, self.location());
        format!(
            "not served to {kind} clients: {location}: {}",
            self.consequence
        )
    }
}
