//! `skein secret create`.

use crate::harness::{Authority, Mesh};

#[test]
fn a_secret_is_created_from_files_served_and_renewed() {
    let mesh = Mesh::start(1);
    let ca = Authority::new(mesh.dir.path(), "ca");
    let [first, second] = ["first", "second"].map(|name| ca.issue(name, &[mesh.nodes[0].ip]));
    let create = |cert: &str, key: &str| {
        let files = ["--cert-file", cert, "--key-file", key];
        mesh.skein(&[&["secret", "create", "site", "-o", "json"], &files[..]].concat())
    };
    let action = |cert, key| create(cert, key).ok().json()["changes"][0]["action"].clone();

    assert_eq!(create(&first.cert, &second.key).code, 3, "another key");
    assert_eq!(create(&first.key, &first.cert).code, 3, "swapped");
    assert_eq!(action(&first.cert, &first.key), "created");
    assert_eq!(action(&first.cert, &first.key), "unchanged");
    assert_eq!(action(&second.cert, &second.key), "changed");
    let stored = mesh
        .skein(&["get", "/skein/config/default/Secret/site"])
        .ok();
    assert!(stored.stdout.contains("sealed:") && !stored.stdout.contains("PRIVATE KEY"));

    let clients = ["secret", "create", "clients", "--ca-file", ca.ca()];
    assert_eq!(mesh.skein(&clients[..3]).code, 2, "no file");
    mesh.skein(&clients).ok();
    let listener = "{kind: Listener, name: web, bind: ':8443', protocol: http, \
                    tls: {certificates: [site], client_certificate: {trusted_ca: clients}}}";
    mesh.try_apply(listener, &["--wait"]).ok();
}
