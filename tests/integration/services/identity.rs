//! The identities of services: their certificates' life, and what the receiving node makes of them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use crate::harness::{Caller, SecureMesh, Upstream, real_timeouts, until};

const CONFIG: &str = "\
kind: Service\nname: api\n---\nkind: Service\nname: web\nnodes: { tier: front }\n";
const URL: &str = "http://api.skein/";
const RENEWALS: &str = "skein_service_certificate_renewals_total";

#[test]
fn an_agents_certificate_is_rotated_saved_and_revoked() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(1);
    let index = mesh.add_agent(&["--label", "tier=front"]);
    mesh.apply(CONFIG);
    mesh.wait_synced();
    let upstream = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let _api = mesh.nodes[0].instance("api", upstream.address.port(), &[]);
    let agent = &mesh.nodes[index];
    agent.call_until("web", URL, 200);

    let web = agent.connect_as("web", agent.service_proxy());
    assert_eq!(web.request("GET", URL, &[]).status, 200);
    let listed = mesh.skein(&["cert", "list", "--services", "-o", "json"]);
    let listed = listed.ok().json();
    let listed = listed["certificates"].as_array().unwrap().iter();
    let listed = listed.map(|it| ["service", "node", "state"].map(|key| it[key].as_str().unwrap()));
    assert_eq!(
        listed.collect::<Vec<_>>(),
        [["api", "n1", "valid"], ["web", "n2", "valid"]]
    );

    let before = agent.metric(RENEWALS);
    mesh.skein(&["ca", "rotate", "--now", "--wait"]).ok();
    until("the agent renews", || agent.metric(RENEWALS) > before);
    assert_eq!(web.request("GET", URL, &[]).status, 200);
    drop(web);

    // Without a server, only the saved certificate lets the command start.
    mesh.nodes[0].kill();
    mesh.nodes[index].kill();
    mesh.nodes[index].start();
    let agent = &mesh.nodes[index];
    until("the agent is back", || agent.admin("/metrics").is_some());
    drop(agent.connect_as("web", agent.service_proxy()));
    assert_eq!(agent.metric(RENEWALS), 0.0);

    mesh.nodes[0].start();
    let agent = &mesh.nodes[index];
    agent.call_until("web", URL, 200);
    mesh.nodes[0].skein(&["member", "remove", "n2"]).ok();
    agent.call_until("web", URL, 503);
    assert_eq!(mesh.nodes[0].call("api", "GET", URL).status, 200);
}

#[test]
fn calls_fail_once_the_certificate_expires_and_resume_with_a_server() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services_with(1, &["--certificate-ttl", "10s"], &[]);
    let index = mesh.add_agent(&["--label", "tier=front"]);
    mesh.apply(CONFIG);
    let upstream = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let agent = &mesh.nodes[index];
    let _api = agent.instance("api", upstream.address.port(), &[]);
    agent.call_until("web", URL, 200);
    let web = agent.connect_as("web", agent.service_proxy());
    let call = || web.request("GET", URL, &[]);
    assert_eq!(call().status, 200);

    // The calls keep their pooled connection busy, so only the expiry can retire it.
    mesh.nodes[0].kill();
    until("the caller's certificate has expired", || {
        call().body.contains("no valid certificate for the caller")
    });
    let served = upstream.requests();
    assert_eq!((call().status, upstream.requests()), (503, served));

    mesh.nodes[0].start();
    until("the certificates are renewed", || call().status == 200);
}

#[test]
fn callers_on_one_worker_keep_their_identities_and_a_segment_separates_them() {
    let mut mesh = SecureMesh::for_services(1);
    let index = mesh.add_agent(&[]);
    mesh.apply(
        "{kind: Service, name: api, labels: {tier: pci}}\n---\n\
         {kind: Service, name: batch, labels: {tier: pci}}\n---\n\
         {kind: Service, name: web}\n",
    );
    let _api = mesh.nodes[index].instance("api", start_caller_echo(), &[]);
    let node = &mesh.nodes[0];
    node.call_until("web", URL, 200);

    // The node has one worker, and so one pool for both.
    let connect = |name| {
        let caller = node.connect_as(name, node.service_proxy());
        assert_eq!(caller.request("GET", URL, &[]).status, 200);
        caller
    };
    let (web, batch) = (connect("web"), connect("batch"));
    for (caller, name) in [(&web, "web"), (&batch, "batch")].repeat(3) {
        let seen = caller.request("GET", URL, &[]).body;
        assert!(
            seen.ends_with(&format!("/ns/default/service/{name}")),
            "{seen}"
        );
    }

    let status = |caller: &Caller| caller.request("GET", URL, &[]).status;
    let allow = |from: &str| {
        format!("{{kind: Authorization, name: api, service: api, allow: [{{from: [{from}]}}]}}")
    };
    mesh.apply("{kind: Segment, name: pci, service_labels: {tier: pci}}");
    assert_eq!((status(&web), status(&batch)), (403, 200));
    mesh.apply(&allow("'*'"));
    assert_eq!((status(&web), status(&batch)), (403, 200));
    mesh.apply(&allow("web"));
    assert_eq!((status(&web), status(&batch)), (200, 403));
}

/// Starts a server that responds with each request's `x-skein-caller`, and returns its port.
fn start_caller_echo() -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || echo_callers(&stream));
        }
    });
    port
}

fn echo_callers(mut stream: &TcpStream) -> std::io::Result<()> {
    let mut caller = String::new();
    for line in BufReader::new(stream).lines() {
        let line = line?.to_ascii_lowercase();
        if let Some(value) = line.strip_prefix("x-skein-caller: ") {
            caller.push_str(value);
        } else if line.is_empty() {
            let body = std::mem::take(&mut caller);
            let length = body.len();
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
            stream.write_all(response.as_bytes())?;
        }
    }
    Ok(())
}
