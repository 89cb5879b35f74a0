//! A service's own keys. The system check `service-keys` covers other clients, and outages.

use crate::harness::SecureMesh;

const SERVICES: &str = "\
{kind: Service, name: shop, keys: true}
---
{kind: Service, namespace: other, name: shop, keys: true}
";
const KEY: &str = "/skein/keys/default/shop/a";

#[test]
fn a_service_on_a_server_reaches_its_keys_and_nothing_else() {
    let mesh = SecureMesh::for_services(1);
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
    expect("shop", &["put", KEY, "stored", "--ttl=1h"], true, "");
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
    expect("shop", &["del", KEY], true, "");
}
