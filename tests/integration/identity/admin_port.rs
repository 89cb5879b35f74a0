//! Open connections of the admin port during a rotation of the root.

use std::path::Path;

use h2::client::SendRequest;
use hyper::{Request, Uri};
use tls::{Dialer, PemSource, TlsFiles};
use tokio::runtime::Runtime;

use crate::harness::{Node, SecureMesh, until};

struct Connection {
    client: SendRequest<bytes::Bytes>,
    origin: String,
}

impl Connection {
    async fn open(node: &Node, credentials: &Path, has_certificate: bool) -> Self {
        let file = |name| PemSource::new(name, credentials.join(name));
        let files = TlsFiles {
            identity: has_certificate.then(|| (file("cert.pem"), file("key.pem"))),
            trusted_ca: Some(file("ca.pem")),
        };
        let origin = format!("https://{}", node.address(9901));
        let dialer = Dialer::tls(files).unwrap();
        let stream = dialer.dial(origin.parse::<Uri>().unwrap()).await.unwrap();
        let (client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        Self { client, origin }
    }

    /// The status, or `None` if the connection is closed.
    async fn get(&self, path: &str) -> Option<u16> {
        let request = Request::get(format!("{}{path}", self.origin)).body(());
        let mut client = self.client.clone().ready().await.ok()?;
        let (response, _) = client.send_request(request.unwrap(), true).ok()?;
        Some(response.await.ok()?.status().as_u16())
    }
}

#[test]
fn dropping_a_root_closes_only_the_connections_that_it_vouched_for() {
    let (mut mesh, runtime) = (SecureMesh::start(1), Runtime::new().unwrap());
    mesh.add_agent(&[]);
    let login = mesh.login("viewer");
    let open = |has_certificate| {
        let files = login.credentials();
        let open = |node| runtime.block_on(Connection::open(node, &files, has_certificate));
        Vec::from_iter(mesh.nodes.iter().map(open))
    };
    let all_get = |connections: &[Connection], path, status| {
        (connections.iter()).all(|it| runtime.block_on(it.get(path)) == status)
    };
    let (old, anonymous) = (open(true), open(false));
    assert!(all_get(&old, "/status", Some(200)));

    // A gradual rotation keeps trusting the old root.
    mesh.skein(&["ca", "rotate"]).ok();
    until("the nodes trust two roots", || {
        (mesh.nodes.iter()).all(|it| it.metric("skein_ca_roots") == 2.0)
    });
    assert!(all_get(&old, "/status", Some(200)));

    mesh.skein(&["ca", "rotate", "--now", "--wait"]).ok();
    until("they are closed", || all_get(&old, "/status", None));
    assert!(all_get(&anonymous, "/ready", Some(200)));
    login.skein(&["env"]).ok();
    assert!(all_get(&open(true), "/status", Some(200)));
}
