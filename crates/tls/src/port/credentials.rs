//! The certificates of one port, in force and on disk.
//!
//! Owns what is in force: new handshakes take it, connections that stand keep what they began with.
//! The files are looked at again and again; new ones that cannot be used change nothing but the
//! standing. Never decides what to do about an expired certificate.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::ServerName;
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig};
use tokio::net::TcpStream;

use crate::load::material::{Material, check_peer, provider};
use crate::load::pem_contents::Purpose;
use crate::load::reload::{Reloadable, Source};
use crate::port::dialer::client_config;
use crate::port::handshake_limit::HandshakeLimit;
use crate::port::server_stream::ServerStream;
use crate::source::{Contents, LoadError, TlsFiles};
use crate::verify::ca::{ClientVerifier, ExpectedNames};

/// How often the files are looked at.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// What a port's certificates are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortKind {
    /// A port for clients, who speak HTTP/1.1 or HTTP/2. With a trusted CA, a client must show a
    /// certificate of it.
    Clients,
    /// A port for other nodes, and calls to theirs: both sides show a certificate and check the
    /// other's. They call this one at this address.
    Peers(IpAddr),
}

/// How the certificates of a port stand.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateStatus {
    /// The last second of the certificate in force, since the Unix epoch.
    pub expires: u64,
    /// How often new files came into force.
    pub reloads: u64,
    /// Why those on disk are not in force, if so.
    pub reload_error: Option<LoadError>,
}

/// The certificates of one port.
pub struct Credentials {
    port: Reloadable<Port>,
    handshakes: Arc<HandshakeLimit>,
}

/// Where the certificates of a port come from.
struct Port {
    files: TlsFiles,
    /// The host by which other nodes call this port; `None` on a port for clients.
    peer_host: Option<ServerName<'static>>,
}

/// What the files make.
struct Loaded {
    server: Arc<ServerConfig>,
    client: Option<Arc<ClientConfig>>,
    expires: u64,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Not the state: it has the private key.
        let Port { files, peer_host } = &self.port.source;
        write!(f, "Credentials({peer_host:?}, {files:?})")
    }
}

impl Credentials {
    /// Reads and checks `files`, which must have a certificate of one's own, and for
    /// [`PortKind::Peers`] a trusted CA.
    ///
    /// # Errors
    /// [`LoadError`] names the file, what is wrong with it, and what helps.
    ///
    /// # Panics
    /// Without those files: whoever takes the settings checks that they are given.
    pub fn load(files: TlsFiles, purpose: PortKind) -> Result<Arc<Self>, LoadError> {
        let peer_host = match purpose {
            PortKind::Clients => None,
            PortKind::Peers(address) => Some(ServerName::IpAddress(address.into())),
        };
        Self::load_port(Port { files, peer_host })
    }

    /// Like [`Credentials::load`] with [`PortKind::Peers`], for a node that the others call by `host`: a DNS
    /// name, or an IP address without brackets.
    ///
    /// # Errors
    /// As for [`Credentials::load`], and if no certificate can be valid for `host`.
    ///
    /// # Panics
    /// As for [`Credentials::load`].
    pub fn load_for_peers(files: TlsFiles, host: &str) -> Result<Arc<Self>, LoadError> {
        let peer_host = ServerName::try_from(host.to_owned()).map_err(|_| {
            let own = files.identity.as_ref();
            let (certificate, _) = own.expect("the caller checks that a certificate is given");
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
            handshakes: Arc::default(),
        }))
    }

    /// Whether every client must present a certificate from a trusted CA.
    pub fn verifies_clients(&self) -> bool {
        self.files().trusted_ca.is_some()
    }

    /// A connection that somebody opened; its handshake goes on as it is read or written.
    /// `stranger` is called once if it comes to nothing and was more than a look whether somebody
    /// is here.
    pub fn accept(
        &self,
        stream: TcpStream,
        on_failure: impl FnOnce() + Send + 'static,
    ) -> ServerStream {
        let config = Arc::clone(&self.port.current().server);
        // Without an address it is gone already.
        let from = stream.peer_addr().ok();
        let permit = from.and_then(|from| self.handshakes.try_acquire(from.ip()));
        ServerStream::tls(stream, config, permit, Box::new(on_failure))
    }

    /// How they stand.
    pub fn status(&self) -> CertificateStatus {
        let (reloads, reload_error) = self.port.reload_status();
        CertificateStatus {
            expires: self.port.current().expires,
            reloads,
            reload_error,
        }
    }

    /// Looks at the files from time to time, for as long as it is polled.
    pub async fn watch_files(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let credentials = Arc::clone(&self);
            // A file system that hangs must not hold a thread of the runtime.
            let reloaded = tokio::task::spawn_blocking(move || credentials.reload());
            // Only a panic ends it otherwise, and the next look may do better.
            let _ = reloaded.await;
        }
    }

    /// Looks at the files once.
    pub(crate) fn reload(&self) {
        self.port.reload();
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

    fn describe(&self) -> String {
        FileNames(&self.files).to_string()
    }
}

/// The names of the files, for a line in the log.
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

/// Now, in seconds since the Unix epoch.
pub(crate) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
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
    let own = material
        .identity
        .expect("settings without a certificate of one's own make no port");
    let client = match peer_host {
        None => None,
        Some(host) => {
            let roots = material.roots.as_ref();
            let roots = roots.expect("settings without a CA make no port for peers");
            check_peer(files, &own, roots, host, now)?;
            Some(client_config(Arc::clone(roots), Some(&own)))
        }
    };
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has the suites of these versions");
    let builder = match (&files.trusted_ca, &material.roots) {
        (Some(file), Some(roots)) => {
            let clients =
                ClientVerifier::new(file, Arc::clone(roots), ExpectedNames::any(), false)?;
            builder.with_client_cert_verifier(Arc::new(clients))
        }
        _ => builder.with_no_client_auth(),
    };
    let mut server = builder.with_cert_resolver(own.resolver());
    server.alpn_protocols = match peer_host {
        None => vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()],
        Some(_) => vec![b"h2".to_vec()],
    };
    // Nothing is resumed: each handshake checks the certificates anew, by the CA of now.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    Ok(Loaded {
        server: Arc::new(server),
        client: client.map(Arc::new),
        expires: own.not_after,
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rcgen::{CertificateParams, KeyPair};

    use super::*;
    use crate::source::PemSource;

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
    fn a_pair_may_arrive_in_two_steps_and_a_lasting_fault_is_told() {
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
        assert_eq!(
            status().reload_error,
            None,
            "the other one may be on its way"
        );
        write("a.crt", &other_certificate);
        credentials.reload();
        assert_eq!((status().reloads, status().reload_error), (1, None));

        write("a.key", &key);
        credentials.reload();
        credentials.reload();
        let error = status().reload_error.unwrap().to_string();
        assert!(
            error.starts_with("--key ") && error.contains("not the key"),
            "{error}"
        );
        assert_eq!(status().reloads, 1);
        write("a.key", &other_key);
        credentials.reload();
        assert_eq!((status().reloads, status().reload_error), (1, None));
    }

    #[test]
    fn nothing_private_is_shown() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = pair();
        std::fs::write(dir.path().join("a.crt"), certificate).unwrap();
        std::fs::write(dir.path().join("a.key"), &key).unwrap();
        let credentials = Credentials::load(files(dir.path()), PortKind::Clients).unwrap();
        let shown = format!("{credentials:?}");
        let line = key.lines().nth(1).unwrap();
        assert!(shown.contains("a.key") && !shown.contains(line), "{shown}");
    }

    /// Files with a self-signed certificate for `localhost` and the user `root`, which is its own CA.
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
    async fn learned_name(port: &Credentials, client: TlsFiles) -> Option<String> {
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
            let mut stream = port.accept(listener.accept().await.unwrap().0, || ());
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
    async fn one_handshake_too_many_is_closed_and_counted() {
        use std::sync::atomic::{AtomicUsize, Ordering};
        use tokio::io::AsyncReadExt;

        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = pair();
        std::fs::write(dir.path().join("a.crt"), certificate).unwrap();
        std::fs::write(dir.path().join("a.key"), key).unwrap();
        let credentials = Credentials::load(files(dir.path()), PortKind::Clients).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let failures = Arc::<AtomicUsize>::default();
        let accept = async || {
            let client = TcpStream::connect(address).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            let counted = Arc::clone(&failures);
            let stream = credentials.accept(stream, move || {
                counted.fetch_add(1, Ordering::Relaxed);
            });
            (client, stream)
        };
        let started = accept().await;
        // As many as there may be, without as many descriptors.
        let here = address.ip();
        let others: Vec<_> =
            std::iter::from_fn(|| credentials.handshakes.try_acquire(here)).collect();
        let (mut client, stream) = accept().await;
        assert_eq!(failures.load(Ordering::Relaxed), 1);
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0, "it is closed");
        drop(stream);
        // Where one ends another may begin.
        drop(started);
        let _next = accept().await;
        assert_eq!(failures.load(Ordering::Relaxed), 1);
        drop(others);
    }
}
