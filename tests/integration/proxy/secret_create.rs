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

#[test]
fn a_variable_of_settings_is_removed_only_if_that_is_accepted() {
    let mesh = Mesh::start(1);
    let create = |name: &str, text: &str, flags: &[&str]| {
        let command = ["secret", "create", name, "--from-env-file", "-"];
        mesh.skein_with_input(&[&command[..], flags].concat(), text.as_bytes())
    };
    let stored = || {
        mesh.skein(&["get", "/skein/config/default/Secret/app"])
            .ok()
            .stdout
    };
    create("app", "A=1\nB=1\nC=1\nOWN=1\nMOVED=1", &[]).ok();
    create("later", "MOVED=1", &[]).ok();
    create("unused", "A=1\nB=1", &[]).ok();
    mesh.apply(
        "[{kind: Service, name: app}, {kind: Settings, name: app, env: {OWN: x}, \
         env_from: [{secret: app}, {secret: later}]}]",
    );

    let before = stored();
    let stderr = create("app", "A=2", &[]).exits(3).stderr;
    let remedies = ["--merge", "--accept variable-B --accept variable-C"];
    assert!(remedies.iter().all(|it| stderr.contains(it)), "{stderr}");
    create("app", "A=2", &["--accept", "variable-B"]).exits(3);
    assert_eq!(stored(), before);

    // None of these takes a variable from an instance.
    create("app", "A=2", &["--merge"]).ok();
    create("app", "A=3\nB=3\nC=3\nOWN=3\nMOVED=3", &[]).ok();
    create("app", "A=4\nB=4\nC=4", &[]).ok();
    create("unused", "A=2", &[]).ok();

    let accepted = create("app", "A=4\nC=4", &["--accept", "variable-B"]).ok();
    let stdout = accepted.stdout;
    assert!(stdout.contains("this removes B;"), "{stdout}");
    assert!(!stdout.contains("matches no row"), "{stdout}");
    create("app", "A=4", &["--accept-impact"]).ok();
}
