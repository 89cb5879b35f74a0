//! `skein xds bootstrap`: prints the file that points an Envoy or a gRPC client at the mesh.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cli_base::client::options::{duration, label};
use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{ViewQuery, note_missing_nodes};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report, age};
use mesh_report::view::{ViewName, Xds, XdsAuthentication};
use model::{HostPort, NodeName};
use serde::Serialize;
use serde_json::Value;

use super::credentials::{self, Issued};
use super::documents::{self, Client, ClientTls, EnvoyOptions, TlsParts};

const CREDENTIALS_DIR_DEFAULT: &str = "xds-credentials";

/// Print a bootstrap file for Envoy, or for a proxyless gRPC client
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein xds bootstrap --name edge --label proxy=envoy > envoy.yaml
  envoy -c envoy.yaml --drain-strategy immediate --service-node \"$(hostname)\"

  skein xds bootstrap --grpc > xds.json
  GRPC_XDS_BOOTSTRAP=xds.json ./client xds:///shop.example.com

The file lists every server that has --xds-addr. With the built-in CA, each run creates an identity,
and Envoy's file contains its private key. Any number of clients can share one file.

Without `--drain-strategy immediate`, Envoy's open connections can bypass a newly added filter for
up to 10 minutes.")]
pub struct Bootstrap {
    /// Name of the client, matched by `nodes` selectors [default: envoy, or grpc]
    #[arg(long, value_name = "NAME")]
    name: Option<NodeName>,
    /// Label of the client, matched by `nodes` selectors; `zone` also sets its zone. Repeatable
    #[arg(long = "label", value_name = "K=V", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Print the JSON that gRPC reads from $GRPC_XDS_BOOTSTRAP
    #[arg(long, conflicts_with_all = ["delta", "admin"])]
    grpc: bool,
    /// Put all servers into one `ipv4:` target, between whose addresses the client fails over. For
    /// plaintext, and the gRPC of Python, C++, Ruby and Node
    #[arg(long, requires = "grpc")]
    ipv4_target: bool,
    /// Use incremental xDS instead of state-of-the-world
    #[arg(long)]
    delta: bool,
    /// Address of Envoy's admin interface, which has no authentication [default: disabled]
    #[arg(long, value_name = "IP:PORT")]
    admin: Option<SocketAddr>,
    /// xDS addresses to connect to [default: those that the servers advertise]
    #[arg(long = "server", value_name = "HOST:PORT,…", value_delimiter = ',')]
    servers: Vec<HostPort>,
    /// Lifetime of a certificate from the built-in CA, at most 5 years [default: 365d]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    ttl: Option<Duration>,
    /// Directory with the client's cert.pem, key.pem and ca.pem. With the built-in CA they are
    /// written there, for gRPC only; with --xds-cert-file you supply them [default:
    /// ./xds-credentials]
    #[arg(long, value_name = "DIR")]
    credentials_dir: Option<PathBuf>,
}

impl MeshCommand for Bootstrap {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let query = ViewQuery::new(ViewName::Xds).with("limit", Some(0));
        let view: Xds = query.send(session).await?;
        note_missing_nodes(&view.origin, output);
        let authentication = authentication(&view)?;
        let default_name = if self.grpc { "grpc" } else { "envoy" };
        let name = self.name.as_ref().map_or(default_name, NodeName::as_str);
        let client = Client {
            name: name.to_owned(),
            labels: self.labels.iter().cloned().collect(),
            servers: self.servers(&view)?,
        };
        if self.grpc {
            self.check_failover(&client.servers, authentication, output)?;
        }
        let tls = match authentication {
            XdsAuthentication::None => None,
            XdsAuthentication::CertificateFiles => Some(self.own_files(output)?),
            XdsAuthentication::BuiltInCa => Some(self.issue(session, &client, output).await?),
        };
        let document = match (self.grpc, tls) {
            (true, Some(ClientTls::Files(files))) => documents::grpc(&client, Some(&files), false),
            (true, _) => documents::grpc(&client, None, self.ipv4_target),
            (false, tls) => {
                let (delta, admin) = (self.delta, self.admin);
                documents::envoy(&client, &EnvoyOptions { delta, admin, tls })
            }
        };
        output.show(&BootstrapReport {
            document,
            is_json: self.grpc,
        })
    }
}

impl Bootstrap {
    fn servers(&self, view: &Xds) -> Result<Vec<HostPort>, CommandError> {
        let mut servers = self.servers.clone();
        for server in view.servers.iter().filter(|_| self.servers.is_empty()) {
            let address = server.address.parse::<HostPort>().map_err(|error| {
                CommandError::failed(format!("the xDS address of {}: {error}", server.node))
            })?;
            // Several servers may advertise one load balancer or DNS name.
            if !servers.contains(&address) {
                servers.push(address);
            }
        }
        Ok(servers)
    }

    /// gRPC stays with the first of several targets once it has its config.
    fn check_failover(
        &self,
        servers: &[HostPort],
        authentication: XdsAuthentication,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let is_ipv4 = |server: &HostPort| server.socket_addr().is_some_and(|it| it.is_ipv4());
        // No certificate would match such a target.
        let allows_ipv4 = authentication == XdsAuthentication::None && servers.iter().all(is_ipv4);
        let remedy = "pass --server with a name that resolves to all servers";
        if self.ipv4_target && !allows_ipv4 {
            return Err(CommandError::usage(format!(
                "--ipv4-target needs plaintext xDS ports at IPv4 addresses; {remedy}"
            )));
        }
        if let ([first, _, ..], false) = (servers, self.ipv4_target) {
            let other = if allows_ipv4 {
                ", or --ipv4-target"
            } else {
                ""
            };
            output.note(&format!(
                "gRPC gets no updates while {first} is down; to fail over, {remedy}{other}"
            ));
        }
        Ok(())
    }

    fn credentials_dir(&self) -> &Path {
        let given = self.credentials_dir.as_deref();
        given.unwrap_or_else(|| Path::new(CREDENTIALS_DIR_DEFAULT))
    }

    /// The files of a mesh with the operator's own certificates. They may be on another machine.
    fn own_files(&self, output: &mut Output<'_>) -> Result<ClientTls, CommandError> {
        if self.labels.iter().any(|(key, _)| key != "zone") {
            return Err(CommandError::usage(
                "--label has no effect with --xds-cert-file; select the client by the Common Name \
                 of its certificate",
            ));
        }
        let dir = std::path::absolute(self.credentials_dir())?;
        output.note(&format!(
            "the client needs its cert.pem and key.pem, and the servers' ca.pem, in {}",
            dir.display()
        ));
        Ok(ClientTls::Files(TlsParts::in_dir(&dir)))
    }

    /// Creates an identity. gRPC reads credentials only from files.
    async fn issue(
        &self,
        session: &Session,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<ClientTls, CommandError> {
        let prepare = || credentials::prepare_files(self.credentials_dir());
        let files = self.grpc.then(prepare).transpose()?;
        let Issued {
            id,
            trust_domain,
            expires,
            pem,
        } = credentials::issue(session, client, self.ttl).await?;
        output.note(&format!(
            "created the xDS identity {}, valid until {}; revoke it with `skein identity revoke {id}`",
            client.name,
            age::utc(expires)
        ));
        let Some(files) = files else {
            output.note("the file contains a private key; let only Envoy read it");
            return Ok(ClientTls::Inline { pem, trust_domain });
        };
        credentials::save(&pem, &files)?;
        output.note(&format!("its private key is in {}", files.key.display()));
        Ok(ClientTls::Files(files))
    }
}

/// One bootstrap cannot serve ports that differ in this.
fn authentication(view: &Xds) -> Result<XdsAuthentication, CommandError> {
    let Some(first) = view.servers.first() else {
        return Err(CommandError::not_found(
            "no running server has an xDS port; start one with --xds-addr",
        ));
    };
    let mut servers = view.servers.iter();
    match servers.find(|it| it.authentication != first.authentication) {
        Some(other) => Err(CommandError::new(
            ErrorKind::Refused,
            format!(
                "{} and {} authenticate xDS clients differently; set --xds-cert-file on all \
                 servers or on none",
                first.node, other.node
            ),
        )),
        None => Ok(first.authentication),
    }
}

/// The result of `xds bootstrap`. Envoy also reads the JSON form.
#[derive(Serialize)]
struct BootstrapReport {
    #[serde(flatten)]
    document: Value,
    #[serde(skip)]
    is_json: bool,
}

impl Report for BootstrapReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let text = match self.is_json {
            true => format!("{:#}\n", self.document),
            false => xds_resources::to_yaml(&self.document),
        };
        out.write_all(text.as_bytes())
    }
}
