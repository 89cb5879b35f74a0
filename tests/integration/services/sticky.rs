//! Sticky sessions at the instances of a Service.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::harness::{self, Node, Response, SecureMesh, Upstream, until, until_some};

const CANARY: &str = "
- { kind: Service, name: web, nodes: all }
- { kind: Listener, name: web, bind: ':8080', protocol: http }
- kind: VirtualHost
  name: shop
  domains: [shop.example.com]
  routes:
    - to: [{ service: web, subset: { version: v1 } }, { service: web, subset: { version: v2 } }]
      sticky: {}
";

/// `None` unless an instance has responded.
fn visit(node: &Node, cookie: &str) -> Option<Response> {
    let head = "GET / HTTP/1.1\r\nhost: shop.example.com\r\nconnection: close";
    let request = format!("{head}\r\ncookie: {cookie}\r\n\r\n");
    let response = harness::request(node.address(8080), &request).ok();
    response.filter(|it| it.status == 200)
}

fn cookie_of(response: &Response) -> String {
    let header = response.header("set-cookie").expect("a cookie");
    header.split_once(';').expect("attributes").0.to_owned()
}

#[test]
fn a_session_keeps_its_instance_on_every_node_until_that_stops() {
    let mut mesh = SecureMesh::for_services(1);
    mesh.add_agent(&[]);
    mesh.apply(CANARY);
    let upstreams = ["v1", "v2"].map(|name| Upstream::start(name, (Ipv4Addr::LOCALHOST, 0)));
    let start = |index: usize, label| {
        mesh.nodes[index].instance("web", upstreams[index].address.port(), &["--label", label])
    };
    let (mut first, _second) = (start(0, "version=v1"), start(1, "version=v2"));
    let [on_server, on_agent] = [0, 1].map(|index| {
        let mut cookies = BTreeMap::new();
        until("both instances have a session", || {
            let response = visit(&mesh.nodes[index], "");
            cookies.extend(response.map(|it| (it.body.clone(), cookie_of(&it))));
            cookies.len() == 2
        });
        cookies
    });
    assert_eq!(on_server, on_agent);
    let assert_stays = |body: &str, cookie: &str| {
        for node in mesh.nodes.iter().cycle().take(20) {
            let response = visit(node, cookie).expect("a response");
            assert_eq!(
                (&*response.body, response.header("set-cookie")),
                (body, None)
            );
        }
    };
    for (body, cookie) in &on_server {
        assert_stays(body, cookie);
    }

    first.stop();
    let (_, cookie) = on_server.first_key_value().expect("a session at v1");
    let moved = until_some("the session has moved", || visit(&mesh.nodes[1], cookie));
    assert!(moved.body.starts_with("v2"), "{}", moved.body);
    assert_stays(&moved.body, &cookie_of(&moved));
}
