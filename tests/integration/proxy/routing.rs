//! Traffic through a real node: routing, config changes, malformed input and observability.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use crate::harness::{Connection, Mesh, Traffic, Upstream, get, request, send_raw, until};

const WEB: &str = "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n";

fn cluster(name: &str, endpoints: &[SocketAddr]) -> String {
    let endpoints: Vec<_> = endpoints
        .iter()
        .map(|endpoint| format!("\"{endpoint}\""))
        .collect();
    let endpoints = endpoints.join(", ");
    format!("---\nkind: Cluster\nname: {name}\nendpoints: [{endpoints}]\n")
}

/// A virtual host with one catch-all route.
fn host(to: &str) -> String {
    format!("kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes: [{{ {to} }}]\n")
}

fn upstreams<const N: usize>(mesh: &Mesh, names: [&str; N]) -> [Upstream; N] {
    let mut last = 100;
    names.map(|name| {
        last += 1;
        Upstream::start(name, (mesh.subnet.ip(last), 8000))
    })
}

#[test]
fn routes_by_host_and_path() {
    let mesh = Mesh::start(1);
    let [api, web, wild] = upstreams(&mesh, ["api", "web", "wild"]);
    mesh.apply(&format!(
        "{WEB}kind: VirtualHost\nname: shop\ndomains: [shop.test]\nroutes:\n\
         - {{ match: {{ path_prefix: /api }}, to: api }}\n\
         - {{ match: {{ path: /only, methods: [POST] }}, to: api }}\n- {{ to: web }}\n---\n\
         kind: VirtualHost\nname: wild\ndomains: [\"*.shop.test\"]\nroutes: [{{ match: {{ path_prefix: /in }}, to: wild }}]\n{}{}{}",
        cluster("api", &[api.address]),
        cluster("web", &[web.address]),
        cluster("wild", &[wild.address])
    ));
    let node = mesh.nodes[0].address(8080);
    for (host, path, by) in [
        ("shop.test", "/api", "api"),
        ("SHOP.test:8080", "/api/x?y=1", "api"),
        ("shop.test", "/apis", "web"),
        ("shop.test", "/only", "web"),
        ("a.shop.test", "/in", "wild"),
        ("a.b.shop.test", "/in/x", "wild"),
    ] {
        let response = get(node, host, path).unwrap();
        assert_eq!(response.status, 200, "{host}{path}: {response:?}");
        assert!(
            response.body.starts_with(&format!("{by} {path} ")),
            "{host}{path} went to {}",
            response.body
        );
    }
    let post = "POST /only HTTP/1.1\r\nhost: shop.test\r\ncontent-length: 5\r\nconnection: close\r\n\r\nhello";
    assert_eq!(request(node, post).unwrap().body, "api /only 5\n");
    for (host, path) in [("other.test", "/"), ("a.shop.test", "/")] {
        assert_eq!(get(node, host, path).unwrap().status, 404, "{host}{path}");
    }
}

#[test]
fn a_split_follows_its_weights() {
    let mesh = Mesh::start(1);
    let [blue, green] = upstreams(&mesh, ["blue", "green"]);
    let clusters = cluster("blue", &[blue.address]) + &cluster("green", &[green.address]);
    mesh.apply(&format!(
        "{WEB}{}{clusters}",
        host("to: { blue: 75, green: 25 }")
    ));
    let mut connection = Connection::open(mesh.nodes[0].address(8080)).unwrap();
    for _ in 0..800 {
        assert_eq!(connection.get("any", "/").unwrap().status, 200);
    }
    // 25 % of 800 is 200. Six standard deviations are 73, which gives one false alarm in a billion
    // runs.
    let green = green.requests();
    assert!((127..=273).contains(&green), "{green} of 800 went to green");
    assert_eq!(blue.requests() + green, 800);
}

#[test]
fn connections_are_kept_alive_on_both_sides() {
    let mesh = Mesh::start(1);
    let [upstream] = upstreams(&mesh, ["one"]);
    mesh.apply(&format!(
        "{WEB}{}{}",
        host("to: one"),
        cluster("one", &[upstream.address])
    ));
    let node = mesh.nodes[0].address(8080);
    let mut connection = Connection::open(node).unwrap();
    for index in 0..50 {
        let path = format!("/{index}");
        let response = connection.get("any", &path).unwrap();
        assert_eq!(response.body, format!("one {path} 0\n"));
    }
    // Responses to pipelined requests arrive in order.
    let three = (0..3).map(|index| format!("GET /p{index} HTTP/1.1\r\nhost: any\r\n\r\n"));
    connection
        .send(three.collect::<String>().as_bytes())
        .unwrap();
    for index in 0..3 {
        assert_eq!(
            connection.read_response().unwrap().body,
            format!("one /p{index} 0\n")
        );
    }
    assert!(
        upstream.connections() <= 2,
        "{} upstream connections for sequential requests",
        upstream.connections()
    );
    let last = request(
        node,
        "GET /last HTTP/1.1\r\nhost: any\r\nconnection: close\r\n\r\n",
    );
    assert!(!last.unwrap().is_keep_alive());
}

#[test]
fn a_connect_failure_is_retried_on_another_endpoint() {
    let mesh = Mesh::start(1);
    let [upstream] = upstreams(&mesh, ["one"]);
    let dead = (mesh.subnet.ip(200), 8000).into();
    let retry = "to: one, retry: { when: [connect-failure], times: 2 }";
    mesh.apply(&format!(
        "{WEB}{}{}",
        host(retry),
        cluster("one", &[dead, upstream.address])
    ));
    let node = &mesh.nodes[0];
    for _ in 0..20 {
        let response = get(node.address(8080), "any", "/").unwrap();
        assert_eq!(response.status, 200, "{response:?}");
    }
    assert!(node.metric("cluster_upstream_rq_retry_total") > 0.0);
    // With no live endpoint, the local reply gives the cause.
    mesh.apply(&cluster("one", &[dead]).replace("---\n", ""));
    let response = get(node.address(8080), "any", "/").unwrap();
    assert_eq!(response.status, 503, "{response:?}");
    let status = response.header("proxy-status").unwrap_or_default();
    assert!(status.contains("connection_refused"), "{response:?}");
}

#[test]
fn three_nodes_report_their_load_and_change_under_traffic() {
    let mesh = Mesh::start(3);
    // First, so that the load can only come from its own traffic.
    a_node_gossips_its_load(&mesh);
    changes_under_traffic_fail_no_request(&mesh);
}

fn changes_under_traffic_fail_no_request(mesh: &Mesh) {
    let [blue, green] = upstreams(mesh, ["blue", "green"]);
    let clusters = cluster("blue", &[blue.address]) + &cluster("green", &[green.address]);
    mesh.apply(&format!("{WEB}{}{clusters}", host("to: blue")));
    let traffic = Traffic::start(&mesh.addresses(8080), "any");
    traffic.wait_for(50);
    for to in ["{ blue: 1, green: 1 }", "green", "blue", "green"] {
        mesh.apply(&host(&format!("to: {to}")));
        traffic.wait_for(50);
    }
    // Everything about the listener but its address may change, too.
    mesh.apply("kind: Defaults\nroute_timeout: 9s\nidle_timeout: 5m\n");
    traffic.wait_for(50);
    // The cluster's endpoints change as a whole.
    mesh.apply(&cluster("green", &[blue.address]));
    traffic.wait_for(50);
    let tally = traffic.stop_without_failures();
    assert_eq!(tally.by.len(), 2, "{tally:?}");
    let before = green.requests();
    for address in mesh.addresses(8080) {
        assert!(get(address, "any", "/").unwrap().body.starts_with("blue"));
    }
    assert_eq!(
        green.requests(),
        before,
        "nothing goes to the old endpoint any more"
    );
}

#[test]
fn a_listener_that_moves_finishes_requests_in_flight() {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let slow = TcpListener::bind((mesh.subnet.ip(101), 8000)).unwrap();
    let slow_address = slow.local_addr().unwrap();
    mesh.apply(&format!(
        "{WEB}{}{}",
        host("to: slow"),
        cluster("slow", &[slow_address])
    ));
    // A request is in flight when the listener moves...
    let mut in_flight = Connection::open(node.address(8080)).unwrap();
    in_flight
        .send(b"GET /slow HTTP/1.1\r\nhost: any\r\n\r\n")
        .unwrap();
    let (mut upstream, _) = slow.accept().unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        upstream.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    mesh.apply(&WEB.replace("8080", "8081").replace("---\n", ""));
    until("the old port is closed", || {
        TcpStream::connect(node.address(8080)).is_err()
    });
    // ...and completes, with `connection: close`.
    upstream
        .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nlate")
        .unwrap();
    let response = in_flight.read_response().unwrap();
    assert_eq!((response.status, &*response.body), (200, "late"));
    assert!(!response.is_keep_alive(), "{response:?}");
    // The new port serves.
    let responder = std::thread::spawn(move || {
        // The node may reuse its upstream connection.
        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nnew";
        let mut rest = [0; 1024];
        let read = upstream.read(&mut rest).unwrap_or(0);
        if read > 0 {
            upstream.write_all(response).unwrap();
        } else {
            let (mut stream, _) = slow.accept().unwrap();
            let _ = stream.read(&mut rest).unwrap();
            stream.write_all(response).unwrap();
        }
    });
    assert_eq!(get(node.address(8081), "any", "/new").unwrap().body, "new");
    responder.join().unwrap();
    let listeners = node.status_of("n1").unwrap()["listeners"].clone();
    assert_eq!(listeners.as_array().unwrap().len(), 1, "{listeners}");
}

#[test]
fn a_closing_listener_closes_idle_connections() {
    let mesh = Mesh::start(1);
    let [upstream] = upstreams(&mesh, ["one"]);
    mesh.apply(&format!(
        "{WEB}{}{}",
        host("to: one"),
        cluster("one", &[upstream.address])
    ));
    let node = mesh.nodes[0].address(8080);
    let mut idle = TcpStream::connect(node).unwrap();
    idle.write_all(b"GET / HTTP/1.1\r\nhost: any\r\n\r\n")
        .unwrap();
    let mut some = [0; 4096];
    assert!(idle.read(&mut some).unwrap() > 0);
    mesh.apply(&WEB.replace("8080", "8081").replace("---\n", ""));
    idle.set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    assert_eq!(idle.read(&mut some).unwrap(), 0, "the connection ends");
}

#[test]
fn tcp_relays_bytes_and_half_closes() {
    let mesh = Mesh::start(1);
    let echo = TcpListener::bind((mesh.subnet.ip(101), 7000)).unwrap();
    let address = echo.local_addr().unwrap();
    mesh.apply(&format!(
        "kind: Listener\nname: raw\nbind: \":9000\"\nprotocol: tcp\nto: echo\n{}",
        cluster("echo", &[address])
    ));
    let serving = std::thread::spawn(move || {
        let (mut stream, _) = echo.accept().unwrap();
        stream.write_all(b"hello\n").unwrap();
        let mut all = Vec::new();
        // This returns only after the client's half-close; the reply is sent afterwards.
        stream.read_to_end(&mut all).unwrap();
        stream
            .write_all(format!("got {}\n", all.len()).as_bytes())
            .unwrap();
        all
    });
    let mut client = TcpStream::connect(mesh.nodes[0].address(9000)).unwrap();
    client
        .set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    let mut hello = [0; 6];
    client.read_exact(&mut hello).unwrap();
    assert_eq!(&hello, b"hello\n", "the server may speak first");
    let sent: Vec<u8> = (0..3_000_000_u32)
        .map(|index| index.to_le_bytes()[1])
        .collect();
    client.write_all(&sent).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).unwrap();
    assert_eq!(response, "got 3000000\n");
    assert!(
        serving.join().unwrap() == sent,
        "the bytes arrive as they were sent"
    );
    // With no upstream, the connection is closed or reset.
    let mut refused = TcpStream::connect(mesh.nodes[0].address(9000)).unwrap();
    refused
        .set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    let read = refused.read(&mut [0; 16]);
    assert!(
        matches!(&read, Ok(0))
            || read
                .as_ref()
                .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset),
        "{read:?}"
    );
}

/// Malformed requests and known smuggling vectors, all of which must be rejected.
fn attacks() -> Vec<(&'static str, Vec<u8>)> {
    let post = |headers: &str, body: &str| {
        format!("POST / HTTP/1.1\r\nhost: any\r\n{headers}\r\n{body}").into_bytes()
    };
    let smuggled = "0\r\n\r\nGET /smuggled HTTP/1.1\r\nhost: any\r\n\r\n";
    vec![
        (
            "both framings",
            post(
                "content-length: 6\r\ntransfer-encoding: chunked\r\n",
                smuggled,
            ),
        ),
        (
            "two lengths",
            post("content-length: 6\r\ncontent-length: 5\r\n", smuggled),
        ),
        (
            "a list of lengths",
            post("content-length: 6, 5\r\n", smuggled),
        ),
        ("a signed length", post("content-length: +6\r\n", smuggled)),
        (
            "chunked not last",
            post("transfer-encoding: chunked, identity\r\n", smuggled),
        ),
        (
            "an unknown coding",
            post("transfer-encoding: xchunked\r\n", smuggled),
        ),
        (
            "a space before the colon",
            post("transfer-encoding : chunked\r\n", smuggled),
        ),
        (
            "a folded line",
            post("x-a: b\r\n transfer-encoding: chunked\r\n", smuggled),
        ),
        ("a NUL in a value", post("x-a: b\0c\r\n", "")),
        (
            "two hosts",
            b"GET / HTTP/1.1\r\nhost: any\r\nhost: other\r\n\r\n".to_vec(),
        ),
        ("no host", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
        (
            "a bare CR",
            b"GET / HTTP/1.1\r\nhost: any\r\nx: a\rb\r\n\r\n".to_vec(),
        ),
        (
            "chunked in HTTP/1.0",
            b"POST / HTTP/1.0\r\nhost: any\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n".to_vec(),
        ),
        (
            "an unknown version",
            b"GET / HTTP/9.1\r\nhost: any\r\n\r\n".to_vec(),
        ),
        (
            "a TLS hello",
            b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n".to_vec(),
        ),
        ("half HTTP/2", b"PRI * HTTP/2.0\r\n\r\nX\r\n\r\n".to_vec()),
        (
            "a huge head",
            post(&format!("x-a: {}\r\n", "a".repeat(200_000)), ""),
        ),
        (
            "noise",
            (0..4096_u32).map(|n| (n * 7919 % 251) as u8).collect(),
        ),
    ]
}

#[test]
fn garbage_and_framing_attacks_close_their_connection_only() {
    let mesh = Mesh::start(1);
    let [upstream] = upstreams(&mesh, ["one"]);
    mesh.apply(&format!(
        "{WEB}{}{}",
        host("to: one"),
        cluster("one", &[upstream.address])
    ));
    let node = mesh.nodes[0].address(8080);
    let mut bystander = Connection::open(node).unwrap();
    for (index, (what, bytes)) in attacks().into_iter().enumerate() {
        // The connection is closed or reset, and the upstream never responds.
        let response = send_raw(node, &bytes).unwrap_or_default();
        let response = String::from_utf8_lossy(&response).into_owned();
        let refused = response.is_empty()
            || response.starts_with("HTTP/1.1 4")
            || response.starts_with("HTTP/1.1 505");
        assert!(refused, "{what}: {response}");
        assert!(
            response.matches("HTTP/1.1 ").count() <= 1,
            "{what}: two responses to one request: {response}"
        );
        assert_eq!(upstream.requests(), index, "{what} reached the upstream");
        let response = bystander.get("any", "/").unwrap();
        assert_eq!(response.status, 200, "{what}: the others are served");
    }
    // A wrong chunk size aborts the body; the rest must not be parsed as another request.
    let before = upstream.requests();
    let lie = "POST / HTTP/1.1\r\nhost: any\r\ntransfer-encoding: chunked\r\n\r\n\
               5\r\nhelloGET /smuggled HTTP/1.1\r\nhost: any\r\n\r\n";
    let response = send_raw(node, lie.as_bytes()).unwrap_or_default();
    assert!(!String::from_utf8_lossy(&response).contains("smuggled"));
    assert!(upstream.requests() <= before + 1);
    assert_eq!(bystander.get("any", "/").unwrap().status, 200);
}

#[test]
fn requests_are_logged_and_counted_and_the_config_is_dumped() {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let ready = node.admin("/ready").unwrap();
    assert_eq!(ready.status, 200, "{}", ready.body);
    let [upstream] = upstreams(&mesh, ["one"]);
    mesh.apply(&format!(
        "kind: Defaults\naccess_log: json\n---\n{WEB}kind: VirtualHost\nname: all\n\
         domains: [known.test]\nroutes: [{{ to: one }}]\n{}",
        cluster("one", &[upstream.address])
    ));
    let nasty = "GET /a\"b HTTP/1.1\r\nhost: known.test\r\nuser-agent: te\"st\\\r\nconnection: close\r\n\r\n";
    let nasty = request(node.address(8080), nasty).unwrap().status;
    assert_eq!(
        get(node.address(8080), "known.test", "/a/b?c")
            .unwrap()
            .status,
        200
    );
    let missing = get(node.address(8080), "unknown.test", "/").unwrap();
    assert_eq!(missing.status, 404);
    until("three lines are logged", || {
        node.access_log().lines().count() >= 3
    });
    let lines: Vec<serde_json::Value> = (node.access_log().lines())
        .map(|line| serde_json::from_str(line).expect(line))
        .collect();
    assert_eq!(lines[0]["status"], nasty, "{}", lines[0]);
    let good = &lines[1];
    for (field, value) in [
        ("method", "GET"),
        ("host", "known.test"),
        ("path", "/a/b?c"),
        ("flags", "-"),
        ("upstream", &*upstream.address.to_string()),
    ] {
        assert_eq!(good[field], value, "{field} in {good}");
    }
    assert_eq!(good["status"], 200);
    assert!(good["duration_ms"].as_f64().unwrap() > 0.0, "{good}");
    assert_eq!(
        (&lines[2]["status"], &lines[2]["flags"]),
        (&404.into(), &"NR".into())
    );
    let id = missing.header("x-request-id").unwrap_or_default();
    assert_eq!(lines[2]["request_id"], id, "{missing:?}");

    let page = node.admin("/metrics").unwrap();
    assert!(
        page.header("content-type")
            .unwrap()
            .starts_with("text/plain; version=0.0.4")
    );
    assert!(page.body.ends_with("# EOF\n"));
    assert!(
        node.metric("http_downstream_rq_total") >= 3.0,
        "{}",
        page.body
    );
    assert!(node.metric("cluster_upstream_rq_total") >= 1.0);
    assert!(node.metric("skein_config_revision ") >= 1.0);

    let dump = node.admin("/config_dump").unwrap();
    let dump: serde_json::Value = serde_json::from_str(&dump.body).unwrap();
    assert_eq!(dump["resources"].as_array().unwrap().len(), 4, "{dump}");
    assert!(dump["listeners"][0]["error"].is_null(), "{dump}");
}

#[test]
fn a_port_in_use_fails_only_its_listener_until_it_is_free() {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let [upstream] = upstreams(&mesh, ["one"]);
    // The node must not take over the port, whether or not its owner allows sharing.
    let taken = TcpListener::bind(node.address(8081)).unwrap();
    let second = WEB.replace("web", "second").replace("8080", "8081");
    let text = format!(
        "{WEB}{second}{}{}",
        host("to: one"),
        cluster("one", &[upstream.address])
    );
    let waited = mesh.try_apply(&text, &["--wait"]).exits(1).stderr;
    assert!(
        waited.contains("second") && waited.contains(":8081") && waited.contains("n1"),
        "{waited}"
    );
    assert_eq!(get(node.address(8080), "any", "/").unwrap().status, 200);
    let output = mesh.skein(&["status"]).ok().stdout;
    assert!(
        output.contains("REFUSED") && output.contains("(failed)") && output.contains("in use"),
        "{output}"
    );
    let status = node.status_of("n1").unwrap();
    let failed = |status: &serde_json::Value, name: &str| {
        let listeners = status["listeners"].as_array().unwrap().iter();
        let mut listener = listeners.filter(|listener| listener["name"] == name);
        listener.next().unwrap()["state"] == "failed"
    };
    assert!(
        failed(&status, "second") && !failed(&status, "web"),
        "{status}"
    );
    assert_eq!(node.admin("/ready").unwrap().status, 200);

    drop(taken);
    until("the listener opens by itself", || {
        get(node.address(8081), "any", "/").is_ok_and(|response| response.status == 200)
    });
    mesh.wait_synced();
    assert_eq!(node.admin("/ready").unwrap().status, 200);

    // A listener that cannot move to a port in use keeps serving on its old one.
    let taken = TcpListener::bind(node.address(8082)).unwrap();
    let moved = second.replace("8081", "8082").replace("---\n", "");
    mesh.try_apply(&moved, &["--wait"]).exits(1);
    assert_eq!(get(node.address(8081), "any", "/").unwrap().status, 200);
    drop(taken);
    until("it moves by itself", || {
        get(node.address(8082), "any", "/").is_ok_and(|response| response.status == 200)
    });
    until("the old port is closed", || {
        TcpStream::connect(node.address(8081)).is_err()
    });
}

#[test]
fn listeners_swap_their_ports_in_one_change() {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let [upstream] = upstreams(&mesh, ["one"]);
    let swap = |http: u16, raw: u16| {
        format!(
            "kind: Listener\nname: web\nbind: \":{http}\"\nprotocol: http\n---\n\
             kind: Listener\nname: raw\nbind: \":{raw}\"\nprotocol: tcp\nto: one\n---\n"
        )
    };
    let rest = host("to: one") + &cluster("one", &[upstream.address]);
    mesh.apply(&format!("{}{rest}", swap(8080, 8081)));
    // Only the HTTP listener adds a date header; the TCP listener relays bytes unchanged.
    let is_http = |port| {
        let mut connection = Connection::open(node.address(port)).unwrap();
        let response = connection.get("any", "/").unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        response.header("date").is_some()
    };
    assert!(is_http(8080) && !is_http(8081));
    mesh.apply(swap(8081, 8080).trim_end_matches("---\n"));
    assert!(!is_http(8080) && is_http(8081));
}

fn a_node_gossips_its_load(mesh: &Mesh) {
    let [upstream] = upstreams(mesh, ["one"]);
    mesh.apply(&format!(
        "{WEB}{}{}",
        host("to: one"),
        cluster("one", &[upstream.address])
    ));
    let seen = |command: &str, list: &str| {
        let response = mesh.nodes[1].skein(&[command, "-o", "json"]).ok().json();
        let nodes = response[list].as_array().unwrap().iter();
        let mut n1 = nodes.filter(|node| node["name"] == "n1");
        n1.next().unwrap()["load_percent"].as_u64().unwrap()
    };
    let mut traffic = Vec::new();
    until("the other nodes see the load", || {
        // Small load changes are not gossiped, and the number of clients needed depends on the
        // build.
        if traffic.len() < 64 {
            traffic.push(Traffic::start(&mesh.addresses(8080)[..1], "any"));
        }
        (1..=100).contains(&seen("status", "nodes")) && (1..=100).contains(&seen("peers", "peers"))
    });
    assert!(mesh.nodes[0].metric("worker_busy_seconds_total") > 0.0);
    for load in traffic {
        load.wait_for(1);
        load.stop_without_failures();
    }
    until("the other nodes see that it is idle again", || {
        seen("status", "nodes") == 0 && mesh.nodes[0].metric("skein_load_percent") == 0.0
    });
}

#[test]
fn a_node_prefers_the_endpoints_of_its_zone() {
    let mut mesh = Mesh::prepare(1).with(&["--zone", "b"]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    let [far, near] = [("far", 101), ("near", 102)]
        .map(|(name, last)| Upstream::start(name, (mesh.subnet.ip(last), 8000)));
    mesh.apply(&format!(
        "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
         kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes: [{{ to: both }}]\n---\n\
         kind: Cluster\nname: both\nprefer_zone: true\n\
         endpoints: [{{ address: \"{}\", zone: a }}, {{ address: \"{}\", zone: b }}]\n",
        far.address, near.address
    ));
    for _ in 0..30 {
        let response = get(mesh.nodes[0].address(8080), "any", "/").unwrap();
        assert!(response.body.starts_with("near"), "{response:?}");
    }
}

#[test]
fn apply_warns_of_an_unused_hash_and_of_h2_on_an_http1_cluster() {
    let mesh = Mesh::start(1);
    let warns = |documents: &[&str], field: &str| {
        let applied = mesh.try_apply(&documents.join("\n---\n"), &["-o", "json"]);
        applied.ok().json()["warnings"].to_string().contains(field)
    };
    let cluster = |fields: &str| format!("{{kind: Cluster, name: a, {fields}}}");
    let host = "{kind: VirtualHost, name: v, domains: [v], routes: [{to: a, hash: [{header: x}]}]}";
    for (balance, is_unused) in [("random", true), ("ip_hash", true), ("maglev", false)] {
        let cluster = cluster(&format!("service: a, balance: {balance}"));
        assert_eq!(warns(&[&cluster, host], "routes[0].hash"), is_unused);
        assert_eq!(warns(&[host], "routes[0].hash"), is_unused, "stored");
    }
    let [h1, auto] = ["h1", "auto"]
        .map(|http| cluster(&format!("service: a, http: {http}, tls: {{alpn: [h2]}}")));
    let tcp = "{kind: Listener, name: l, bind: ':8080', protocol: tcp, to: a}";
    assert!(warns(&[&h1], "tls.alpn") && warns(&[&h1, tcp, host], "tls.alpn"));
    mesh.skein(&["config", "delete", "VirtualHost/v"]).ok();
    assert!(!warns(&[&auto], "tls.alpn") && !warns(&[&h1, tcp], "tls.alpn"));
}
