//! What `skein doctor` reports about a Service without instances, while no request arrives.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};

use crate::harness::{Lines, SecureMesh, Upstream, until};

const SITE: &str = "{kind: Listener, name: web, bind: ':8080', protocol: http}, \
    {kind: VirtualHost, name: shop, domains: [shop.test], routes: [to: [{service: shop}, \
    {service: patient}, {service: canary, weight: 0}]]}";

/// The subjects that have no healthy endpoint.
fn reported(mesh: &SecureMesh) -> Vec<String> {
    let report = mesh.skein(&["doctor", "-o", "json"]).json();
    let problems = report["problems"].as_array().into_iter().flatten();
    let down = problems.filter(|it| it["code"] == "no-healthy-endpoint");
    Vec::from_iter(down.map(|it| it["subject"].as_str().unwrap().to_owned()))
}

fn apply(mesh: &SecureMesh) {
    let service = |name| format!("{{kind: Service, name: {name}, instance_wait: 0s}}");
    let services = ["shop", "canary", "unused"].map(service).join(", ");
    let patient = "{kind: Service, name: patient, instance_wait: 1m}";
    mesh.apply(&format!("[{SITE}, {services}, {patient}]"));
}

#[test]
fn a_stopped_service_is_a_problem_only_while_routes_to_it_fail() {
    let mesh = SecureMesh::for_services(1);
    apply(&mesh);
    let names = ["canary", "unused", "patient", "shop"];
    let upstreams = names.map(|name| Upstream::start(name, (Ipv4Addr::LOCALHOST, 0)));
    let start = |index: usize| {
        let run = mesh.nodes[0].instance(names[index], upstreams[index].address.port(), &[]);
        mesh.wait_instances(names[index], 1);
        run
    };
    for mut run in [0, 1, 2, 3].map(start) {
        run.stop();
    }
    until("it is reported", || {
        let report = mesh.skein(&["doctor"]).stdout;
        report.contains("Service/shop: it has no instances")
    });
    assert_eq!(reported(&mesh), ["Service/shop"]);
    let _run = start(3);
    until("it has ended", || reported(&mesh).is_empty());
}

#[test]
fn a_restart_of_the_only_instance_is_no_problem() {
    /// The instance passes its probe while the file `$0` exists.
    const SLOW_START: &str = r#"rm -f "$0"; sleep 3; touch "$0"; exec sleep 600"#;
    let mesh = SecureMesh::for_services(1);
    let started = mesh.dir.path().join("started");
    apply(&mesh);
    mesh.apply("{kind: Service, name: shop, instance_wait: 0s, probe: {http: /, every: 100ms}}");
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    let mut run = mesh.nodes[0].run(&["shop", "--any-process", "--port", &port]);
    run.args(["--", "sh", "-c", SLOW_START]).arg(&started);
    let _run = Lines::spawn(run.env("SKEIN_PARENT_PID", std::process::id().to_string()));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().filter(|_| started.exists()) {
            let _ = stream.read(&mut [0; 4096]);
            let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n");
        }
    });
    mesh.wait_instances("shop", 1);
    until("it is healthy", || reported(&mesh).is_empty());
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| mesh.skein(&["restart", "shop"]).ok());
        until("it has restarted", || {
            assert_eq!(reported(&mesh), [""; 0]);
            restart.is_finished()
        });
    });
}
