//! The TLS certificates of the node's own ports: loading, reloading, expiry warnings and metrics.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lifecycle::Tasks;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;
use telemetry::Registry;
use tls::{
    Acceptor, CertificateStatus, Credentials, Dialer, LoadError, MeshCredentials, PortKind,
    ServerCheck, date,
};

use crate::options::NodeOptions;

/// How long before its expiry a certificate causes a warning.
pub const EXPIRY_WARNING: Duration = Duration::from_secs(7 * 24 * 3600);

/// The certificates of each port; `None` means plaintext. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Certificates {
    pub client: Option<Acceptor>,
    pub peer: Option<Acceptor>,
    pub admin: Option<Acceptor>,
    /// Only from files: the xDS port has its own use of the built-in CA.
    pub xds: Option<Acceptor>,
    dialer: Option<Dialer>,
}

impl Certificates {
    /// Loads and validates the files named in `options`.
    pub fn load(options: &NodeOptions) -> Result<Self, LoadError> {
        let client = options.client_files();
        let client = client.map(|files| Credentials::load(files, PortKind::Clients));
        let host = options.addresses.peer.advertise.host().to_string();
        let peer = options.peer_files();
        let peer = peer.map(|files| Credentials::load_for_peers(files, &host));
        let admin = options.admin_files();
        let admin = admin.map(|files| Credentials::load(files, PortKind::Clients));
        let xds = options.xds_files();
        let xds = xds.map(|files| Credentials::load(files, PortKind::Clients));
        let (client, peer) = (client.transpose()?, peer.transpose()?);
        Ok(Self {
            client: client.map(Acceptor::files),
            peer: peer.clone().map(Acceptor::files),
            admin: admin.transpose()?.map(Acceptor::files),
            xds: xds.transpose()?.map(Acceptor::files),
            dialer: peer.map(Dialer::peers),
        })
    }

    /// Adds the certificate from the mesh's built-in CA to every port. Other servers must pass
    /// `check`. The admin port also serves plain HTTP, for health checks.
    pub fn with_mesh(self, mesh: Arc<MeshCredentials>, check: ServerCheck) -> Self {
        let files = |port: Option<Acceptor>| port?.file_credentials().cloned();
        Self {
            client: Some(Acceptor::for_clients(mesh.clone(), files(self.client))),
            peer: Some(Acceptor::for_peers(mesh.clone(), files(self.peer))),
            admin: Some(Acceptor::for_clients(mesh.clone(), files(self.admin)).with_plaintext()),
            xds: self.xds,
            dialer: Some(Dialer::mesh(mesh, check).logging_failures()),
        }
    }

    /// Like [`Self::with_mesh`], for a node whose mesh is adopting the built-in CA. Ports without
    /// certificate files keep serving plaintext, which their guards must restrict. While
    /// `is_adopting`, peers that have no mesh certificate are reached as before.
    pub fn with_mesh_in_adoption(
        self,
        mesh: Arc<MeshCredentials>,
        check: ServerCheck,
        is_adopting: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let previous = self.dialer().unwrap_or_else(Dialer::plain);
        let both = self.with_mesh(mesh, check);
        let keep_plaintext = |port: Acceptor| match port.file_credentials() {
            Some(_) => port,
            None => port.with_plaintext(),
        };
        Self {
            client: both.client.map(keep_plaintext),
            peer: both.peer.map(keep_plaintext),
            admin: both.admin,
            xds: both.xds,
            dialer: both
                .dialer
                .map(|it| it.with_fallback(previous, is_adopting)),
        }
    }

    /// The TLS client for other nodes' peer ports; `None` for plaintext.
    pub fn dialer(&self) -> Option<Dialer> {
        self.dialer.clone()
    }

    /// Spawns a task for each port that reloads its files when they change.
    pub fn spawn_reloaders(&self, tasks: &Tasks) {
        for (port, credentials) in self.files() {
            let task = match port {
                "client" => "client certificates",
                "admin" => "admin certificates",
                "xds" => "xDS certificates",
                _ => "peer certificates",
            };
            tasks.spawn(task, Arc::clone(credentials).watch_files());
        }
    }

    /// The first problem that needs an operator's attention, if any.
    pub fn warning(&self) -> Option<String> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.unwrap_or_default().as_secs();
        self.files()
            .filter(|(_, it)| it.has_certificate() || it.status().reload_error.is_some())
            .find_map(|(port, credentials)| port_warning(port, credentials.status(), now))
    }

    /// Registers the certificate metrics.
    pub fn register(&self, registry: &mut Registry) {
        if self.ports().next().is_some() {
            registry.register_collector(Box::new(self.clone()));
        }
    }

    /// The ports that have certificate files.
    pub fn ports(&self) -> impl Iterator<Item = (&'static str, &Arc<Credentials>)> {
        self.files().filter(|(_, it)| it.has_certificate())
    }

    fn files(&self) -> impl Iterator<Item = (&'static str, &Arc<Credentials>)> {
        let ports = [
            ("client", &self.client),
            ("peer", &self.peer),
            ("admin", &self.admin),
            ("xds", &self.xds),
        ];
        ports
            .into_iter()
            .filter_map(|(name, port)| Some((name, port.as_ref()?.file_credentials()?)))
    }
}

fn port_warning(port: &str, status: CertificateStatus, now: u64) -> Option<String> {
    if let Some(error) = status.reload_error {
        return Some(format!(
            "{error}; the {port} port keeps using the previous certificates"
        ));
    }
    let expiry = date(status.expires);
    if status.expires < now {
        Some(format!(
            "the certificate of the {port} port expired on {expiry}; renew it"
        ))
    } else if status.expires < now + EXPIRY_WARNING.as_secs() {
        Some(format!(
            "the certificate of the {port} port expires on {expiry}; renew it"
        ))
    } else {
        None
    }
}

/// A metric's name, help and value.
type Gauge = (&'static str, &'static str, fn(&CertificateStatus) -> u64);

impl Collector for Certificates {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let gauges: [Gauge; 3] = [
            (
                "skein_tls_certificate_expiry_seconds",
                "Expiry time of the port's certificate, in seconds since the Unix epoch",
                |status| status.expires,
            ),
            (
                "skein_tls_reloads",
                "Number of times the port's certificates were reloaded",
                |status| status.reloads,
            ),
            (
                "skein_tls_files_refused",
                "1 while the port's certificate files are unusable and the previous ones remain \
                 active",
                |status| u64::from(status.reload_error.is_some()),
            ),
        ];
        for (name, help, value) in gauges {
            let kind = ConstGauge::new(0_i64).metric_type();
            let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
            for (port, credentials) in self.ports() {
                let gauge = ConstGauge::new(number(value(&credentials.status())));
                gauge.encode(metric.encode_family(&[("port", port)])?)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_before_and_after_expiry() {
        let warning = |expires| {
            let status = CertificateStatus {
                expires,
                ..CertificateStatus::default()
            };
            port_warning("client", status, 1_000_000_000)
        };
        let week = EXPIRY_WARNING.as_secs();
        assert_eq!(warning(1_000_000_000 + week), None);
        let soon = warning(1_000_000_000 + week - 1).unwrap();
        assert!(soon.contains("client port expires on 2001-09-16"), "{soon}");
        let expired = warning(999_999_999).unwrap();
        assert!(
            expired.contains("expired on 2001-09-09 01:46 UTC"),
            "{expired}"
        );
    }
}
