//! Handshakes between mesh credentials, over loopback sockets.

use std::sync::Arc;

use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PublicKeyData, SanType,
    date_time_ymd,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::provider::sha256;
use crate::{
    Acceptor, Anchor, ClientIdentity, Credentials, Dialer, KeyHash, MeshCredentials, MeshMaterial,
    PemSource, PortKind, ServerCheck, ServerRejection, ServerStream, TlsFiles, was_refused,
};

const SERVER: &str = "spiffe://test.skein/server/1";
const ADMIN: &str = "spiffe://test.skein/admin/2";

/// A root, and the history that leads to it.
struct Root {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    history: String,
    hash: KeyHash,
}

struct Leaf {
    pem: String,
    key: String,
}

impl Root {
    fn new(name: &str, previous: Option<&Self>) -> Self {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self::with(parameters, previous)
    }

    fn with(parameters: CertificateParams, previous: Option<&Self>) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let pem = parameters.self_signed(&key).unwrap().pem();
        let history = previous.map_or_else(
            || pem.clone(),
            |it| it.history.clone() + &parameters.signed_by(&key, &it.issuer).unwrap().pem(),
        );
        Self {
            hash: sha256(key.subject_public_key_info()),
            issuer: Issuer::new(parameters, key),
            pem,
            history,
        }
    }

    /// The root after `count` rotations.
    fn rotated(&self, count: usize) -> Self {
        let first = Self::new("root 1", Some(self));
        (2..=count).fold(first, |root, n| {
            Self::new(&format!("root {n}"), Some(&root))
        })
    }

    fn issue_until(&self, uri: &str, year: i32) -> Leaf {
        let mut parameters = CertificateParams::new(["localhost".to_owned()]).unwrap();
        let uri = SanType::URI(uri.try_into().unwrap());
        parameters.subject_alt_names.push(uri);
        parameters
            .distinguished_name
            .push(DnType::CommonName, "root");
        parameters.not_after = date_time_ymd(year, 1, 1);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Leaf {
            pem: parameters.signed_by(&key, &self.issuer).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }

    fn issue(&self, uri: &str) -> Leaf {
        self.issue_until(uri, 4000)
    }

    fn material<'a>(&'a self, leaf: &'a Leaf) -> MeshMaterial<'a> {
        MeshMaterial {
            certificate: &leaf.pem,
            key: &leaf.key,
            roots: &self.pem,
            history: &self.history,
        }
    }

    fn credentials(&self, uri: &str) -> Arc<MeshCredentials> {
        MeshCredentials::new(self.material(&self.issue(uri))).unwrap()
    }

    fn port(&self) -> Acceptor {
        Acceptor::for_clients(self.credentials(SERVER), None)
    }

    fn enrollment(&self) -> Dialer {
        Dialer::enrollment(Anchor::Fingerprint(self.hash), any()).unwrap()
    }

    /// The files of an ordinary TLS client or server that trusts this root.
    fn files(&self, leaf: Option<&Leaf>) -> TlsFiles {
        let source = |text: &str| PemSource::inline("file", "test", text);
        TlsFiles {
            identity: leaf.map(|leaf| (source(&leaf.pem), source(&leaf.key))),
            trusted_ca: Some(source(&self.pem)),
        }
    }
}

fn any() -> ServerCheck {
    Arc::new(|_| Ok(()))
}

/// Exchanges a byte, and returns the client as the port saw it.
async fn connect(dialer: Dialer, port: &Acceptor) -> std::io::Result<ClientIdentity> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("https://localhost:{}", listener.local_addr()?.port());
    let (port, seen) = (port.clone(), Arc::new(Mutex::new(None)));
    let client = Arc::clone(&seen);
    let serving = tokio::spawn(async move {
        loop {
            let mut stream = ServerStream::accept(listener.accept().await.unwrap().0, &port, || ());
            if stream.read_u8().await.is_ok() {
                *client.lock() = Some(stream.client_identity());
                stream.write_u8(1).await.unwrap();
                stream.flush().await.unwrap();
            }
        }
    });
    let exchange = async {
        let mut stream = dialer.dial(uri.parse().unwrap()).await?;
        stream.write_u8(1).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    let result = exchange.await;
    serving.abort();
    result.map(|_| seen.lock().take().unwrap())
}

async fn rejection(dialer: Dialer, port: &Acceptor) -> ServerRejection {
    let error = connect(dialer, port).await.unwrap_err();
    ServerRejection::find(&error).expect("a rejection").clone()
}

#[tokio::test]
async fn both_sides_learn_the_peer_and_the_check_can_reject_a_server() {
    let root = Root::new("root", None);
    let hash = root.hash;
    let check: ServerCheck = Arc::new(move |server| match &*server.uri {
        SERVER if server.root_hash == hash => Ok(()),
        other => Err(format!("{other} is not a server")),
    });
    let leaf = root.issue(ADMIN);
    let dialer = Dialer::mesh(MeshCredentials::new(root.material(&leaf)).unwrap(), check);
    let client = connect(dialer.clone(), &root.port()).await.unwrap();
    let certificate = client.certificate().unwrap();
    let key = KeyPair::from_pem(&leaf.key).unwrap();
    let key_hash: KeyHash = sha256(key.subject_public_key_info());
    assert_eq!((&*certificate.uri, certificate.key_hash), (ADMIN, key_hash));
    assert_eq!(client.common_name(), None, "it must not name a user");

    let impostor = Acceptor::for_clients(root.credentials(ADMIN), None);
    let expected = ServerRejection::Check(format!("{ADMIN} is not a server"));
    assert_eq!(rejection(dialer, &impostor).await, expected);
}

#[tokio::test]
async fn an_old_root_or_its_fingerprint_leads_to_the_present_one() {
    let old = Root::new("root", None);
    let new = old.rotated(15);
    let anonymous = connect(old.enrollment(), &new.port()).await.unwrap();
    assert!(anonymous.is_mesh_tls() && anonymous.certificate().is_none());
    let from_roots = Dialer::enrollment(Anchor::Roots(old.pem.clone()), any()).unwrap();
    connect(from_roots, &new.port()).await.unwrap();

    // A lagging server accepts a certificate under the new root.
    let both = new.pem.clone() + &old.pem;
    let leaf = new.issue(SERVER);
    let material = MeshMaterial {
        roots: &both,
        ..new.material(&leaf)
    };
    let ahead = MeshCredentials::new(material).unwrap();
    let dialer = Dialer::mesh(ahead.clone(), any());
    let client = connect(dialer.clone(), &old.port()).await.unwrap();
    assert_eq!(client.certificate().unwrap().root_hash, old.hash);
    let client = connect(dialer, &Acceptor::for_peers(ahead, None)).await;
    assert_eq!(client.unwrap().certificate().unwrap().root_hash, new.hash);

    // The history does not lead back: a dropped root stays dropped.
    let stale = Dialer::mesh(old.credentials(ADMIN), any());
    let error = connect(stale, &new.port()).await.unwrap_err().to_string();
    assert!(was_refused(&error) && error.contains("renewed"), "{error}");
    let rejected = rejection(new.enrollment(), &old.port()).await;
    assert_eq!(rejected, ServerRejection::Untrusted);
}

#[tokio::test]
async fn a_history_counts_only_if_a_trusted_ca_signed_it() {
    let root = Root::new("root", None);
    // Another mesh, whose first root has the same name, sends the trusted root along.
    let mut foreign = Root::new("root", None).rotated(1);
    foreign.history = root.pem.clone() + &foreign.history;
    // A certificate of the mesh that is not a CA's signs another.
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::ExplicitNoCa;
    let mut leaf = Root::with(parameters, Some(&root));
    leaf.pem = root.pem.clone();
    for port in [foreign.port(), leaf.port(), leaf.rotated(1).port()] {
        let rejected = rejection(root.enrollment(), &port).await;
        assert_eq!(rejected, ServerRejection::Untrusted);
    }
}

#[tokio::test]
async fn an_expired_certificate_loads_and_is_replaced_in_use() {
    let root = Root::new("root", None);
    let expired = MeshCredentials::new(root.material(&root.issue_until(SERVER, 2001))).unwrap();
    let port = Acceptor::for_clients(expired.clone(), None);
    let admin = Dialer::mesh(root.credentials(ADMIN), any());
    let not_after = expired.expires();
    let rejected = rejection(admin.clone(), &port).await;
    assert_eq!(rejected, ServerRejection::Expired { not_after });
    connect(root.enrollment(), &port).await.unwrap();
    let as_client = Dialer::mesh(expired.clone(), any());
    let error = connect(as_client.clone(), &root.port()).await.unwrap_err();
    assert!(error.to_string().contains("check the clocks"), "{error}");

    let leaf = root.issue(SERVER);
    expired.replace(root.material(&leaf)).unwrap();
    let mismatched = MeshMaterial {
        key: &root.issue(SERVER).key,
        ..root.material(&leaf)
    };
    assert!(expired.replace(mismatched).is_err());
    connect(admin, &port).await.unwrap();
    connect(as_client, &root.port()).await.unwrap();
}

#[tokio::test]
async fn a_server_that_dies_later_is_not_reported_as_a_failed_handshake() {
    let root = Root::new("root", None);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("https://{}", listener.local_addr().unwrap());
    let serve = async {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = ServerStream::accept(stream, &root.port(), || ());
        stream.write_u8(1).await.unwrap();
        stream.flush().await.unwrap();
    };
    let (stream, ()) = tokio::join!(root.enrollment().dial(uri.parse().unwrap()), serve);
    let mut stream = stream.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 1);
    let error = stream.read_u8().await.unwrap_err();
    assert_eq!(error.to_string(), "the server closed the connection");
}

#[tokio::test]
async fn ordinary_clients_work_with_a_recent_root() {
    let old = Root::new("root", None);
    let new = old.rotated(4);
    let leaf = new.issue(ADMIN);
    for root in [&old, &new] {
        let dialer = Dialer::tls(root.files(Some(&leaf))).unwrap();
        let client = connect(dialer, &new.port()).await.unwrap();
        assert_eq!(client.certificate().unwrap().uri, ADMIN);
    }
}

#[tokio::test]
async fn only_the_peer_port_requires_a_certificate_and_plaintext_is_opt_in() {
    let root = Root::new("root", None);
    let peers = Acceptor::for_peers(root.credentials(SERVER), None);
    let error = connect(root.enrollment(), &peers).await.unwrap_err();
    assert!(was_refused(&error.to_string()), "{error}");
    assert!(connect(Dialer::plain(), &root.port()).await.is_err());
    let both = root.port().with_plaintext();
    assert!(!connect(Dialer::plain(), &both).await.unwrap().is_tls());
    assert!(connect(root.enrollment(), &both).await.unwrap().is_tls());
}

#[tokio::test]
async fn certificate_files_and_mesh_credentials_share_a_port() {
    let (root, company) = (Root::new("root", None), Root::new("company", None));
    let files = company.files(Some(&company.issue(SERVER)));
    let credentials = Credentials::load(files.clone(), PortKind::Clients).unwrap();
    let port = Acceptor::for_clients(root.credentials(SERVER), Some(credentials.clone()));
    let dial = |files| Dialer::tls(files).unwrap();

    let client = connect(dial(files.clone()), &port).await.unwrap();
    assert!(client.has_file_certificate() && !client.is_mesh_tls());
    assert_eq!(
        (client.common_name(), client.certificate()),
        (Some("root"), None)
    );
    assert!(connect(dial(company.files(None)), &port).await.is_err());
    let client = connect(dial(company.files(Some(&root.issue(ADMIN)))), &port).await;
    assert_eq!(client.unwrap().certificate().unwrap().uri, ADMIN);

    let mesh = Dialer::mesh(root.credentials(SERVER), any());
    let either = |is_allowed| {
        mesh.clone()
            .with_fallback(dial(files.clone()), move || is_allowed)
    };
    assert!(connect(either(true), &port).await.unwrap().is_mesh_tls());
    let only_files = Acceptor::files(credentials);
    assert!(
        !connect(either(true), &only_files)
            .await
            .unwrap()
            .is_mesh_tls()
    );
    assert_eq!(
        rejection(either(false), &only_files).await,
        ServerRejection::Untrusted
    );
}

#[tokio::test]
async fn a_client_that_has_hung_up_gets_no_server_hello() {
    let root = Root::new("root", None);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, dialer) = (listener.local_addr().unwrap(), root.enrollment());
    let mut hello = Vec::with_capacity(1 << 14);
    let record = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_buf(&mut hello).await.unwrap();
    };
    let uri = format!("https://{address}").parse().unwrap();
    drop(tokio::join!(dialer.dial(uri), record));

    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(&hello).await.unwrap();
    client.shutdown().await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    let mut stream = ServerStream::accept(stream, &root.port(), || ());
    stream.read_u8().await.unwrap_err();
    client.read_u8().await.unwrap_err();
}
