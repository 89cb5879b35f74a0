//! Instances from `skein run` and from the config: registration, permissions, zones and names.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::net::UnixListener;

use serde_json::Value;

use crate::harness::{self, Mesh, Node, SecureMesh, Upstream, WAIT_TIMEOUT, until};

const EXAMPLE: &str = "\
kind: Service
name: api
ports: [8000]
instance_wait: 0s
---
kind: Service
name: web
---
kind: Service
name: other
---
kind: Service
name: ledger
nodes: { tier: data }
---
kind: Authorization
name: api
service: api
allow: [{ from: [web], methods: [GET], path_prefix: /v1 }]
";

/// The instances that `skein services` lists for `service`.
pub(super) fn instances(mesh: &Mesh, service: &str) -> Vec<Value> {
    let listed = mesh.skein(&["services", service, "-o", "json"]).ok().json();
    let instances = listed["services"][0]["instances"].as_array();
    instances.expect("instances").clone()
}

/// The last A record of the node's response to a query for `name`.
pub(super) fn address_of(node: &Node, name: &str) -> Option<Ipv4Addr> {
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    let socket = UdpSocket::bind((node.ip, 0)).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.connect(node.service_dns()).unwrap();
    socket.send(&query).unwrap();
    let mut response = [0; 512];
    let length = socket.recv(&mut response).unwrap();
    let has_answers = response[7] > 0;
    has_answers.then(|| Ipv4Addr::from(*response[..length].last_chunk::<4>().unwrap()))
}

#[test]
fn a_service_on_an_agent_is_called_by_name_under_its_policy() {
    let mut mesh = SecureMesh::for_services(1);
    mesh.add_agent(&["--label", "tier=data", "--label", "zone=b"]);
    mesh.apply(EXAMPLE);
    let (server, agent) = (&mesh.nodes[0], &mesh.nodes[1]);
    let api = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let mut run = agent.instance("api", api.address.port(), &["--label", "version=v1"]);
    mesh.wait_instances("api", 1);

    let url = "http://api.skein/v1/items";
    assert_eq!(server.call("web", "GET", url).body, "api /v1/items 0\n");
    assert_eq!(agent.call("web", "GET", url).status, 200);
    assert_eq!(server.call("other", "GET", url).status, 403);
    assert_eq!(server.call("web", "DELETE", url).status, 403);
    let anonymous = harness::get(server.service_proxy(), "api.skein", url).unwrap();
    assert_eq!((anonymous.status, api.requests()), (403, 2));

    until("the instance is listed as healthy", || {
        instances(&mesh, "api")[0]["state"] == "healthy"
    });
    let listed = mesh.skein(&["services", "api"]).ok().stdout;
    let row = Vec::from_iter(listed.lines().nth(1).unwrap().split_whitespace()).join(" ");
    assert_eq!(
        row,
        format!("n2 {} b HEALTHY 1 version=v1 n2 -", api.address)
    );
    assert!(mesh.skein(&["services"]).ok().stdout.contains("1/1"));
    mesh.skein(&["services", "absent"]).exits(4);

    let opened = || {
        let listed = mesh.skein(&["services", "api", "-o", "json"]).ok().json();
        listed["services"][0]["address"].clone()
    };
    assert_eq!(opened(), Value::Null, "no port is taken before a query");
    let address = address_of(server, "api.skein").expect("an address");
    assert_eq!(opened(), address.to_string());
    let caller = server.connect_as("web", (address, 8000).into());
    assert_eq!(caller.http().get("api.skein", "/v1").unwrap().status, 200);
    let host = address_of(server, "api.default.instances.skein");
    assert_eq!(host, address_of(server, "n2.api.default.instances.skein"));
    let caller = server.connect_as("web", (host.unwrap(), 8000).into());
    assert_eq!(caller.http().get("api.skein", "/v1").unwrap().status, 200);
    assert_eq!(address_of(server, "absent.skein"), None);

    let refused = server.run(&["ledger", "--", "true"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && stderr.contains("nodes"),
        "{stderr}"
    );
    assert!(
        agent
            .run(&["ledger", "--", "true"])
            .status()
            .unwrap()
            .success()
    );

    run.stop();
    until("the instance is gone", || {
        instances(&mesh, "api").is_empty()
    });
    assert_eq!(server.call("web", "GET", url).status, 503);
}

#[test]
fn calls_to_static_instances_stay_in_their_zone_while_it_has_a_healthy_one() {
    let mut mesh = SecureMesh::for_services_with(1, &["--zone", "a"], &[]);
    mesh.add_agent(&["--label", "zone=b"]);
    static_instances_follow_the_config_and_calls_prefer_their_zone(&mesh);
    a_partly_healthy_zone_does_not_spill_over(&mesh);
}

fn a_partly_healthy_zone_does_not_spill_over(mesh: &Mesh) {
    let [near, failing, far] =
        ["near", "failing", "far"].map(|name| Upstream::start(name, (Ipv4Addr::LOCALHOST, 0)));
    mesh.apply(&format!(
        "kind: Service\nname: web\nports: [8000]\n---\n\
         kind: Service\nname: api\nports: [8000]\nprobe: {{ http: /healthz, every: 100ms }}\n\
         instances: [{{ address: '{}', node: n1 }}, {{ address: '{}', node: n1 }}, \
         {{ address: '{}', node: n2 }}]\n",
        near.address, failing.address, far.address
    ));
    mesh.wait_instances("api", 3);
    failing.fail_health_checks();
    mesh.wait_instances("api", 2);
    let responder = || mesh.nodes[0].call("web", "GET", "http://api.skein/").body;
    for _ in 0..15 {
        assert_ne!(responder(), "far / 0\n");
    }
}

/// The agent must not have hosted an instance yet, so that its service port is still free.
fn static_instances_follow_the_config_and_calls_prefer_their_zone(mesh: &Mesh) {
    let (near, far) = (&mesh.nodes[0], &mesh.nodes[1]);
    let [a, b] = ["a", "b"].map(|name| Upstream::start(name, (Ipv4Addr::LOCALHOST, 0)));
    let path = mesh.dir.path().join("greeter.sock");
    serve_greeting(UnixListener::bind(&path).unwrap());
    let config = |on_near: &str| {
        format!(
            "kind: Service\nname: web\nports: [8000]\n---\n\
             kind: Service\nname: api\nports: [8000]\nprobe: {{ http: /healthz, every: 100ms }}\n\
             instances: [{on_near}{{ address: '{}', node: n2 }}]\n---\n\
             kind: Service\nname: greeter\nprotocol: tcp\nports: [7000]\n\
             instances: [{{ address: 'unix:{}', node: n2 }}]\n",
            b.address,
            path.display()
        )
    };
    // A port that is taken is reported, fails no config, and is bound once it is free.
    let taken = TcpListener::bind(far.address(7948)).unwrap();
    mesh.apply(&config(&format!(
        "{{ address: '{}', node: n1 }}, ",
        a.address
    )));
    until("doctor reports the port", || {
        let findings = mesh.skein(&["doctor"]).stdout;
        findings.contains(&far.address(7948).to_string())
    });
    assert_eq!(far.metric("skein_service_socket_errors"), 1.0);
    drop(taken);

    mesh.wait_instances("api", 2);
    let responder = |node: &Node| node.call("web", "GET", "http://api.skein/").body;
    until("each node prefers its zone", || {
        (0..4).all(|_| responder(near) == "a / 0\n" && responder(far) == "b / 0\n")
    });

    mesh.wait_instances("greeter", 1);
    let address = SocketAddr::from((address_of(near, "greeter.skein").unwrap(), 7000));
    let (mut client, mut greeting) = (near.connect_as("web", address), String::new());
    client.stream.read_to_string(&mut greeting).unwrap();
    assert_eq!(greeting, "hello");

    a.fail_health_checks();
    until("the other zone responds", || responder(near) == "b / 0\n");
    assert_eq!(instances(mesh, "api")[0]["state"], "unhealthy");
    mesh.apply(&config(""));
    until("one instance is left", || instances(mesh, "api").len() == 1);
}

fn serve_greeting(listener: UnixListener) {
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // A probe closes its connection without reading.
            let _ = stream.write_all(b"hello");
        }
    });
}
