//! `skein top`, `skein endpoints` and `skein errors`, from the reports of servers and agents.

use serde_json::Value;

use crate::harness::{Mesh, SecureMesh, Upstream, get, real_timeouts, request, until, until_some};

/// A route to `upstream`, which is health-checked, and one to a port that nothing listens on.
fn site(upstream: &Upstream) -> String {
    let (address, ip) = (upstream.address, upstream.address.ip());
    format!(
        "{{kind: Listener, name: web, bind: ':8080', protocol: http}}\n---\n\
         {{kind: VirtualHost, name: shop, domains: [shop], routes: [\
           {{name: cart, match: {{path_prefix: /cart}}, to: dead}}, {{name: home, to: app}}]}}\n\
         ---\n{{kind: Cluster, name: dead, endpoints: ['{ip}:8001']}}\n---\n\
         {{kind: Cluster, name: app, endpoints: ['{address}'], \
           probe: {{http: /healthz, every: 200ms, unhealthy_after: 1}}}}"
    )
}

fn view(mesh: &Mesh, line: &str) -> Value {
    let arguments: Vec<_> = line.split(' ').chain(["-o", "json"]).collect();
    mesh.skein(&arguments).ok().json()
}

/// The sorted text of `field` in each element of `list`.
fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    let rows = list.as_array().unwrap().iter();
    let mut column: Vec<_> = rows.map(|row| row[field].as_str().unwrap()).collect();
    column.sort_unstable();
    column
}

#[test]
fn any_node_shows_the_traffic_and_failures_of_all_even_without_a_quorum() {
    real_timeouts();
    let mut mesh = Mesh::start(2);
    let upstream = Upstream::start("app", (mesh.subnet.ip(101), 8000));
    mesh.apply(&site(&upstream));
    let proxy = mesh.nodes[1].address(8080);
    let failed = get(proxy, "shop", "/cart/7?token=secret").unwrap();
    let id = failed.header("x-request-id").unwrap();

    let ask_first = |line: &[&str]| mesh.nodes[0].skein(line);
    let details = until_some("the first node finds the second's failure", || {
        Some(ask_first(&["errors", &id[..8]]).stdout).filter(|text| !text.is_empty())
    });
    for expected in [id, "n2", "GET shop/cart/7\n", "503", "UF", "dead", ":8001"] {
        assert!(details.contains(expected), "{expected}: {details}");
    }
    ask_first(&["errors", "no-such-id"]).exits(4);
    ask_first(&["errors", "--status", "teapot"]).exits(2);

    let unrouted =
        "GET / HTTP/1.1\r\nhost: other\r\nx-request-id: mine\r\nconnection: close\r\n\r\n";
    request(mesh.nodes[0].address(8080), unrouted).unwrap();
    let all = until_some("both failures are listed", || {
        Some(view(&mesh, "errors")).filter(|all| column(&all["requests"], "node") == ["n1", "n2"])
    });
    assert_eq!(all["requests"][0]["request_id"], "mine");
    assert!(!all.to_string().contains("secret"));
    let errors = view(&mesh, "errors --status errors");
    assert_eq!(column(&errors["requests"], "route"), ["cart"]);

    let top = until_some("both clusters have traffic", || {
        for path in ["/", "/cart"] {
            get(proxy, "shop", path).unwrap();
        }
        let top = view(&mesh, "top --by cluster --sort errors");
        (top["rows"].as_array().unwrap().len() == 2).then_some(top)
    });
    let [dead, app] = [0, 1].map(|row| &top["rows"][row]["traffic"]);
    assert_eq!(dead["errors_per_second"], dead["requests_per_second"]);
    assert_eq!(app["errors_per_second"], 0.0);
    let table = mesh.skein(&["top"]).ok().stdout;
    assert!(table.contains("100%") && table.contains("cart"), "{table}");

    upstream.fail_health_checks();
    until("both probers report the endpoint", || {
        let table = mesh
            .skein(&["endpoints", "--state", "problems"])
            .ok()
            .stdout;
        table.contains("UNHEALTHY") && table.contains("n1:fail,n2:fail")
    });

    mesh.nodes[1].kill();
    until("the dead node is named, and the rest is shown", || {
        let output = mesh.nodes[0].skein(&["errors"]).ok();
        output.stderr.contains("not included: n2") && output.stdout.contains("mine")
    });
}

#[test]
fn an_agent_reports_to_every_server_and_reads_no_view() {
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&[]);
    let upstream = Upstream::start("app", (mesh.subnet.ip(101), 8000));
    mesh.apply(&site(&upstream));
    let failed = get(mesh.nodes[agent].address(8080), "shop", "/cart").unwrap();
    let id = failed.header("x-request-id").unwrap();
    let viewer = mesh.login("viewer");
    let has_failure = |text: String| text.contains(id) && text.contains("n2");
    until("a viewer sees the agent's failure", || {
        has_failure(viewer.skein(&["errors", id]).stdout)
    });

    let later = mesh.add_server();
    until("the agent attaches to a server that joined later", || {
        has_failure(mesh.nodes[later].skein(&["errors", id]).stdout)
    });
    let denied = mesh.nodes[agent].skein(&["errors"]).exits(1);
    assert!(
        denied.stderr.contains("permission denied"),
        "{}",
        denied.stderr
    );
}
