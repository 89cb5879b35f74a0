//! DNS discovery: endpoints are resolved by name, and kept through DNS failures and restarts.

use crate::harness::{
    DnsBehavior, DnsServer, Mesh, Node, Upstream, get, real_timeouts, until, until_some,
};

const CONFIG: &str = "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
     kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes: [{ to: shop }]\n---\n\
     kind: Cluster\nname: shop\nendpoints: ['shop.test:8000']\n";

/// Starts a mesh that uses this DNS server.
fn start(count: usize, dns: &DnsServer) -> Mesh {
    let mut mesh = Mesh::prepare(count);
    let server = dns.address.to_string();
    let nodes = std::mem::take(&mut mesh.nodes).into_iter();
    mesh.nodes = nodes
        .map(|node| node.with(&["--dns-servers", &server]))
        .collect();
    mesh.nodes.iter_mut().for_each(Node::start);
    mesh.wait_formed();
    mesh
}

#[test]
fn a_dns_endpoint_serves_immediately_and_survives_a_dns_outage() {
    real_timeouts();
    let dns = DnsServer::start(1);
    let mut mesh = start(1, &dns);
    let [blue, green] = [("blue", 101), ("green", 102)]
        .map(|(name, last)| Upstream::start(name, (mesh.subnet.ip(last), 8000)));
    dns.host("shop.test", &[&blue.address.ip().to_string()]);
    mesh.apply(CONFIG);
    let response = |mesh: &Mesh| get(mesh.nodes[0].address(8080), "any", "/");
    // The config was applied only after the name had resolved.
    assert!(response(&mesh).unwrap().body.starts_with("blue "));
    let explain = |mesh: &Mesh| {
        let explained = mesh.nodes[0].skein(&["explain", "http://any:8080/"]);
        explained.ok().stdout
    };
    let found = format!("{} weight 1, resolved from shop.test:8000", blue.address);
    assert!(explain(&mesh).contains(&found), "{}", explain(&mesh));

    dns.host("shop.test", &[&green.address.ip().to_string()]);
    until("the name resolves to the new address", || {
        response(&mesh).is_ok_and(|response| response.body.starts_with("green "))
    });

    dns.set_behavior(DnsBehavior::Failing);
    until("the failure is reported", || {
        let output = explain(&mesh).contains("using the last known endpoint");
        output && mesh.nodes[0].metric("skein_dns_names_failing ") > 0.0
    });
    let status = mesh.nodes[0].status_of("n1").unwrap();
    assert_eq!(
        status["state"], "SYNCED",
        "a DNS failure does not affect the state"
    );
    assert_eq!(status["warnings"][0]["subject"], "name shop.test:8000");

    until("the resolved address is saved", || {
        let kept = mesh.nodes[0].data.join("last-known-names.json");
        let green = green.address.to_string();
        std::fs::read_to_string(kept).is_ok_and(|kept| kept.contains(&green))
    });
    mesh.nodes[0].kill();
    mesh.nodes[0].start();
    until("it serves without DNS", || {
        response(&mesh).is_ok_and(|response| response.body.starts_with("green "))
    });
}

#[test]
fn a_dns_failure_is_a_warning_and_does_not_block_config_changes() {
    let dns = DnsServer::start(1);
    let mesh = start(2, &dns);
    let blue = Upstream::start("blue", (mesh.subnet.ip(101), 8000));
    dns.host("shop.test", &[&blue.address.ip().to_string()]);
    mesh.apply(CONFIG);
    dns.set_behavior(DnsBehavior::Failing);
    // Check each node's view of itself and of the other.
    for (via, name) in [(0, "n1"), (0, "n2"), (1, "n1"), (1, "n2")] {
        let node = &mesh.nodes[via];
        let output = until_some("the failure is reported", || {
            let output = node.status_of(name)?;
            output
                .to_string()
                .contains("name shop.test")
                .then_some(output)
        });
        assert_eq!(output["state"], "SYNCED", "{output}");
        assert_eq!(
            output["refused"].as_array().map(Vec::len),
            Some(0),
            "{output}"
        );
        assert_eq!(output["warnings"][0]["subject"], "name shop.test:8000");
    }
    let text = mesh.nodes[0].skein(&["status"]).ok().stdout;
    assert!(text.contains("n2: warning: name shop.test:8000"), "{text}");

    let other = "kind: Cluster\nname: other\nendpoints: ['127.0.0.1:1']\n";
    mesh.apply(other);
    // A name that has never resolved does not block a change either.
    mesh.apply(&other.replace("127.0.0.1:1", "none.test:1"));
    until("the log reports that the name has no endpoints", || {
        let log = mesh.nodes[0].log();
        let mut lines = log.lines().filter(|line| line.contains("none.test"));
        lines.any(|line| line.contains("it has no endpoints"))
    });
    let response = get(mesh.nodes[1].address(8080), "any", "/").unwrap();
    assert!(response.body.starts_with("blue "), "{response:?}");
}

#[test]
fn an_application_is_found_at_its_new_address_long_before_the_ttl_expires() {
    let dns = DnsServer::start(600);
    let mesh = start(1, &dns);
    let [mut first, mut second, third] = [("first", 101), ("second", 102), ("third", 103)]
        .map(|(name, last)| Upstream::start(name, (mesh.subnet.ip(last), 8000)));
    let publish = |it: &Upstream| dns.host("shop.test", &[&it.address.ip().to_string()]);
    let response = || get(mesh.nodes[0].address(8080), "any", "/");
    let is_served_by = |name| response().is_ok_and(|it| it.body.starts_with(name));
    publish(&first);
    mesh.apply(CONFIG);
    assert!(is_served_by("first "));

    first.die();
    publish(&second);
    until("a failed connect causes a lookup", || {
        is_served_by("second ")
    });

    // No request tries an endpoint that has failed this probe.
    mesh.apply(&format!(
        "{CONFIG}probe: {{ tcp: true, every: 1s }}\npanic_threshold: 0\n"
    ));
    second.die();
    until("the endpoint is unhealthy", || {
        let explained = mesh.nodes[0].skein(&["explain", "http://any:8080/"]);
        explained.stdout.contains("unhealthy")
    });
    publish(&third);
    until("a failed probe causes lookups", || is_served_by("third "));
}
