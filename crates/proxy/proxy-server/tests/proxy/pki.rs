//! Certificates in files, and independent TLS peers built on tokio-rustls.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::CertificateParams;
use tempfile::TempDir;
use testkit::Ca;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::{CryptoProvider, SupportedKxGroup, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::harness::{Client, TIMEOUT};

/// The client side of a TLS connection.
pub(crate) type Tls = TlsStream<TcpStream>;

/// A CA, and a directory for the certificates that it issues.
pub(crate) struct Authority {
    issuer: Ca,
    directory: TempDir,
}

/// A certificate and its key, in files.
#[derive(Clone)]
pub(crate) struct Pair {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let (issuer, directory) = (Ca::new("ca"), tempfile::tempdir().unwrap());
        std::fs::write(directory.path().join("ca.pem"), issuer.pem()).unwrap();
        Self { issuer, directory }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// The path of the CA certificate.
    pub(crate) fn ca(&self) -> PathBuf {
        self.path().join("ca.pem")
    }

    /// Issues a certificate for `names` into `FILE.crt` and `FILE.key`.
    pub(crate) fn issue(&self, file: &str, names: &[&str]) -> Pair {
        self.issue_with(file, names, |_| {})
    }

    /// Issues a certificate that has expired.
    pub(crate) fn issue_expired(&self, file: &str, names: &[&str]) -> Pair {
        self.issue_with(file, names, testkit::expire)
    }

    pub(crate) fn issue_with(
        &self,
        file: &str,
        names: &[&str],
        change: impl FnOnce(&mut CertificateParams),
    ) -> Pair {
        let issued = self.issuer.issue(names, change);
        let pair = Pair {
            certificate: self.path().join(format!("{file}.crt")),
            key: self.path().join(format!("{file}.key")),
        };
        std::fs::write(&pair.key, issued.key).unwrap();
        std::fs::write(&pair.certificate, issued.certificate).unwrap();
        pair
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(self.ca()).unwrap() {
            roots.add(certificate.unwrap()).unwrap();
        }
        roots
    }

    /// A client that trusts this CA and presents `own`.
    pub(crate) fn client(&self, own: Option<&Pair>) -> ClientConfig {
        self.client_config(own, &[&TLS13, &TLS12], aws_lc_rs::default_provider())
    }

    /// A client that supports only TLS 1.2.
    pub(crate) fn tls12_client(&self) -> ClientConfig {
        self.client_config(None, &[&TLS12], aws_lc_rs::default_provider())
    }

    /// A client that supports only this key exchange group.
    pub(crate) fn client_with_key_exchange(
        &self,
        group: &'static dyn SupportedKxGroup,
    ) -> ClientConfig {
        let provider = CryptoProvider {
            kx_groups: vec![group],
            ..aws_lc_rs::default_provider()
        };
        self.client_config(None, &[&TLS13], provider)
    }

    fn client_config(
        &self,
        own: Option<&Pair>,
        versions: &[&'static SupportedProtocolVersion],
        provider: CryptoProvider,
    ) -> ClientConfig {
        let builder = ClientConfig::builder_with_provider(provider.into())
            .with_protocol_versions(versions)
            .unwrap()
            .with_root_certificates(self.roots());
        match own {
            Some(own) => {
                let (chain, key) = own.read();
                builder.with_client_auth_cert(chain, key).unwrap()
            }
            None => builder.with_no_client_auth(),
        }
    }

    /// A server that presents `own` and offers these ALPN protocols.
    pub(crate) fn server_with_alpn(&self, own: &Pair, alpn: &[&str]) -> TlsAcceptor {
        let mut config = ServerConfig::clone(self.server(own, false).config());
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Arc::new(config).into()
    }

    /// A server that supports only TLS 1.2.
    pub(crate) fn tls12_server(&self, own: &Pair) -> TlsAcceptor {
        let builder = ServerConfig::builder_with_provider(aws_lc_rs::default_provider().into());
        let builder = builder.with_protocol_versions(&[&TLS12]).unwrap();
        let (chain, key) = own.read();
        let config = builder.with_no_client_auth().with_single_cert(chain, key);
        Arc::new(config.unwrap()).into()
    }

    /// A server that presents `own`, and may require a client certificate from this CA.
    pub(crate) fn server(&self, own: &Pair, requires_client_certificate: bool) -> TlsAcceptor {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder = ServerConfig::builder_with_provider(provider.clone());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let builder = if requires_client_certificate {
            let roots = self.roots().into();
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
            builder.with_client_cert_verifier(verifier.unwrap())
        } else {
            builder.with_no_client_auth()
        };
        let (chain, key) = own.read();
        let config = builder.with_single_cert(chain, key).unwrap();
        Arc::new(config).into()
    }
}

impl Pair {
    pub(crate) fn read(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let chain = CertificateDer::pem_file_iter(&self.certificate).unwrap();
        let key = PrivateKeyDer::from_pem_file(&self.key).unwrap();
        (chain.map(Result::unwrap).collect(), key)
    }

    /// Formats it as an entry of `certificates`.
    pub(crate) fn yaml(&self) -> String {
        format!(
            "{{ certificate_chain: {}, private_key: {} }}",
            self.certificate.display(),
            self.key.display()
        )
    }
}

/// Opens a TLS connection with this server name.
pub(crate) async fn try_connect(
    config: impl Into<Arc<ClientConfig>>,
    address: SocketAddr,
    name: &str,
) -> std::io::Result<Tls> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let connect = TlsConnector::from(config.into()).connect(name, stream);
    timeout(TIMEOUT, connect)
        .await
        .expect("a handshake in time")
}

/// A client on a TLS connection.
pub(crate) async fn connect(
    config: impl Into<Arc<ClientConfig>>,
    address: SocketAddr,
    name: &str,
) -> Client<Tls> {
    Client::on(try_connect(config, address, name).await.unwrap())
}

/// The certificate that the server presented.
pub(crate) fn presented_certificate(client: &Client<Tls>) -> CertificateDer<'static> {
    let (_, session) = client.stream.get_ref();
    session.peer_certificates().unwrap()[0].clone()
}
