//! Load balancing: consistent hashing across workers and nodes, peak EWMA and slow start.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::harness::{Backend, Client, TIMEOUT, TestProxy, config, ok};

/// The number of connections made per key. The kernel spreads them over both workers; the chance
/// that one worker gets none of 16 is 1 in 2^15.
const CONNECTIONS: usize = 16;

/// Upstreams that respond with their own names.
async fn backends() -> Vec<Backend> {
    let mut backends = Vec::new();
    for name in ["a", "b", "c", "d"] {
        backends.push(Backend::with_body(name).await);
    }
    backends
}

fn addresses(backends: &[Backend]) -> Vec<SocketAddr> {
    backends.iter().map(|backend| backend.address).collect()
}

/// Sends a request with this optional header on a new connection. Returns the name of the upstream
/// that served it.
async fn served_by(proxy: &TestProxy, path: &str, field: &str) -> String {
    let mut client = proxy.connect().await;
    let field = if field.is_empty() {
        String::new()
    } else {
        format!("{field}\r\n")
    };
    client
        .send(&format!("GET {path} HTTP/1.1\r\nhost: a\r\n{field}\r\n"))
        .await;
    client.response().await.text().to_owned()
}

/// Asserts that both workers always pick the same upstream for this request, and returns its name.
async fn always_served_by(proxy: &TestProxy, path: &str, field: &str) -> String {
    let first = served_by(proxy, path, field).await;
    for _ in 1..CONNECTIONS {
        assert_eq!(served_by(proxy, path, field).await, first, "{path} {field}");
    }
    first
}

#[tokio::test]
async fn a_header_hashes_to_the_same_upstream_on_every_worker_and_node() {
    let backends = backends().await;
    for balance in ["ring_hash", "maglev"] {
        let yaml = config(
            "hash: [{ header: x-user }]",
            &format!("balance: {balance}"),
            &addresses(&backends),
        );
        let (node, other_node) = (TestProxy::start(&yaml).await, TestProxy::start(&yaml).await);
        let mut upstreams = BTreeSet::new();
        for user in 0..24 {
            let field = format!("x-user: {user}");
            let home = always_served_by(&node, "/", &field).await;
            assert_eq!(served_by(&other_node, "/", &field).await, home);
            upstreams.insert(home);
        }
        assert!(
            upstreams.len() >= 3,
            "{balance}: users spread: {upstreams:?}"
        );
        let mut anonymous = BTreeSet::new();
        for _ in 0..64 {
            anonymous.insert(served_by(&node, "/", "").await);
        }
        assert!(anonymous.len() >= 3, "{balance}: {anonymous:?}");
    }
}

#[tokio::test]
async fn a_generated_cookie_hashes_to_the_same_upstream() {
    let backends = backends().await;
    let proxy = TestProxy::start(&config(
        // The removal applies only to the upstream's cookies.
        "hash: [{ cookie: { name: sid, ttl: 1h, path: / } }]\n    headers: { response: { remove: [set-cookie] } }",
        "balance: maglev",
        &addresses(&backends),
    ))
    .await;
    let mut upstreams = BTreeSet::new();
    for _ in 0..16 {
        let first = proxy.get("/").await;
        let [cookie] = *first.header("set-cookie") else {
            panic!("one cookie is made: {}", first.head);
        };
        let (pair, rest) = cookie.split_once("; ").unwrap();
        assert!(pair.starts_with("sid="), "{cookie}");
        assert_eq!(rest, "Max-Age=3600; Path=/; HttpOnly");
        let field = format!("cookie: theme=dark; {pair}");
        assert_eq!(always_served_by(&proxy, "/", &field).await, first.text());
        upstreams.insert(first.text().to_owned());
    }
    assert!(upstreams.len() >= 2, "clients spread: {upstreams:?}");
    // A client that already has the cookie does not get a new one.
    let mut client = proxy.connect().await;
    client
        .send("GET / HTTP/1.1\r\nhost: a\r\ncookie: sid=1\r\n\r\n")
        .await;
    assert!(client.response().await.header("set-cookie").is_empty());
}

#[tokio::test]
async fn a_query_parameter_is_hashed_unless_a_terminal_header_precedes_it() {
    let backends = backends().await;
    let proxy = TestProxy::start(&config(
        "hash: [{ header: x-user, terminal: true }, { query_parameter: user }]",
        "balance: ring_hash",
        &addresses(&backends),
    ))
    .await;
    let (mut by_query, mut by_header) = (BTreeSet::new(), BTreeSet::new());
    for user in 0..16 {
        let path = format!("/?user={user}");
        by_query.insert(always_served_by(&proxy, &path, "").await);
        by_header.insert(served_by(&proxy, &path, "x-user: ann").await);
    }
    assert!(by_query.len() >= 3, "{by_query:?}");
    assert_eq!(by_header.len(), 1, "{by_header:?}");
}

/// Connects from this source address.
async fn connect_from(source: &str, address: SocketAddr) -> Client {
    let socket = TcpSocket::new_v4().unwrap();
    let source: SocketAddr = format!("{source}:0").parse().unwrap();
    socket.bind(source).unwrap();
    Client {
        stream: socket.connect(address).await.unwrap(),
        buffer: Vec::new(),
    }
}

#[tokio::test]
async fn a_client_address_hashes_to_the_same_upstream() {
    let backends = backends().await;
    for (hash, balance) in [
        ("{ header: x-user }", "ip_hash"),
        ("{ source_ip: true }", "maglev"),
    ] {
        let (hash, balance) = (format!("hash: [{hash}]"), format!("balance: {balance}"));
        let proxy = TestProxy::start(&config(&hash, &balance, &addresses(&backends))).await;
        let mut upstreams = BTreeSet::new();
        for last in 1..17 {
            let mut of_client = BTreeSet::new();
            for user in 0..4 {
                let source = format!("127.0.1.{last}");
                let mut client = connect_from(&source, proxy.address("edge")).await;
                client
                    .send(&format!(
                        "GET / HTTP/1.1\r\nhost: a\r\nx-user: {user}\r\n\r\n"
                    ))
                    .await;
                of_client.insert(client.response().await.text().to_owned());
            }
            assert_eq!(of_client.len(), 1, "{hash} {of_client:?}");
            upstreams.append(&mut of_client);
        }
        assert!(upstreams.len() >= 3, "{hash} clients spread: {upstreams:?}");
    }
}

#[tokio::test]
async fn a_tcp_client_hashes_to_the_same_upstream() {
    let mut backends = Vec::new();
    for name in *b"abcd" {
        backends.push(
            Backend::raw(move |mut stream, _| async move {
                use tokio::io::AsyncWriteExt as _;
                let _ = stream.write_all(&[name]).await;
            })
            .await,
        );
    }
    let endpoints: Vec<String> = addresses(&backends)
        .iter()
        .map(|address| format!("\"{address}\""))
        .collect();
    for balance in ["ip_hash", "ring_hash", "maglev"] {
        let proxy = TestProxy::start(&format!(
            "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: web\n\
             ---\nkind: Cluster\nname: web\nbalance: {balance}\nendpoints: [{}]\n",
            endpoints.join(", ")
        ))
        .await;
        let mut upstreams = BTreeSet::new();
        for last in 1..17 {
            let mut of_client = BTreeSet::new();
            for _ in 0..4 {
                let source = format!("127.0.1.{last}");
                let mut client = connect_from(&source, proxy.address("edge")).await;
                let byte = timeout(TIMEOUT, client.stream.read_u8()).await.unwrap();
                of_client.insert(byte.unwrap());
            }
            assert_eq!(of_client.len(), 1, "{of_client:?}");
            upstreams.append(&mut of_client);
        }
        assert!(upstreams.len() >= 3, "clients spread: {upstreams:?}");
    }
}

#[tokio::test]
async fn only_the_keys_of_a_dead_endpoint_move() {
    let mut backends = backends().await;
    let proxy = TestProxy::start(&config(
        "hash: [{ header: x-user }]",
        "balance: maglev",
        &addresses(&backends),
    ))
    .await;
    let mut before = Vec::new();
    for user in 0..24 {
        before.push(served_by(&proxy, "/", &format!("x-user: {user}")).await);
    }
    // This closes its port and its connections.
    let gone = backends.remove(0);
    drop(gone);
    for (user, before) in before.iter().enumerate() {
        let field = format!("x-user: {user}");
        let after = always_served_by(&proxy, "/", &field).await;
        assert!(
            after == *before || before == "a",
            "{user}: {before} {after}"
        );
        assert_ne!(after, "a");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn peak_ewma_avoids_a_slow_endpoint() {
    let fast = Backend::with_body("quick").await;
    let late = Backend::raw(|mut stream, connection| async move {
        use tokio::io::AsyncWriteExt as _;
        let mut buffer = Vec::new();
        while crate::harness::read_request(&mut stream, &mut buffer, connection)
            .await
            .is_some()
        {
            tokio::time::sleep(std::time::Duration::from_millis(150)).await;
            if stream.write_all(&ok("late")).await.is_err() {
                return;
            }
        }
    })
    .await;
    let endpoints = [fast.address, late.address];
    let proxy = TestProxy::start(&config("", "balance: peak_ewma", &endpoints)).await;
    let mut slow_responses = 0;
    for _ in 0..60 {
        if served_by(&proxy, "/", "").await == "late" {
            slow_responses += 1;
        }
    }
    // Each worker has to learn this once, or twice if a request is still in flight.
    assert!(slow_responses <= 6, "{slow_responses}");
}

#[tokio::test]
async fn reports_the_slow_start_progress_of_an_endpoint() {
    let backends = backends().await;
    let at = addresses(&backends[..2]);
    let slow = "slow_start: { window: 1h }";
    let mut proxy = TestProxy::start(&config("timeout: 0s", slow, &at[..1])).await;
    // All endpoints start as new, at the minimum of a tenth of their weight.
    assert_eq!(
        proxy.server.slow_start_percent("default/web", at[0]),
        Some(10)
    );
    assert_eq!(proxy.server.slow_start_percent("default/web", at[1]), None);
    proxy.apply(&config("timeout: 0s", "", &at)).await;
    assert_eq!(proxy.server.slow_start_percent("default/web", at[0]), None);
}

#[tokio::test]
async fn a_header_is_hashed_after_the_config_sets_it() {
    let backends = backends().await;
    let set = "hash: [{ header: x-user }]\n    \
               headers: { request: { set: { x-user: '%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%' } } }";
    let yaml = |route: &str| config(route, "balance: maglev", &addresses(&backends));
    let mut proxy = TestProxy::start(&yaml("hash: [{ header: x-user }]")).await;
    let expected = served_by(&proxy, "/", "x-user: 127.0.0.1").await;
    let behind = served_by(&proxy, "/", "x-user: 192.0.2.1").await;
    proxy.apply(&yaml(set)).await;
    for user in 0..16 {
        assert_eq!(
            served_by(&proxy, "/", &format!("x-user: {user}")).await,
            expected
        );
    }
    let by_list = yaml("hash: [{ header: x-forwarded-for }]");
    proxy
        .apply(&(by_list + "---\nkind: Defaults\ntrusted_hops: 1"))
        .await;
    assert_eq!(always_served_by(&proxy, "/", "").await, expected);
    let field = "x-forwarded-for: 192.0.2.1";
    assert_eq!(always_served_by(&proxy, "/", field).await, behind);
    let nothing = set.replace("DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT", "REQ(x-absent)");
    proxy
        .apply(&yaml(
            &nothing.replace("x-user }]", "x-user }, { source_ip: true }]"),
        ))
        .await;
    let by_address = served_by(&proxy, "/", "").await;
    for user in 0..16 {
        assert_eq!(
            served_by(&proxy, "/", &format!("x-user: {user}")).await,
            by_address
        );
    }
    let removed = "hash: [{ header: x-user }]\n    headers: { request: { remove: [x-user] } }";
    proxy.apply(&yaml(removed)).await;
    assert_eq!(
        always_served_by(&proxy, "/", "x-user: 192.0.2.1").await,
        behind
    );
}

#[tokio::test]
async fn a_generated_cookie_has_its_attributes() {
    let backend = Backend::with_body("a").await;
    let route = "hash: [{ cookie: { name: s, ttl: 0s, domain: a.example, secure: true, same_site: none } }]";
    let proxy = TestProxy::start(&config(route, "balance: ring_hash", &[backend.address])).await;
    let response = proxy.get("/").await;
    let (_, attributes) = response.header("set-cookie")[0].split_once("; ").unwrap();
    assert_eq!(
        attributes,
        "Domain=a.example; Secure; SameSite=None; HttpOnly"
    );
}
