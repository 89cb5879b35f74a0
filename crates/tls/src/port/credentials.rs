//! The certificates of one of the node's ports, with hot reload.
//!
//! New handshakes use the active certificates; established connections keep theirs. The files are
//! polled, and invalid ones only change the status. The caller decides what to do about an expired
//! certificate.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::server::{NoServerSessionStorage, ResolvesServerCertUsingSni};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::clock::now;
use crate::load::material::{LocalCertificate, Material, check_peer};
use crate::load::pem_contents::Purpose;
use crate::load::reload::{Reloadable, Source};
use crate::provider::provider;
use crate::source::{Contents, LoadError, TlsFiles};
use crate::verify::ca::{ClientVerifier, ExpectedNames, ServerVerifier};

/// How often certificate files are checked for changes.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The kind of port that the certificates are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortKind {
    /// A port for HTTP/1.1 and HTTP/2 clients. With a trusted CA, clients must present a
    /// certificate signed by it.
    Clients,
    /// The peer port, which other nodes reach at this address, and connections to theirs. Both
    /// sides present and verify a certificate.
    Peers(IpAddr),
}

/// The status of a port's certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateStatus {
    /// When the active certificate expires, in seconds since the Unix epoch.
    pub expires: u64,
    /// The number of successful reloads.
    pub reloads: u64,
    /// Why the files on disk were rejected, if they were.
    pub reload_error: Option<LoadError>,
}

/// The certificates of one port.
pub struct Credentials {
    port: Reloadable<Port>,
}

/// The source of a port's certificates.
struct Port {
    files: TlsFiles,
    /// The host that other nodes use for this port; `None` on a client port.
    peer_host: Option<ServerName<'static>>,
}

/// The configs built from the files.
struct Loaded {
    server: Arc<ServerConfig>,
    client: Option<Arc<ClientConfig>>,
    client_verifier: Option<Arc<ClientVerifier>>,
    expires: u64,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The loaded config is omitted because it contains the private key.
        let Port { files, peer_host } = &self.port.source;
        write!(f, "Credentials({peer_host:?}, {files:?})")
    }
}

impl Credentials {
    /// Reads and validates `files`, which for [`PortKind::Peers`] must all be set. A trusted CA
    /// alone is of use only on a port that has a mesh certificate.
    ///
    /// # Errors
    /// [`LoadError`] names the file, the cause and the remedy.
    ///
    /// # Panics
    /// If a required file is not set. The caller validates the options first.
    pub fn load(files: TlsFiles, purpose: PortKind) -> Result<Arc<Self>, LoadError> {
        let peer_host = match purpose {
            PortKind::Clients => None,
            PortKind::Peers(address) => Some(ServerName::IpAddress(address.into())),
        };
        Self::load_port(Port { files, peer_host })
    }

    /// Like [`Credentials::load`] with [`PortKind::Peers`], for a node that peers reach at `host`:
    /// a DNS name, or an IP address without brackets.
    ///
    /// # Errors
    /// As for [`Credentials::load`], and if no certificate can be valid for `host`.
    ///
    /// # Panics
    /// As for [`Credentials::load`].
    pub fn load_for_peers(files: TlsFiles, host: &str) -> Result<Arc<Self>, LoadError> {
        let peer_host = ServerName::try_from(host.to_owned()).map_err(|_| {
            let identity = files.identity.as_ref();
            let (certificate, _) = identity.expect("the caller checks that a certificate is given");
            certificate.error(
                format!("no certificate can be valid for {host:?}"),
                "advertise a DNS name or an IP address to peers",
            )
        })?;
        let peer_host = Some(peer_host);
        Self::load_port(Port { files, peer_host })
    }

    fn load_port(port: Port) -> Result<Arc<Self>, LoadError> {
        Ok(Arc::new(Self {
            port: Reloadable::load(port)?,
        }))
    }

    /// Whether the files include a certificate. Without one, the status has no expiry.
    pub fn has_certificate(&self) -> bool {
        self.files().identity.is_some()
    }

    /// Whether every client must present a certificate from a trusted CA.
    pub fn verifies_clients(&self) -> bool {
        self.files().trusted_ca.is_some()
    }

    /// The current status.
    pub fn status(&self) -> CertificateStatus {
        let (reloads, reload_error) = self.port.reload_status();
        CertificateStatus {
            expires: self.port.current().expires,
            reloads,
            reload_error,
        }
    }

    /// Reloads the files periodically, for as long as the future is polled.
    pub async fn watch_files(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let credentials = Arc::clone(&self);
            // A hung file system must not block a runtime thread.
            let reloaded = tokio::task::spawn_blocking(move || credentials.reload());
            // It only fails on a panic, and the next attempt may succeed.
            let _ = reloaded.await;
        }
    }

    /// Rereads the files once.
    pub(crate) fn reload(&self) {
        self.port.reload();
    }

    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.port.current().server)
    }

    pub(crate) fn client_verifier(&self) -> Option<Arc<ClientVerifier>> {
        self.port.current().client_verifier.clone()
    }

    pub(crate) fn client(&self) -> Option<Arc<ClientConfig>> {
        self.port.current().client.clone()
    }

    pub(crate) fn files(&self) -> &TlsFiles {
        &self.port.source.files
    }
}

impl Source for Port {
    type Contents = Contents;
    type Loaded = Loaded;

    fn read(&self) -> Result<Contents, LoadError> {
        Contents::read(&self.files)
    }

    fn build(
        &self,
        contents: &Contents,
        _: Option<(&Contents, &Loaded)>,
    ) -> Result<Loaded, LoadError> {
        build(&self.files, contents, self.peer_host.as_ref())
    }

    fn describe(&self, _: &Self::Contents, _: &Self::Contents) -> String {
        FileNames(&self.files).to_string()
    }
}

/// Formats the file names for the log.
struct FileNames<'a>(&'a TlsFiles);

impl fmt::Display for FileNames<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((certificate, key)) = &self.0.identity {
            write!(f, "{certificate} {key}")?;
        }
        match &self.0.trusted_ca {
            Some(ca) => write!(f, " {ca}"),
            None => Ok(()),
        }
    }
}

fn build(
    files: &TlsFiles,
    contents: &Contents,
    peer_host: Option<&ServerName<'_>>,
) -> Result<Loaded, LoadError> {
    let now = now();
    let purposes: &[Purpose] = match peer_host {
        None => &[Purpose::Clients],
        Some(_) => &[Purpose::Clients, Purpose::Servers],
    };
    let material = Material::load(files, contents, purposes, now)?;
    let identity = material.identity.as_ref();
    let client = match peer_host {
        None => None,
        Some(host) => {
            let roots = material.roots.as_ref();
            let roots = roots.expect("a TLS peer port always has a CA");
            let identity = identity.expect("a TLS peer port always has a certificate");
            check_peer(files, identity, roots, host, now)?;
            Some(client_config(Arc::clone(roots), Some(identity)))
        }
    };
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions");
    let client_verifier = match (&files.trusted_ca, &material.roots) {
        (Some(file), Some(roots)) => {
            let names = ExpectedNames::any();
            Some(Arc::new(ClientVerifier::new(
                file,
                Arc::clone(roots),
                names,
                false,
            )?))
        }
        _ => None,
    };
    let builder = match &client_verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier.clone()),
        None => builder.with_no_client_auth(),
    };
    let mut server = match identity {
        Some(identity) => builder.with_cert_resolver(identity.resolver()),
        None => builder.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new())),
    };
    server.alpn_protocols = application_protocols(peer_host.is_some());
    // No resumption: every handshake verifies the certificates against the current CA.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    Ok(Loaded {
        server: Arc::new(server),
        client: client.map(Arc::new),
        client_verifier,
        expires: identity.map_or(0, |it| it.not_after),
    })
}

/// The ALPN names that a port offers.
pub(crate) fn application_protocols(is_for_peers: bool) -> Vec<Vec<u8>> {
    if is_for_peers {
        vec![b"h2".to_vec()]
    } else {
        vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()]
    }
}

/// Builds the rustls config for connections to a node's ports.
pub(crate) fn client_config(
    roots: Arc<RootCertStore>,
    identity: Option<&LocalCertificate>,
) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier::new(
            roots,
            ExpectedNames::any(),
        )));
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(identity.resolver()),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    // Every handshake verifies the certificates again.
    config.resumption = Resumption::disabled();
    config
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rcgen::{CertificateParams, KeyPair};
    use tokio::net::TcpStream;

    use super::*;
    use crate::source::PemSource;
    use crate::{Acceptor, ServerStream};

    /// A new certificate and its key, in PEM.
    fn pair() -> (String, String) {
        let parameters = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.self_signed(&key).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    fn files(dir: &Path) -> TlsFiles {
        let named = |setting, name: &str| PemSource::new(setting, dir.join(name));
        TlsFiles {
            identity: Some((named("--cert", "a.crt"), named("--key", "a.key"))),
            trusted_ca: None,
        }
    }

    #[test]
    fn a_pair_may_be_replaced_in_two_steps_and_a_persistent_error_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        let (certificate, key) = pair();
        write("a.crt", &certificate);
        write("a.key", &key);
        let credentials = Credentials::load(files(dir.path()), PortKind::Clients).unwrap();
        let status = || credentials.status();
        credentials.reload();
        assert_eq!((status().reloads, status().reload_error), (0, None));

        let (other_certificate, other_key) = pair();
        write("a.key", &other_key);
        credentials.reload();
        assert_eq!(status().reload_error, None, "the certificate may follow");
        write("a.crt", &other_certificate);
        credentials.reload();
        assert_eq!((status().reloads, status().reload_error), (1, None));

        write("a.key", &key);
        credentials.reload();
        credentials.reload();
        let error = status().reload_error.unwrap().to_string();
        assert!(
            error.starts_with("--key ") && error.contains("does not match"),
            "{error}"
        );
        assert_eq!(status().reloads, 1);
        write("a.key", &other_key);
        credentials.reload();
        assert_eq!((status().reloads, status().reload_error), (1, None));
    }

    #[test]
    fn debug_output_omits_the_private_key() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = pair();
        std::fs::write(dir.path().join("a.crt"), certificate).unwrap();
        std::fs::write(dir.path().join("a.key"), &key).unwrap();
        let credentials = Credentials::load(files(dir.path()), PortKind::Clients).unwrap();
        let shown = format!("{credentials:?}");
        let line = key.lines().nth(1).unwrap();
        assert!(shown.contains("a.key") && !shown.contains(line), "{shown}");
    }

    /// Files with a self-signed certificate for `localhost` and the user `root`, which is its own
    /// CA.
    fn self_trusting(dir: &Path) -> TlsFiles {
        let mut parameters = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        parameters
            .distinguished_name
            .push(rcgen::DnType::CommonName, "root");
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.self_signed(&key).unwrap();
        std::fs::write(dir.join("a.crt"), certificate.pem()).unwrap();
        std::fs::write(dir.join("a.key"), key.serialize_pem()).unwrap();
        TlsFiles {
            trusted_ca: Some(PemSource::new("--cacert", dir.join("a.crt"))),
            ..files(dir)
        }
    }

    /// The Common Name that a port learns from a client that dials it by DNS name.
    async fn learned_name(port: &Arc<Credentials>, client: TlsFiles) -> Option<String> {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let uri = format!(
            "https://localhost:{}",
            listener.local_addr().unwrap().port()
        );
        let dial = async {
            let dialer = crate::Dialer::tls(client).unwrap();
            let mut stream = dialer.dial(uri.parse().unwrap()).await.unwrap();
            // The port may have refused the certificate already.
            let _ = stream.write_all(b"x").await;
            let _ = stream.flush().await;
            let _ = stream.read(&mut [0]).await;
        };
        let accept = async {
            let (port, (stream, _)) = (
                Acceptor::files(port.clone()),
                listener.accept().await.unwrap(),
            );
            let mut stream = ServerStream::accept(stream, &port, || ());
            let identity = stream.client_identity();
            assert_eq!(identity.common_name(), None);
            let _ = stream.read(&mut [0]).await;
            identity.common_name().map(str::to_owned)
        };
        tokio::join!(accept, dial).0
    }

    #[tokio::test]
    async fn only_a_verified_certificate_names_the_client() {
        let [dir, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let trusted = self_trusting(dir.path());
        let verifying = Credentials::load(trusted.clone(), PortKind::Clients).unwrap();
        let name = learned_name(&verifying, trusted.clone()).await;
        assert_eq!(name.as_deref(), Some("root"));
        let untrusted = TlsFiles {
            identity: self_trusting(other.path()).identity,
            ..trusted.clone()
        };
        assert_eq!(learned_name(&verifying, untrusted).await, None);
        let open = Credentials::load(files(dir.path()), PortKind::Clients).unwrap();
        assert_eq!(learned_name(&open, trusted).await, None);
        assert!(verifying.verifies_clients() && !open.verifies_clients());
    }

    #[test]
    fn a_peer_certificate_must_be_valid_for_the_advertised_host() {
        let dir = tempfile::tempdir().unwrap();
        let files = self_trusting(dir.path());
        Credentials::load_for_peers(files.clone(), "localhost").unwrap();
        for host in ["b.example", "127.0.0.1", "::1", "not a host"] {
            let error = Credentials::load_for_peers(files.clone(), host).unwrap_err();
            assert!(error.to_string().contains(host), "{error}");
        }
    }

    #[tokio::test]
    async fn a_handshake_over_the_limit_is_closed_and_counted() {
        use std::sync::atomic::{AtomicUsize, Ordering};
        use tokio::io::AsyncReadExt;

        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = pair();
        std::fs::write(dir.path().join("a.crt"), certificate).unwrap();
        std::fs::write(dir.path().join("a.key"), key).unwrap();
        let credentials = Credentials::load(files(dir.path()), PortKind::Clients).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let port = Acceptor::files(credentials);
        let failures = Arc::<AtomicUsize>::default();
        let accept = async || {
            let client = TcpStream::connect(address).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            let counted = Arc::clone(&failures);
            let stream = ServerStream::accept(stream, &port, move || {
                counted.fetch_add(1, Ordering::Relaxed);
            });
            (client, stream)
        };
        let started = accept().await;
        // Take all remaining permits without opening that many sockets.
        let here = address.ip();
        let others: Vec<_> = std::iter::from_fn(|| port.permit(here)).collect();
        let (mut client, stream) = accept().await;
        assert_eq!(failures.load(Ordering::Relaxed), 1);
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0, "it is closed");
        drop(stream);
        // A released permit can be used again.
        drop(started);
        let _next = accept().await;
        assert_eq!(failures.load(Ordering::Relaxed), 1);
        drop(others);
    }
}
