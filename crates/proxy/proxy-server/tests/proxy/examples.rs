//! Sends traffic through each config in `config-examples`: to every HTTP, TCP and UDP listener, and
//! for every expectation of a virtual host.
//!
//! Endpoints are replaced by upstreams that respond with their cluster's name. All certificate
//! files and Secrets are replaced by one certificate that covers every name in the example. Service
//! discovery, DNS, health checks and calls to Services need a mesh, so the workspace's `tests/`
//! cover those.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use h2::server;
use proxy_config::parse_documents;
use serde_json::{Value, json};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout};

use crate::harness::{Backend, Client, Response, TIMEOUT, TestProxy, fresh_address, ok};
use crate::http2::{Call, send_text, upstream};
use crate::pki::{Authority, Pair, connect};

const ADDRESS_RESPONSE: &str = "an address";

/// An example config whose endpoints have been replaced by test upstreams.
struct Example {
    resources: Vec<Value>,
    identity: Identity,
    _backends: Vec<Backend>,
}

/// The CA and the certificate that every party in an example uses.
struct Identity {
    ca: Authority,
    pair: Pair,
}

impl Example {
    async fn read(name: &str, text: &str) -> Self {
        let resources = parse_documents(name, text).unwrap();
        let resources = resources.iter();
        let mut resources: Vec<Value> = resources
            .map(|item| serde_json::from_slice(&item.canonical_json()).unwrap())
            .collect();
        let tls_identity = Identity::of(&resources);
        let passthrough = passthrough_clusters(&resources);
        let mut backends = Vec::new();
        for resource in &mut resources {
            tls_identity.substitute(resource);
            let fields = resource.as_object_mut().unwrap();
            fields.remove("nodes");
            match fields["kind"].as_str().unwrap() {
                "Listener" => fields["bind"] = json!(fresh_address()),
                "VirtualHost" => backends.extend(replace_addresses(resource).await),
                "Cluster" => {
                    for elsewhere in ["service", "proxy_protocol", "probe"] {
                        fields.remove(elsewhere);
                    }
                    let cluster = fields["name"].as_str().unwrap().to_owned();
                    if let Some(tls) = fields.get_mut("tls") {
                        tls.as_object_mut().unwrap().remove("pinned_sha256");
                        tls["trusted_ca"] = json!(tls_identity.ca.ca());
                    }
                    let terminates_tls =
                        fields.contains_key("tls") || passthrough.contains(&cluster);
                    let is_h2 = fields.get("http") == Some(&json!("h2"));
                    let endpoints = fields.entry("endpoints").or_insert_with(|| json!([""]));
                    for endpoint in endpoints.as_array_mut().unwrap() {
                        let backend = match (terminates_tls, is_h2) {
                            (false, false) => named_upstream(&cluster).await,
                            (false, true) => named_h2_upstream(&cluster).await,
                            (true, false) => named_tls_upstream(&cluster, &tls_identity).await,
                            (true, true) => {
                                panic!("{name}: no upstream speaks HTTP/2 over TLS yet")
                            }
                        };
                        match endpoint {
                            Value::Object(endpoint) => endpoint["address"] = json!(backend.address),
                            plain => *plain = json!(backend.address),
                        }
                        backends.push(backend);
                    }
                }
                _ => {}
            }
        }
        Self {
            resources,
            identity: tls_identity,
            _backends: backends,
        }
    }

    /// Sends a request for this host and returns the response.
    async fn send(&self, listener: &Value, host: &str, request: &str) -> Response {
        let address = address(listener);
        if listener["tls"].is_null() {
            let mut client = Client::connect(address).await;
            client.send(request).await;
            return client.response().await;
        }
        let own = self.identity.ca.client(Some(&self.identity.pair));
        let mut client = connect(own, address, host).await;
        client.send(request).await;
        client.response().await
    }

    fn of_kind(&self, kind: &str) -> impl Iterator<Item = &Value> {
        self.resources
            .iter()
            .filter(move |item| item["kind"] == kind)
    }

    /// The http listeners that a virtual host attaches to.
    fn listeners<'a>(&'a self, host: &'a Value) -> impl Iterator<Item = &'a Value> {
        self.of_kind("Listener").filter(|listener| {
            let name = listener["name"].as_str().unwrap();
            let own = |item: &Value| item.as_str().unwrap().rsplit('/').next() == Some(name);
            let expected = host["listeners"].as_array();
            listener["protocol"] == "http" && expected.is_none_or(|all| all.iter().any(own))
        })
    }
}

impl Identity {
    fn of(resources: &[Value]) -> Self {
        // The server name for requests that name no host.
        let mut names = BTreeSet::from(["localhost".to_owned()]);
        for resource in resources {
            names_in(resource, &mut names);
        }
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let ca = Authority::new();
        let pair = ca.issue("all", &names);
        Self { ca, pair }
    }

    /// Substitutes this identity for every certificate file and Secret in `value`.
    fn substitute(&self, value: &mut Value) {
        if let Value::Array(all) = value {
            return all.iter_mut().for_each(|item| self.substitute(item));
        }
        for (field, value) in value.as_object_mut().into_iter().flatten() {
            let own = match field.as_str() {
                "certificate_chain" => &self.pair.certificate,
                "private_key" => &self.pair.key,
                "trusted_ca" => &self.ca.ca(),
                _ => {
                    self.substitute(value);
                    continue;
                }
            };
            match value.as_str().unwrap() {
                file if file.starts_with('/') => {
                    let copy = self.ca.path().join(file.rsplit('/').next().unwrap());
                    std::fs::copy(own, &copy).unwrap();
                    *value = json!(copy);
                }
                pem if pem.starts_with("-----BEGIN ") => {
                    *value = json!(std::fs::read_to_string(own).unwrap());
                }
                _secret => {}
            }
        }
    }
}

/// Replaces each address in a route's `to` by an upstream that responds with [`ADDRESS_RESPONSE`].
async fn replace_addresses(host: &mut Value) -> Vec<Backend> {
    let routes = host["routes"].as_array().unwrap().clone();
    let targets = routes.iter().filter_map(|route| route["to"].as_str());
    let mut backends = Vec::new();
    for address in targets.filter(|to| to.contains(':')) {
        let backend = named_upstream(ADDRESS_RESPONSE).await;
        let replaced = host
            .to_string()
            .replace(address, &backend.address.to_string());
        *host = serde_json::from_str(&replaced).unwrap();
        backends.push(backend);
    }
    backends
}

/// Collects the names that the certificate must cover.
fn names_in(value: &Value, names: &mut BTreeSet<String>) {
    if let Value::Array(all) = value {
        return all.iter().for_each(|item| names_in(item, names));
    }
    for (field, value) in value.as_object().into_iter().flatten() {
        let (item, all) = (value.as_str(), value.as_array());
        let all = all.into_iter().flatten().filter_map(Value::as_str);
        match field.as_str() {
            "domains" | "sni" | "subject_alt_names" | "server_names" => {
                let named = item.into_iter().chain(all);
                let named = named.filter(|name| !name.ends_with(".*") && *name != "*");
                names.extend(named.map(|name| name.replace("/*", "/web")));
            }
            _ => names_in(value, names),
        }
    }
}

/// The clusters behind TLS passthrough listeners.
fn passthrough_clusters(resources: &[Value]) -> BTreeSet<String> {
    let listeners = resources.iter();
    let listeners = listeners.filter(|item| item["protocol"] == "tls_passthrough");
    let all = listeners.flat_map(|listener| {
        let routes = listener["routes"].as_array().into_iter().flatten();
        let to = routes.map(|route| &route["to"]).chain([&listener["to"]]);
        to.flat_map(targets)
    });
    all.collect()
}

/// A listener's address.
fn address(listener: &Value) -> SocketAddr {
    listener["bind"].as_str().unwrap().parse().unwrap()
}

/// Whether a virtual host serves only CONNECT, which the `upgrades` tests cover.
fn is_tunnel(host: &Value) -> bool {
    let mut routes = host["routes"].as_array().unwrap().iter();
    routes.all(|route| route["match"]["methods"] == json!(["CONNECT"]))
}

/// An upstream that responds with its cluster's name, over HTTP and UDP.
async fn named_upstream(cluster: &str) -> Backend {
    let (backend, socket) = loop {
        let name = cluster.to_owned();
        let backend = Backend::http(move |_| ok(&name)).await;
        // Another test may be using the UDP port.
        if let Ok(socket) = UdpSocket::bind(backend.address).await {
            break (backend, socket);
        }
    };
    let name = cluster.to_owned();
    tokio::spawn(async move {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 64]).await {
            let _ = socket.send_to(name.as_bytes(), from).await;
        }
    });
    backend
}

async fn named_h2_upstream(cluster: &str) -> Backend {
    let name = cluster.to_owned();
    upstream(server::Builder::new(), move |(_, respond): Call, _| {
        let name = name.clone();
        async move { send_text(respond, name) }
    })
    .await
}

async fn named_tls_upstream(cluster: &str, identity: &Identity) -> Backend {
    let name = cluster.to_owned();
    let acceptor = identity
        .ca
        .server_with_alpn(&identity.pair, &["http/1.1", "acme-tls/1"]);
    let open = move |stream| {
        let accept = acceptor.accept(stream);
        async move { accept.await.ok() }
    };
    Backend::http_over(open, move |_| ok(&name)).await
}

/// The clusters that a `to` names.
fn targets(to: &Value) -> Vec<String> {
    let name = |item: &Value| item.as_str().unwrap().to_owned();
    match to {
        Value::Object(weighted) => weighted.keys().cloned().collect(),
        Value::Array(all) => all.iter().map(|item| name(&item["cluster"])).collect(),
        item => vec![name(item)],
    }
}

/// Sends the request that an expectation describes, and checks the response.
async fn expect(
    example: &Example,
    listener: &Value,
    host: &Value,
    expected: &Value,
) -> Result<(), String> {
    let domains = host["domains"].as_array().unwrap().iter();
    let mut domains = domains.map(|domain| domain.as_str().unwrap());
    let exact = domains.find(|domain| !domain.contains('*'));
    let authority = expected["host"].as_str().or(exact).unwrap_or("localhost");
    let method = expected["method"].as_str().unwrap_or("GET");
    let mut request = format!(
        "{method} {} HTTP/1.1\r\nhost: {authority}\r\n",
        expected["get"].as_str().unwrap()
    );
    for (name, value) in expected["headers"].as_object().into_iter().flatten() {
        request += &format!("{name}: {}\r\n", value.as_str().unwrap());
    }
    request += "\r\n";
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response = example.send(listener, authority, &request).await;
        let holds = if let Some(to) = expected["to"].as_str() {
            // With a weighted split, other clusters may respond first.
            match to.contains(':') {
                true => response.text() == ADDRESS_RESPONSE,
                false => response.text() == to.rsplit('/').next().unwrap(),
            }
        } else if let Some(url) = expected["redirect"].as_str() {
            // Expectations are written for plaintext requests.
            let over_tls = url.replacen("http:", "https:", 1);
            let url = if listener["tls"].is_null() {
                url
            } else {
                &over_tls
            };
            response.header("location") == [url]
        } else {
            response.status == expected["status"].as_u64().unwrap_or(404) as u16
        };
        if holds {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(format!("{expected}: {}", response.head));
        }
    }
}

/// Checks that each passthrough route's ClientHello reaches its cluster.
async fn check_passthrough(example: &Example, listener: &Value) {
    let routes = listener["routes"].as_array().unwrap().iter();
    let route_hellos = routes.map(|route| {
        let (names, alpn) = (&route["match"]["server_names"], &route["match"]["alpn"]);
        (names[0].as_str(), alpn[0].as_str(), &route["to"])
    });
    for (name, alpn, to) in route_hellos.chain([(None, None, &listener["to"])]) {
        let mut config = example.identity.ca.client(None);
        config.alpn_protocols = alpn
            .map(|alpn| alpn.as_bytes().to_vec())
            .into_iter()
            .collect();
        let name = name.unwrap_or("localhost");
        let mut client = connect(config, address(listener), name).await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let response = client.response().await;
        assert!(
            targets(to).contains(&response.text().to_owned()),
            "{listener}: {name} {alpn:?}"
        );
    }
}

/// Checks that a TCP or UDP listener forwards to one of its clusters.
async fn check_tcp_or_udp(listener: &Value) {
    let address = address(listener);
    let cluster = if listener["protocol"] == "udp" {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect(address).await.unwrap();
        socket.send(b"x").await.unwrap();
        let mut response = [0; 64];
        let read = timeout(TIMEOUT, socket.recv(&mut response)).await;
        String::from_utf8_lossy(&response[..read.unwrap().unwrap()]).into_owned()
    } else {
        let mut client = Client::connect(address).await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        client.response().await.text().to_owned()
    };
    assert!(
        targets(&listener["to"]).contains(&cluster),
        "{listener}: {cluster}"
    );
}

fn is_for_service_calls(host: &Value) -> bool {
    let mut domains = host["domains"].as_array().unwrap().iter();
    domains.all(|domain| domain.as_str().unwrap().ends_with(".skein"))
}

fn routes_only_to_services(host: &Value) -> bool {
    let mut routes = host["routes"].as_array().unwrap().iter();
    routes.all(|route| route["to"]["service"].is_string() || route["to"][0]["service"].is_string())
}

#[tokio::test]
async fn every_example_meets_its_expectations() {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../config-examples");
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|it| it != "yaml") {
            continue;
        }
        let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
        let text = std::fs::read_to_string(&path).unwrap();
        let example = Example::read(&name, &text).await;
        let config: Vec<_> = example.resources.iter().map(Value::to_string).collect();
        let _proxy = TestProxy::start(&config.join("\n---\n")).await;
        let mut covered = BTreeSet::new();
        for host in example
            .of_kind("VirtualHost")
            .filter(|host| !is_tunnel(host))
        {
            if is_for_service_calls(host) {
                continue;
            }
            if routes_only_to_services(host) {
                covered.extend(example.listeners(host).map(address));
                continue;
            }
            let expected = host["expect"].as_array();
            let expected = expected.unwrap_or_else(|| panic!("{name}: add `expect` to {host}"));
            for listener in example.listeners(host) {
                for expectation in expected {
                    let found = expect(&example, listener, host, expectation).await;
                    found.unwrap_or_else(|error| panic!("{name}: {error}"));
                }
                covered.insert(address(listener));
            }
        }
        for listener in example.of_kind("Listener") {
            match listener["protocol"].as_str().unwrap() {
                "http" if listener["redirect_to_https"].is_number() => {
                    let request =
                        "POST /a?b HTTP/1.1\r\nhost: new.test\r\ncontent-length: 0\r\n\r\n";
                    let response = example.send(listener, "new.test", request).await;
                    let url = format!("https://new.test:{}/a?b", listener["redirect_to_https"]);
                    assert_eq!(response.status, 308);
                    assert_eq!(response.header("location"), [url]);
                }
                "http" => assert!(
                    covered.contains(&address(listener)),
                    "{name}: no expectation covers {listener}"
                ),
                "tls_passthrough" => check_passthrough(&example, listener).await,
                _ => check_tcp_or_udp(listener).await,
            }
        }
    }
}
