//! How the harness connects to the nodes' client and admin ports.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use mesh_identity::client::renew_from;
use mesh_identity::{Credentials, CredentialsDir};
use model::HostPort;
use serde_json::Value;
use store_client::ClientOptions;
use tls::{Dialer, MeshCredentials};
use tokio::process::Command;
use tonic::transport::{Channel, Endpoint};

use crate::http;

const ADMIN_PORT: u16 = 9901;
/// Shorter than a stage of a CA rotation, so that the clients follow each one.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Plaintext by default, or the certificate of an admin's login.
#[derive(Debug, Clone, Default)]
pub(crate) struct Access {
    tls: Option<Dialer>,
}

impl Access {
    /// Uses the login in `dir`, and keeps renewing it at `servers` until the run ends.
    pub(crate) fn of_login(dir: &CredentialsDir, servers: Vec<HostPort>) -> anyhow::Result<Self> {
        let credentials = dir.load()?.context("`skein login` saved no credentials")?;
        let tls = credentials.to_tls()?;
        tokio::spawn(keep_renewed(credentials, Arc::clone(&tls), servers));
        // Any certificate of the mesh will do: a removed member's responses are checked too.
        let dialer = Dialer::mesh(tls, Arc::new(|_| Ok(())));
        Ok(Self { tls: Some(dialer) })
    }

    pub(crate) fn client_options(&self) -> ClientOptions {
        ClientOptions {
            tls: self.tls.clone(),
            ..ClientOptions::default()
        }
    }

    pub(crate) async fn connect(&self, endpoint: Endpoint) -> anyhow::Result<Channel> {
        let dialer = self.tls.clone().unwrap_or_else(Dialer::plain);
        Ok(endpoint.connect_with_connector(dialer).await?)
    }

    pub(crate) async fn get(
        &self,
        address: SocketAddr,
        path: &str,
    ) -> anyhow::Result<http::Response> {
        match &self.tls {
            Some(dialer) => http::get_over_tls(dialer, address, path).await,
            None => http::get(address, path).await,
        }
    }

    /// The value of a metric without labels, if the node responds and has it.
    pub(crate) async fn metric(&self, ip: Ipv4Addr, name: &str) -> Option<u64> {
        let response = self.get((ip, ADMIN_PORT).into(), "/metrics").await.ok()?;
        let text = String::from_utf8(response.body).ok()?;
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    /// Fetches a JSON page from a node's admin port.
    pub(crate) async fn admin_page(&self, ip: Ipv4Addr, path: &str) -> anyhow::Result<Value> {
        let response = self.get((ip, ADMIN_PORT).into(), path).await?;
        let status = response.status;
        anyhow::ensure!(status == 200, "{path} returned {status}");
        Ok(serde_json::from_slice(&response.body)?)
    }
}

/// The command-line client under test, with the admin's login if the mesh has one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cli {
    pub(crate) program: PathBuf,
    pub(crate) config_home: PathBuf,
}

impl Cli {
    /// Runs a command for at most `limit`, and returns its output.
    pub(crate) async fn run(&self, arguments: &[&str], limit: Duration) -> anyhow::Result<String> {
        let mut command = self.command(arguments);
        let output = tokio::time::timeout(limit, command.output()).await;
        let output = output.with_context(|| format!("`skein {}` timed out", arguments[0]))??;
        let error = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "{}", error.trim());
        Ok(String::from_utf8(output.stdout)?)
    }

    /// A command whose process is killed when it is dropped.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(arguments)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command.env("XDG_CONFIG_HOME", &self.config_home);
        for variable in [
            "SKEIN_CONTEXT",
            "SKEIN_DATA_DIR",
            "SKEIN_ENDPOINTS",
            "SKEIN_TOKEN",
        ] {
            command.env_remove(variable);
        }
        command
    }
}

/// A failed renewal is not an error of the run: the nemesis may have stopped every server.
async fn keep_renewed(
    mut credentials: Credentials,
    tls: Arc<MeshCredentials>,
    mut servers: Vec<HostPort>,
) {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        // The previous server may be partitioned, and unaware of a rotation.
        servers.rotate_left(1);
        let Ok(renewal) = renew_from(servers.clone(), &credentials, RENEWAL_TIMEOUT).await else {
            continue;
        };
        let now = mesh_identity::unix_now();
        if mesh_identity::client::check_clock(now, renewal.server_time).is_ok()
            && credentials
                .accept_renewal(renewal.certificate, renewal.trust)
                .is_ok()
        {
            let updated = credentials.update_tls(&tls);
            updated.expect("an accepted renewal matches the key");
        }
    }
}
