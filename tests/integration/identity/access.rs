//! Who gets what from the ports of a mesh with the built-in CA.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use hyper::{Request, Uri};
use tls::{Dialer, PemSource, TlsFiles};

use crate::harness::{Node, SecureMesh, WAIT_TIMEOUT, get, skein};

const CLIENT: u16 = 2379;
const PEER: u16 = 2380;
const ADMIN: u16 = 9901;
const PUT: &str = r#"{"key": "YQ==", "value": "Yg=="}"#;
const RANGE: &str = r#"{"key": "YQ=="}"#;

/// An HTTP/2 client that trusts the mesh of `node`, and may present a certificate.
pub(crate) struct Client<'a> {
    node: &'a Node,
    credentials: Option<PathBuf>,
}

impl<'a> Client<'a> {
    pub(crate) fn of(node: &'a Node, credentials: Option<PathBuf>) -> Self {
        Self { node, credentials }
    }

    /// The HTTP status of `GET path`; `None` if the connection is refused.
    pub(crate) fn get(&self, port: u16, path: &str) -> Option<u16> {
        let response = self.send(port, path, Request::get("/"), "")?;
        Some(response.status().as_u16())
    }

    pub(crate) fn post(&self, path: &str, json: &'static str) -> Option<u16> {
        let response = self.send(CLIENT, path, Request::post("/"), json)?;
        Some(response.status().as_u16())
    }

    /// Whether a gRPC call with an empty message succeeds.
    fn may_call(&self, port: u16, path: &str) -> bool {
        let request = Request::post("/").header("content-type", "application/grpc");
        // An error has its status in the headers, and a success in the trailers.
        self.send(port, path, request, "\0\0\0\0\0")
            .is_some_and(|response| !response.headers().contains_key("grpc-status"))
    }

    fn send(
        &self,
        port: u16,
        path: &str,
        request: hyper::http::request::Builder,
        body: &'static str,
    ) -> Option<hyper::Response<()>> {
        let file = |dir: &Path, name| PemSource::new(name, dir.join(name));
        let identity = self.credentials.as_deref();
        let dialer = Dialer::tls(TlsFiles {
            identity: identity.map(|dir| (file(dir, "cert.pem"), file(dir, "key.pem"))),
            trusted_ca: Some(file(&self.node.credentials(), "ca.pem")),
        });
        let address: SocketAddr = self.node.address(port);
        let uri: Uri = format!("https://{address}{path}").parse().unwrap();
        let exchange = async {
            let stream = dialer.unwrap().dial(uri.clone()).await.ok()?;
            let (client, connection) = h2::client::handshake(stream).await.ok()?;
            tokio::spawn(connection);
            let request = request.uri(uri).body(()).unwrap();
            let sent = client.ready().await.ok()?.send_request(request, false);
            let (response, mut stream) = sent.ok()?;
            // A rejection may already have closed the stream.
            let _ = stream.send_data(body.into(), true);
            Some(response.await.ok()?.map(drop))
        };
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        let timed = runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, exchange).await });
        timed.expect("the node responds or closes the connection")
    }
}

#[test]
fn a_client_without_credentials_gets_only_the_health_checks() {
    let mesh = SecureMesh::start(1);
    let node = &mesh.nodes[0];
    let (anonymous, own) = (
        Client::of(node, None),
        Client::of(node, Some(node.credentials())),
    );

    for path in ["/health", "/livez", "/readyz"] {
        assert_eq!(anonymous.get(CLIENT, path), Some(200), "{path}");
    }
    assert!(anonymous.may_call(CLIENT, "/grpc.health.v1.Health/Check"));
    assert_eq!(anonymous.get(CLIENT, "/version"), Some(200));
    assert_eq!(anonymous.get(CLIENT, "/metrics"), Some(401));
    assert_eq!(own.get(CLIENT, "/metrics"), Some(200));
    assert_eq!(anonymous.post("/v3/kv/put", PUT), Some(401));
    assert_eq!(own.post("/v3/kv/put", PUT), Some(200));
    assert_eq!(anonymous.post("/v3/kv/range", RANGE), Some(401));
    for (port, path) in [
        (CLIENT, "/skein.v1.Mesh/Status"),
        (CLIENT, "/etcdserverpb.Cluster/MemberList"),
        (CLIENT, "/skein.identity.v1.Identity/CaStatus"),
        (PEER, "/skeinpb.Forward/Introduce"),
    ] {
        assert!(!anonymous.may_call(port, path), "{path}");
        assert!(own.may_call(port, path), "{path}");
    }
    let invented_token = Request::get("/").header("authorization", "anything");
    let metrics = anonymous.send(CLIENT, "/metrics", invented_token, "");
    assert_eq!(metrics.unwrap().status(), 401);

    let plain = |path| get(node.address(ADMIN), "localhost", path).unwrap();
    assert_eq!(plain("/ready").body.trim(), r#"{"ready":true}"#);
    for path in ["/metrics", "/status", "/config_dump"] {
        assert_eq!(plain(path).status, 403, "{path}");
        assert_eq!(anonymous.get(ADMIN, path), Some(403), "{path}");
        assert_eq!(own.get(ADMIN, path), Some(200), "{path}");
    }

    let other_mesh = SecureMesh::start_with(1, &[], &["--public-metrics"]);
    let other = &other_mesh.nodes[0];
    let foreign = Client::of(node, Some(other.credentials()));
    assert_ne!(foreign.post("/v3/kv/range", RANGE), Some(200));
    assert!(!foreign.may_call(PEER, "/skeinpb.Forward/Introduce"));
    let public = |path| get(other.address(ADMIN), "localhost", path).unwrap().status;
    assert_eq!((public("/metrics"), public("/status")), (200, 403));
}

#[test]
fn logins_get_what_their_roles_allow() {
    let mesh = SecureMesh::start(1);
    let node = &mesh.nodes[0];
    let (admin, viewer) = (mesh.login("admin"), mesh.login("viewer"));
    admin.skein(&["put", "a", "1"]).ok();
    for command in ["get a", "status", "members", "config export", "ca status"] {
        viewer.skein(&words(command)).ok();
    }
    for command in [
        "put a 2",
        "del a",
        "token list",
        "token create --role admin",
        "member remove n1",
    ] {
        let denied = viewer.skein(&words(command));
        assert!(
            denied.stderr.contains("role viewer"),
            "{command}: {}",
            denied.stderr
        );
    }
    let identities = admin.skein(&words("identity list -o json")).ok().json();
    let mut identities = identities["identities"].as_array().unwrap().iter();
    let admin_id = identities.find(|it| it["role"] == "admin").unwrap()["id"].as_str();
    let denied = viewer.skein(&["identity", "revoke", admin_id.unwrap()]);
    assert!(denied.stderr.contains("only its own"), "{}", denied.stderr);

    let as_viewer = Client::of(node, Some(viewer.credentials()));
    assert_eq!(as_viewer.post("/v3/kv/range", RANGE), Some(200));
    assert_eq!(
        as_viewer.post("/v3/lease/grant", r#"{"TTL": 60}"#),
        Some(403)
    );
    let write = r#"{"success": [{"request_put": {"key": "YQ=="}}]}"#;
    assert_eq!(as_viewer.post("/v3/kv/txn", write), Some(403));
    assert_eq!(as_viewer.get(ADMIN, "/metrics"), Some(200));

    let as_admin = Client::of(node, Some(admin.credentials()));
    assert!(!as_admin.may_call(PEER, "/skeinpb.Forward/Introduce"));
    assert!(!as_admin.may_call(CLIENT, "/skein.identity.v1.Identity/Watch"));
}

#[test]
fn etcd_users_keep_their_permissions_and_authentication_stays_enabled() {
    let mesh = SecureMesh::start(1);
    let node = &mesh.nodes[0];
    mesh.skein(&["put", "a", "1"]).ok();
    let as_root = Client::of(node, Some(node.credentials()));
    assert_eq!(as_root.post("/v3/auth/disable", "{}"), Some(400));
    for (path, json) in [
        ("user/add", r#"{"name": "app", "password": "secret"}"#),
        ("role/add", r#"{"name": "app"}"#),
        (
            "role/grant",
            r#"{"name": "app", "perm": {"permType": "READ", "key": "YQ=="}}"#,
        ),
        ("user/grant", r#"{"user": "app", "role": "app"}"#),
    ] {
        assert_eq!(
            as_root.post(&format!("/v3/auth/{path}"), json),
            Some(200),
            "{path}"
        );
    }
    let (endpoint, ca) = (
        format!("https://{}", node.address(CLIENT)),
        node.credentials().join("ca.pem"),
    );
    let user = [
        "--endpoints",
        &endpoint,
        "--cacert",
        ca.to_str().unwrap(),
        "--user",
        "app:secret",
    ];
    let as_user = |command| skein(&[&words(command)[..], &user].concat());
    assert!(as_user("get a").ok().stdout.contains('1'));
    as_user("put a 2").exits(1);
    let denied = as_user("token create --role admin");
    assert!(
        denied.stderr.contains("certificate of the mesh"),
        "{}",
        denied.stderr
    );
}

pub(crate) fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}
