//! The cause of a failure, in every command and view that shows the failure.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use tls::{ClientContext, ClientSettings, PemSource, Version};

use crate::harness::{
    Authority, DnsServer, Mesh, Node, SecureMesh, Upstream, WAIT_TIMEOUT, get, request, until,
    until_some,
};

const LISTENER: &str = "{kind: Listener, name: web, bind: ':8080', protocol: http}";
/// The causes that these tests provoke. No output may name another than its own.
const CAUSES: [&str; 8] = [
    "connection refused",
    "connect timeout",
    "connection reset",
    "response timeout",
    "status 500",
    "status 503",
    "untrusted certificate",
    "name not resolved",
];

/// The elements of the list `field` in the JSON of a command.
fn rows(mesh: &Mesh, line: &str, field: &str) -> Vec<Value> {
    let arguments = Vec::from_iter(line.split(' ').chain(["-o", "json"]));
    let view = mesh.skein(&arguments).json();
    view[field].as_array().cloned().unwrap_or_default()
}

/// The same in a view of the dashboard.
fn dashboard_rows(mesh: &Mesh, view: &str, field: &str) -> Vec<Value> {
    let (node, path) = (&mesh.nodes[0], format!("/ui/api/{view}"));
    let response = get(node.address(9901), "localhost", &path).unwrap();
    let view: Value = serde_json::from_str(&response.body).unwrap();
    view[field].as_array().cloned().unwrap_or_default()
}

fn texts(rows: &[Value]) -> Vec<String> {
    rows.iter().map(Value::to_string).collect()
}

fn lines(mesh: &Mesh, line: &str) -> Vec<String> {
    let output = mesh.skein(&Vec::from_iter(line.split(' ')));
    output.stdout.lines().map(str::to_owned).collect()
}

/// Waits until the entries of `place` that have each address name its cause, and no other.
fn wait_for_causes(place: &str, expected: &[(String, &str)], entries: impl Fn() -> Vec<String>) {
    let shows = |entries: &[String], (address, cause): &(String, &str)| {
        let about = Vec::from_iter(entries.iter().filter(|it| it.contains(address)));
        let is_named = |cause: &&str| about.iter().any(|it| it.contains(cause));
        let named = Vec::from_iter(CAUSES.into_iter().filter(is_named));
        if named != [*cause] {
            println!("{place} names {named:?} for {address}: {about:?}");
        }
        named == [*cause]
    };
    until(&format!("{place} names each cause"), || {
        let entries = entries();
        expected.iter().all(|it| shows(&entries, it))
    });
}

/// Checks every place that shows an endpoint. `traffic` runs before each look.
fn wait_for_causes_everywhere(mesh: &Mesh, expected: &[(String, &str)], traffic: impl Fn()) {
    let wait = |place: &str, entries: &dyn Fn() -> Vec<String>| {
        wait_for_causes(place, expected, || {
            traffic();
            entries()
        });
    };
    wait("endpoints", &|| lines(mesh, "endpoints"));
    wait("doctor", &|| texts(&rows(mesh, "doctor", "problems")));
    for (view, field) in [
        ("endpoints", "endpoints"),
        ("overview", "problems"),
        ("graph", "nodes"),
    ] {
        wait(view, &|| texts(&dashboard_rows(mesh, view, field)));
    }
}

/// A server that passes each connection to `serve`, once a request's head has arrived.
fn server(
    ip: impl Into<std::net::IpAddr>,
    serve: impl Fn(&str, &TcpStream) + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind((ip.into(), 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            serve(head.first().map_or("", String::as_str), &stream);
        }
    });
    address
}

fn respond(mut stream: &TcpStream, status: u16) {
    let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    let _ = stream.write_all(response.as_bytes());
}

/// A port whose accept queue is full, so that the kernel drops further connects.
fn black_hole(address: SocketAddr) -> (Socket, TcpStream) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&address.into()).unwrap();
    socket.listen(0).unwrap();
    (socket, TcpStream::connect(address).unwrap())
}

#[test]
fn every_place_names_why_a_probe_fails_and_from_which_nodes() {
    let (mesh, dir) = (Mesh::start(2), tempfile::tempdir().unwrap());
    let at = |last| SocketAddr::from((mesh.subnet.ip(last), 8000));
    let _silent = black_hole(at(101));
    let unready = server(mesh.subnet.ip(102), |_, stream| respond(stream, 503));
    let closing = server(mesh.subnet.ip(103), |_, _| ());
    let hanging = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    hanging.bind(&at(104).into()).unwrap();
    hanging.listen(1024).unwrap();
    let well = Upstream::start("well", at(105));
    let other_ca = Authority::new(dir.path(), "other");
    let tls = json!({"trusted_ca": other_ca.ca(), "sni": "shop.test"});
    let faults = [
        (at(100), "connection refused", None),
        (at(101), "connect timeout", None),
        (unready, "status 503", None),
        (closing, "connection reset", None),
        (at(104), "response timeout", None),
        (
            mesh.nodes[0].address(8443),
            "untrusted certificate",
            Some(tls),
        ),
    ];
    mesh.apply(
        "[{kind: Listener, name: https, bind: ':8443', protocol: http, tls: internal}, \
          {kind: VirtualHost, name: shop, domains: [shop.test], routes: [{respond: {status: 200}}]}]",
    );
    until("the listener has its certificate", || {
        handshake(&mesh.nodes[0], "shop.test", &other_ca) == tls::TlsErrorKind::CertificateUntrusted
    });
    let clusters = faults.iter().enumerate().map(|(index, (address, _, tls))| {
        let probe =
            json!({"http": "/healthz", "every": "500ms", "timeout": "2s", "unhealthy_after": 1});
        let mut cluster = json!({
            "kind": "Cluster", "name": format!("c{index}"), "endpoints": [address], "probe": probe,
        });
        match tls {
            Some(tls) => cluster["tls"] = tls.clone(),
            None => cluster["endpoints"] = json!([address, well.address]),
        }
        cluster
    });
    mesh.apply(&Value::from_iter(clusters).to_string());

    let expected = faults.map(|(address, cause, _)| (address.to_string(), cause));
    wait_for_causes_everywhere(&mesh, &expected, || ());
    wait_for_causes("events", &expected, || lines(&mesh, "events"));
    let seen = json!([{"code": "status_503", "message": "status 503", "nodes": ["n1", "n2"]}]);
    until(
        "both probers are named, and a working endpoint has no cause",
        || {
            let listed = rows(&mesh, "endpoints c2", "endpoints");
            listed[0]["causes"] == seen && listed[1]["causes"] == json!([])
        },
    );
}

#[test]
fn without_a_probe_the_cause_comes_from_the_traffic_until_the_endpoint_recovers() {
    let dns = DnsServer::start(1);
    let mut mesh = Mesh::prepare(1).with(&["--dns-servers", &dns.address.to_string()]);
    mesh.nodes.iter_mut().for_each(Node::start);
    mesh.wait_formed();
    let well = Upstream::start("well", (mesh.subnet.ip(100), 8000));
    let dead = SocketAddr::from((mesh.subnet.ip(101), 8000));
    let broken = server(mesh.subnet.ip(102), |_, stream| respond(stream, 500));
    mesh.apply(&format!(
        "[{LISTENER}, {{kind: VirtualHost, name: all, domains: ['*'], routes: [\
           {{match: {{path: /pair}}, to: pair}}, {{match: {{path: /named}}, to: named}}, {{to: ejecting}}]}}, \
         {{kind: Cluster, name: pair, endpoints: ['{0}', '{dead}']}}, \
         {{kind: Cluster, name: named, endpoints: ['typo.test:8000']}}, \
         {{kind: Cluster, name: ejecting, endpoints: ['{0}', '{broken}'], \
           outlier: {{consecutive_5xx: 1, max_ejection_percent: 50}}}}]",
        well.address
    ));
    let status = |path| {
        get(mesh.nodes[0].address(8080), "any", path)
            .unwrap()
            .status
    };
    let traffic = || {
        for _ in 0..3 {
            assert_eq!([status("/pair"), status("/named")], [200, 503]);
            status("/ejecting");
        }
    };
    let expected = [
        (dead.to_string(), "connection refused"),
        (broken.to_string(), "status 500"),
        ("typo.test".to_owned(), "name not resolved"),
    ];
    wait_for_causes_everywhere(&mesh, &expected, traffic);
    wait_for_causes("events", &expected[1..2], || lines(&mesh, "events"));
    let search = format!("errors --search {dead}");
    wait_for_causes("errors", &expected[..1], || lines(&mesh, &search));
    let errors = rows(&mesh, "errors --status errors --cluster pair", "requests");
    assert_eq!(texts(&errors), [""; 0], "a retry has saved each request");

    let _revived = Upstream::start("revived", dead);
    until("no cause is left", || {
        traffic();
        let listed = rows(&mesh, "endpoints pair", "endpoints");
        listed.iter().all(|it| it["causes"] == json!([]))
    });
}

#[test]
fn a_call_to_a_service_is_one_row_and_a_failing_instance_shows_its_cause() {
    let mut mesh = SecureMesh::for_services(1);
    mesh.add_agent(&[]);
    mesh.apply(&format!(
        "[{LISTENER}, {{kind: Defaults, access_log: json}}, \
         {{kind: Service, name: web, nodes: all, probe: {{http: /healthz, every: 200ms}}}}, \
         {{kind: VirtualHost, name: all, domains: ['*'], routes: [{{to: {{service: web}}}}]}}]"
    ));
    let is_ready = Arc::new(AtomicBool::new(true));
    let address = server(Ipv4Addr::LOCALHOST, {
        let is_ready = Arc::clone(&is_ready);
        move |line, stream| match (line.contains("/healthz"), is_ready.load(Ordering::Relaxed)) {
            (true, true) => respond(stream, 200),
            (true, false) => respond(stream, 503),
            (false, _) => respond(stream, 500),
        }
    });
    let _run = mesh.nodes[1].instance("web", address.port(), &["--name", "blue"]);
    mesh.wait_instances("web", 1);
    let (edge, endpoint) = (mesh.nodes[0].address(8080), format!("n2/{address}"));
    until("the edge reaches the instance", || {
        get(edge, "any", "/").unwrap().status == 500
    });
    let head = "GET / HTTP/1.1\r\nhost: any\r\nx-request-id: once\r\nconnection: close\r\n\r\n";
    assert_eq!(request(edge, head).unwrap().status, 500);

    // The instance's node has recorded the call once it can list it.
    let second_hop = until_some("the instance's node lists the call", || {
        rows(&mesh, "errors --node n2 --search once", "requests").pop()
    });
    assert_eq!(second_hop["endpoint"], *endpoint);
    until("the edge lists the call", || {
        !rows(&mesh, "errors --node n1 --search once", "requests").is_empty()
    });
    let listed = rows(&mesh, "errors --search once", "requests");
    let shown = listed
        .iter()
        .map(|it| ["node", "cluster", "instance", "endpoint"].map(|field| &it[field]));
    let expected = json!([["n1", "default/service:web", "blue", endpoint]]);
    assert_eq!(json!(Vec::from_iter(shown)), expected);
    let table = mesh.skein(&["errors"]).ok().stdout;
    assert!(
        table.contains("sent by the instance blue") && !table.contains("local:"),
        "{table}"
    );
    for (node, listener) in mesh.nodes.iter().zip(["web", "_service-port"]) {
        let line = until_some("each hop is logged", || {
            let log = node.access_log();
            log.lines()
                .find(|it| it.contains("\"once\""))
                .map(str::to_owned)
        });
        assert_eq!(
            serde_json::from_str::<Value>(&line).unwrap()["listener"],
            listener
        );
    }
    wait_for_causes("doctor", &[(address.to_string(), "status 500")], || {
        (0..5).for_each(|_| drop(get(edge, "any", "/")));
        texts(&rows(&mesh, "doctor", "problems"))
    });

    is_ready.store(false, Ordering::Relaxed);
    let expected = [(address.to_string(), "status 503")];
    let events = "events --kind endpoint";
    for line in ["services", "services web", "endpoints", events] {
        wait_for_causes(line, &expected, || lines(&mesh, line));
    }
    wait_for_causes("doctor", &expected, || {
        texts(&rows(&mesh, "doctor", "problems"))
    });
}

/// Why a handshake for `host` fails, for a client that trusts only an unrelated CA.
fn handshake(node: &Node, host: &str, ca: &Authority) -> tls::TlsErrorKind {
    let context = ClientContext::load(ClientSettings {
        ca: Some(PemSource::new("trusted_ca", ca.ca())),
        names: Vec::new(),
        pinned_sha256: Vec::new(),
        identity: None,
        min_version: Version::default(),
        alpn: Vec::new(),
    });
    let mut session = context.unwrap().session(Some(host), node.ip).unwrap();
    let mut stream = TcpStream::connect(node.address(8443)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let (mut buffer, mut result) = ([0; 4096], Ok::<(), tls::TlsError>(()));
    loop {
        while session.has_records() && session.write_records(&mut stream).is_ok() {}
        if let Err(error) = result {
            return error.kind();
        }
        let count = stream.read(&mut buffer).unwrap();
        assert!(count > 0, "the listener sends an alert before it closes");
        result = session.open(&buffer[..count], |_| {});
    }
}

#[test]
fn a_failed_handshake_names_the_host() {
    let (mesh, dir) = (Mesh::start(1), tempfile::tempdir().unwrap());
    let ca = Authority::new(dir.path(), "other");
    mesh.apply(
        "[{kind: Listener, name: https, bind: ':8443', protocol: http, tls: internal}, \
          {kind: VirtualHost, name: shop, domains: [shop.test], routes: [{respond: {status: 200}}]}]",
    );
    let node = &mesh.nodes[0];
    until("the listener has its certificate", || {
        handshake(node, "shop.test", &ca) == tls::TlsErrorKind::CertificateUntrusted
    });
    let longest = [63, 63, 63, 61].map(|length| "a".repeat(length)).join(".");
    for host in ["www.shop.test", &longest] {
        assert_eq!(handshake(node, host, &ca), tls::TlsErrorKind::Alert);
    }
    let reason_of = |host: &str| {
        let row = until_some(host, || {
            let mut listed = rows(&mesh, "errors", "requests").into_iter();
            listed.find(|it| it["host"] == host)
        });
        row["reason"].as_str().unwrap().to_owned()
    };
    let expected =
        "no certificate for www.shop.test: no VirtualHost on this Listener has this domain";
    assert_eq!(reason_of("www.shop.test"), expected);
    assert!(reason_of(&longest).len() < 300);
    assert!(!reason_of("shop.test").contains("VirtualHost"));
    let table = mesh.skein(&["errors"]).ok().stdout;
    assert!(
        table.contains(expected) && table.contains("TCP to https for shop.test"),
        "{table}"
    );
}
