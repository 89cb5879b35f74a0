//! `skein login`, contexts and `skein env`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use mesh_identity::CredentialsDir;
use store_client::identity::Identity;
use store_client::{Client, ClientOptions};

use crate::harness::{CommandOutput, Login, SecureMesh, WAIT_TIMEOUT, https_get, until};

#[track_caller]
fn assert_error(result: CommandOutput, code: i32, expected: &str) {
    let line = result.exits(code).stderr;
    assert!(line.contains(expected), "no `{expected}` in: {line}");
    assert_eq!(line.lines().count(), 1, "{line}");
}

#[test]
fn a_login_is_a_context_that_flags_and_variables_override() {
    let mesh = SecureMesh::start(1);
    let laptop = Login::empty();
    let agent = mesh.token("agent", &[]);
    assert_error(laptop.skein(&["login", &agent]), 2, "skein join");
    assert!(!laptop.credentials().exists());

    let admin = mesh.token("admin", &[]);
    laptop.skein(&["login", &admin]).ok();
    laptop.skein(&["put", "a", "1"]).ok();
    let key = fs::metadata(laptop.credentials().join("key.pem")).unwrap();
    assert_eq!(key.permissions().mode() & 0o077, 0);

    // A login that works is never overwritten, and the attempt does not use the token.
    let viewer = mesh.token("viewer", &[]);
    assert_error(laptop.skein(&["login", &viewer]), 3, "--context");
    let mut login = laptop.command();
    login
        .args(["login", "--context", "view"])
        .env("SKEIN_TOKEN", &viewer);
    CommandOutput::from(login.output().unwrap()).ok();
    laptop.skein(&["get", "a"]).ok();
    laptop.skein(&["put", "a", "2"]).exits(1);
    laptop
        .skein(&["put", "a", "2", "--context", "default"])
        .ok();
    let put_with = |variable: &str, value: &str| {
        let mut put = laptop.command();
        put.args(["put", "a", "3"]).env(variable, value);
        CommandOutput::from(put.output().unwrap())
    };
    put_with("SKEIN_CONTEXT", "default").ok();
    put_with("SKEIN_DATA_DIR", mesh.nodes[0].data.to_str().unwrap()).ok();
    assert_error(put_with("SKEIN_CONTEXT", "other"), 4, "skein context list");

    laptop.skein(&["context", "use", "default"]).ok();
    let vacant = format!("{}:2379", mesh.subnet.ip(200));
    assert_error(put_with("SKEIN_ENDPOINTS", &vacant), 1, &vacant);
    laptop
        .skein(&["user", "add", "app", "--new-password", "secret"])
        .ok();
    assert_error(put_with("SKEIN_USER", "app:secret"), 1, "permission denied");

    let left = laptop.skein(&["logout", "--context", "view", "-o", "json"]);
    assert_eq!(left.ok().json()["revoked"], true);
    let contexts = laptop.skein(&["context", "list", "-o", "json"]).ok().json();
    assert_eq!(contexts["contexts"].as_array().unwrap().len(), 1);
    assert_eq!(contexts["contexts"][0]["current"], true);

    let exports = laptop.skein(&["env"]).ok().stdout;
    let script = format!("{exports}\necho \"$ETCDCTL_ENDPOINTS\"; cat \"$ETCDCTL_KEY\"");
    let shell = Command::new("sh").args(["-c", &script]).output().unwrap();
    let expected = format!("https://{}\n-----BEGIN", mesh.nodes[0].client());
    assert!(
        CommandOutput::from(shell)
            .ok()
            .stdout
            .starts_with(&expected)
    );
}

#[test]
fn a_login_outlives_its_root_until_it_is_revoked() {
    let mesh = SecureMesh::start(1);
    let laptop = Login::empty();
    laptop
        .skein(&["login", &mesh.token("admin", &[]), "--name", "ann"])
        .ok();
    let unused = mesh.token("viewer", &[]);
    let admin_port = mesh.nodes[0].address(9901);
    let has_access =
        || https_get(admin_port, &laptop.credentials(), "/status").is_ok_and(|it| it.status == 200);
    assert!(has_access());

    mesh.login("admin")
        .skein(&["ca", "rotate", "--now", "--wait"])
        .ok();
    until("the old certificate is refused", || !has_access());
    let status = laptop.skein(&["ca", "status", "-o", "json"]).ok().json();
    assert_eq!(status["ca"]["oldest_generation"], 2);
    assert!(has_access());

    mesh.skein(&["identity", "revoke", "ann"]).ok();
    assert_error(laptop.skein(&["status"]), 1, "skein login");
    // The token predates the rotation, and replaces the revoked login.
    laptop.skein(&["login", &unused]).ok();
    laptop.skein(&["status"]).ok();
}

#[test]
fn a_call_waits_for_the_renewal_of_a_certificate_whose_root_was_dropped() {
    let mesh = SecureMesh::start(1);
    let laptop = mesh.login("admin");
    // Each runtime runs only during a call, so the certificate is not renewed before it.
    let [(writing, writer), (reading, reader)] = [(); 2].map(|()| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        let _entered = runtime.enter();
        let dir = CredentialsDir::new(laptop.credentials());
        let context = Some("default".parse().unwrap());
        let identity = Identity::load(dir, context, Vec::new(), WAIT_TIMEOUT).unwrap();
        let options = ClientOptions {
            deadline: WAIT_TIMEOUT,
            tls: Some(identity.dialer()),
            ..ClientOptions::default()
        };
        let client = Client::new(identity.endpoints(), options).unwrap();
        (runtime, client.follow_identity(identity.into()))
    });
    mesh.skein(&["ca", "rotate", "--now", "--wait"]).ok();
    let admin_port = mesh.nodes[0].address(9901);
    until("the old certificate is refused", || {
        https_get(admin_port, &laptop.credentials(), "/status").is_err()
    });

    writing.block_on(writer.keys().put("a", "1")).unwrap();
    let read = reading.block_on(reader.keys().get("a")).unwrap();
    assert_eq!(read.unwrap(), "1");
}
