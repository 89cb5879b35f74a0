//! A service's own keys. The system check `service-keys` covers other clients, and outages.

use crate::harness::{Mesh, SecureMesh, get};

const SERVICES: &str = "\
{kind: Service, name: shop, keys: true}
---
{kind: Service, namespace: other, name: shop, keys: true}
";
const KEY: &str = "/skein/keys/default/shop/a";

#[test]
fn a_service_on_a_server_reaches_its_keys_and_nothing_else() {
    let mesh = SecureMesh::for_services_with(1, &[], &["--quota=1MiB"]);
    mesh.apply(SERVICES);
    let expect = |service: &str, arguments: &[&str], succeeds: bool, text: &str| {
        let mut command = mesh.nodes[0].run(&[service, "--", env!("CARGO_BIN_EXE_skein")]);
        let output = command
            .args(arguments)
            .arg("--timeout=60s")
            .output()
            .unwrap();
        assert_eq!(output.status.success(), succeeds, "{output:?}");
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(printed.contains(text), "{arguments:?}: {printed}");
    };
    expect("shop", &["put", KEY, "--ttl", "1h", "stored"], true, "");
    expect("shop", &["get", KEY], true, "stored");
    expect("other/shop", &["get", KEY], false, "permission denied");
    for arguments in [
        &["get", "/skein/config/default/Service/shop"][..],
        &["put", "/skein/keys/default/shop2/a", "1"],
        &["user", "list"],
        &["token", "create", "--role=admin"],
    ] {
        expect("shop", arguments, false, "permission denied");
    }
    let remedy = "below /skein/keys/default/shop/";
    expect("shop", &["get", "a"], false, remedy);

    // The seventh value crosses the limit for services, which leaves space for config.
    let value = "x".repeat(115_000);
    for index in 0..7 {
        expect("shop", &["put", &format!("{KEY}{index}"), &value], true, "");
    }
    let reserved = "database space exceeded: services cannot write while 75% of the quota";
    expect("shop", &["put", KEY, &value], false, reserved);
    expect("shop", &["put", KEY, "", "--ttl=1h"], false, "75%");
    mesh.apply("{kind: Service, name: added}");
    expect("shop", &["del", KEY, "--prefix"], true, "8 keys");
    expect("shop", &["put", KEY, "again"], true, "");
}

/// By default, a node without privileges has its service port on `0.0.0.0`, one below its proxy port.
#[test]
fn the_keys_are_reachable_beside_the_service_port_and_a_listener() {
    let mut mesh = SecureMesh::unfounded(Mesh::empty(), &[]);
    let node = mesh.prepare(&["init"]);
    let proxy = node.service_proxy();
    let service_port = format!("{}:{}", proxy.ip(), proxy.port() - 1);
    mesh.add(node.with(&["--service-bind", &service_port]));
    let keys_port = proxy.port() + 1;
    let listener =
        format!("{{kind: Listener, name: web, bind: '0.0.0.0:{keys_port}', protocol: http}}");
    let expect_keys = |value: &str| {
        let script = r#"echo $SKEIN_KEYS_ENDPOINT && "$0" put "$1" "$2" >&2 && "$0" get "$1""#;
        let mut command = mesh.nodes[0].run(&["shop", "--", "sh", "-c", script]);
        command.args([env!("CARGO_BIN_EXE_skein"), KEY, value]);
        let output = command.env("SKEIN_TIMEOUT", "60s").output().unwrap();
        let expected = format!("http://{}:{keys_port}\n{value}\n", proxy.ip());
        assert_eq!(output.stdout, expected.as_bytes(), "{output:?}");
        let response = get(mesh.nodes[0].address(keys_port), "any", "/");
        assert_eq!(response.expect("the Listener responds").status, 404);
    };

    mesh.apply(&listener);
    mesh.apply(SERVICES);
    expect_keys("the Listener was first");
    mesh.apply(&listener.replace(
        &format!("0.0.0.0:{keys_port}"),
        &mesh.nodes[0].address(8080).to_string(),
    ));
    mesh.apply_opening(&listener);
    expect_keys("the keys port was first");
}
