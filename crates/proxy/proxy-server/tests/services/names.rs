//! How a name, an address and a port choose the target of a call.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use proxy_server::{CallerNetwork, Egress, EgressError, ProxyOptions, ServiceOptions};
use tokio::io::AsyncWriteExt as _;

use crate::harness::{Backend, Client, TestProxy};
use crate::support::{Mesh, PORT, expect, get, listeners, open_address, service_options};

const TWO_PORTS: &str = "
{ kind: Service, name: api, ports: [18080, { name: admin, port: 18081 }] }
---
{ kind: VirtualHost, name: api, domains: [api.skein], routes: [{ respond: { status: 200, body: api } }] }
---
{ kind: VirtualHost, name: admin, domains: ['api.skein:18081'], routes: [{ respond: { status: 200, body: admin } }] }
";

/// Resolves `alias.test` as a search domain would, and `outside.test` to a closed port.
#[derive(Default)]
struct Alias(OnceLock<Ipv4Addr>);

impl Egress for Alias {
    fn resolve(&self, host: &str, _: u16) -> BoxFuture<'_, Result<Vec<SocketAddr>, EgressError>> {
        Box::pin(std::future::ready(match host {
            "alias.test" => Err(EgressError::Loopback(*self.0.get().unwrap())),
            "outside.test" => Ok(vec![(Ipv4Addr::LOCALHOST, 1).into()]),
            _ => Err(EgressError::Unresolved),
        }))
    }
}

#[tokio::test]
async fn short_names_and_port_numbers_choose_the_target() {
    let alias = Arc::<Alias>::default();
    let options = ProxyOptions {
        services: Some(ServiceOptions {
            egress: alias.clone(),
            ..service_options(Arc::default())
        }),
        ..ProxyOptions::default()
    };
    let proxy = TestProxy::start_with(options, TWO_PORTS).await;
    let ip = open_address(&proxy, CallerNetwork::Shared, "api", None)
        .await
        .unwrap();
    alias.0.set(ip).unwrap();

    let mut client = Client::connect(listeners(&proxy).proxy_port.unwrap()).await;
    for host in [
        "api.skein",
        "api",
        "alias.test",
        "api.default.svc.cluster.local",
    ] {
        for (port, text) in [(":18081", "admin"), ("", "api")] {
            let url = format!("http://{host}{port}/");
            assert_eq!(get(&mut client, &url).await.text(), text, "{url}");
        }
    }
    // The client of a reverse proxy must not choose what that calls.
    for (host, header, status) in [
        ("api", "x-forwarded-for", 403),
        ("api", "x-skein-caller", 403),
        ("outside.test", "X-Skein-Caller", 403),
        ("outside.test", "x-forwarded-for", 503),
    ] {
        let mut client = Client::connect(listeners(&proxy).proxy_port.unwrap()).await;
        let steered = format!("GET http://{host}/ HTTP/1.1\r\nhost: {host}\r\n{header}: a\r\n\r\n");
        client.send(&steered).await;
        assert_eq!(client.response().await.status, status, "{host} {header}");
    }

    for (dialled, in_host, text) in [(18_080, 18_081, "api"), (18_081, 18_080, "admin")] {
        let mut client = Client::connect((ip, dialled).into()).await;
        let url = format!("http://api.skein:{in_host}/");
        assert_eq!(get(&mut client, &url).await.text(), text);
    }
}

#[tokio::test]
async fn an_instance_name_leads_to_that_instance_whatever_the_routes_choose() {
    let to_v1 = "---\n{ kind: VirtualHost, name: api, domains: [api.skein], \
                 routes: [{ to: [{ service: api, subset: { version: v1 } }] }] }";
    let mut mesh = Mesh::start(to_v1).await;
    let saying = |text: &'static str| {
        Backend::raw(
            move |mut stream, _| async move { drop(stream.write_all(text.as_bytes()).await) },
        )
    };
    let api = [
        Backend::with_body("v1").await,
        Backend::with_body("v2").await,
    ];
    let db = [saying("v1").await, saying("v2").await];
    mesh.register("api", &api.each_ref()).await;
    mesh.register("db", &db.each_ref()).await;
    let dial = async |service: &str, name: &str| {
        let ip = open_address(&mesh.caller, CallerNetwork::Shared, service, Some(name)).await;
        Client::connect((ip.unwrap(), PORT).into()).await
    };
    for name in ["v1", "v2"].repeat(4) {
        let url = format!("http://{name}.api.default.instances.skein/");
        assert_eq!(mesh.get(&url).await.text(), name);
        assert_eq!(get(&mut dial("api", name).await, "/").await.text(), name);
        expect(&mut dial("db", name).await, name).await;
    }
    assert_eq!(get(&mut dial("api", "v3").await, "/").await.status, 503);
}

#[tokio::test]
async fn the_edge_refuses_the_hosts_of_services() {
    let edge = "{ kind: Listener, name: edge, bind: 'EDGE', protocol: http }\n---\n\
        { kind: VirtualHost, name: all, domains: ['*'], routes: [{ respond: { status: 200 } }] }";
    let proxy = TestProxy::start(&format!("{TWO_PORTS}---\n{edge}")).await;
    let mut client = Client::connect(proxy.address("edge")).await;
    for url in ["http://api.skein/", "http://A.b.SKEIN.:80/"] {
        assert_eq!(get(&mut client, url).await.status, 404, "{url}");
    }
    assert_eq!(get(&mut client, "http://skein.test/").await.status, 200);
}
