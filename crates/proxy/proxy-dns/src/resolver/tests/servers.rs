//! Several servers, slow and broken ones, and the search list: glibc's rules against mock servers.

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::Record;
use hickory_proto::rr::rdata::{A, CNAME, SOA};

use super::dns::{DnsBehavior, DnsServer};
use super::*;

/// For tests that wait for a timeout. Enough attempts are allowed that load cannot fail them.
const SHORT: Duration = Duration::from_millis(200);

/// A UDP server whose responses a test scripts.
struct Mock {
    address: SocketAddr,
    /// Each query so far, as `name TYPE`.
    log: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    /// `script` turns an empty response into the datagrams that are sent, each after `delay`.
    async fn start(
        delay: Duration,
        script: impl Fn(Message) -> Vec<Vec<u8>> + Send + 'static,
    ) -> Self {
        let socket = Arc::new(tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let (address, log) = (
            socket.local_addr().unwrap(),
            Arc::<Mutex<Vec<_>>>::default(),
        );
        let queries = log.clone();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let mut response = Message::from_vec(&buffer[..length])
                    .unwrap()
                    .into_response();
                response.metadata.recursion_available = true;
                let query = &response.queries[0];
                queries
                    .lock()
                    .push(format!("{} {}", query.name, query.query_type));
                let (socket, datagrams) = (socket.clone(), script(response));
                tokio::spawn(async move {
                    tokio::time::sleep(delay).await;
                    for datagram in datagrams {
                        let _ = socket.send_to(&datagram, client).await;
                    }
                });
            }
        });
        Self { address, log }
    }

    async fn with(script: impl Fn(Message) -> Vec<Vec<u8>> + Send + 'static) -> Self {
        Self::start(Duration::ZERO, script).await
    }

    /// The names in A queries.
    fn names(&self) -> Vec<String> {
        let log = self.log.lock();
        let names = log.iter().filter_map(|query| query.strip_suffix(" A"));
        names.map(str::to_owned).collect()
    }

    fn is_unused(&self) -> bool {
        self.log.lock().is_empty()
    }
}

fn send(response: &Message) -> Vec<Vec<u8>> {
    vec![response.to_vec().unwrap()]
}

fn is_for(response: &Message, of: RecordType) -> bool {
    response.queries[0].query_type == of
}

fn name_of(response: &Message) -> String {
    response.queries[0].name.to_ascii()
}

/// The host has the address 10.0.0.`last`, and no other.
fn host(mut response: Message, last: u8) -> Vec<Vec<u8>> {
    if is_for(&response, RecordType::A) {
        let name = response.queries[0].name.clone();
        response.add_answer(Record::from_rdata(
            name,
            60,
            RData::A(A::new(10, 0, 0, last)),
        ));
    }
    send(&response)
}

fn error(mut response: Message, code: ResponseCode) -> Vec<Vec<u8>> {
    response.metadata.response_code = code;
    send(&response)
}

fn resolver(file: &str, servers: &[SocketAddr], timeout: Option<Duration>) -> ResolverSnapshot {
    let mut settings = Settings::parse(file, None);
    settings.servers = servers.to_vec();
    if let Some(timeout) = timeout {
        (settings.timeout, settings.attempts) = (timeout, 100);
    }
    ResolverSnapshot::with(settings, b"")
}

#[tokio::test]
async fn a_slow_first_server_wins_and_the_second_never_sees_the_name() {
    let first = Mock::start(SHORT, |response| host(response, 1)).await;
    let second = Mock::with(|response| error(response, ResponseCode::NXDomain)).await;
    let resolver = resolver("", &[first.address, second.address], None);
    for _ in 0..3 {
        assert_eq!(addresses(&resolver, "api.internal").await, ["10.0.0.1:80"]);
    }
    assert!(second.is_unused());
}

#[tokio::test]
async fn nxdomain_and_nodata_are_final_and_have_the_ttl_of_the_soa() {
    for code in [ResponseCode::NXDomain, ResponseCode::NoError] {
        let first = Mock::with(move |mut response| {
            let soa = SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, 17);
            response.add_authority(Record::from_rdata(Name::root(), 60, RData::SOA(soa)));
            error(response, code)
        });
        let (first, second) = (first.await, Mock::with(|response| host(response, 2)).await);
        let resolver = resolver("", &[first.address, second.address], None);
        let resolution = resolver.host("api.internal", 80).await.unwrap();
        assert!(
            resolution.endpoints.is_empty() && resolution.failed.is_empty() && second.is_unused()
        );
        assert_eq!(resolution.ttl, Some(Duration::from_secs(17)));
    }
}

#[tokio::test]
async fn the_next_server_is_queried_after_an_error_a_referral_or_a_timeout() {
    type Script = fn(Message) -> Vec<Vec<u8>>;
    let scripts: [Script; 6] = [
        |response| error(response, ResponseCode::ServFail),
        |response| error(response, ResponseCode::Refused),
        |response| error(response, ResponseCode::NotImp),
        |mut response| {
            response.queries.clear();
            error(response, ResponseCode::Refused)
        },
        |mut response| {
            response.metadata.recursion_available = false;
            send(&response)
        },
        |_| Vec::new(),
    ];
    for script in scripts {
        let (first, second) = (Mock::with(script).await, Mock::with(|it| host(it, 2)).await);
        let resolver = resolver("", &[first.address, second.address], Some(SHORT));
        assert_eq!(addresses(&resolver, "api.internal").await, ["10.0.0.2:80"]);
        assert!(!first.is_unused());
    }
}

#[tokio::test]
async fn formerr_fails_without_querying_the_next_server() {
    let first = Mock::with(|response| error(response, ResponseCode::FormErr)).await;
    let second = Mock::with(|response| host(response, 2)).await;
    let resolver = resolver("", &[first.address, second.address], None);
    let resolution = resolver.host("api.internal", 80).await.unwrap();
    assert!(
        resolution.failed.len() == 1 && second.is_unused(),
        "{resolution:?}"
    );
}

#[tokio::test]
async fn a_closed_port_is_an_error_without_waiting_for_the_timeout() {
    // A socket that is connected elsewhere keeps its port, and the kernel rejects other senders.
    let closed = UdpSocket::bind("127.0.0.1:0").unwrap();
    closed.connect(closed.local_addr().unwrap()).unwrap();
    let resolver = resolver("", &[closed.local_addr().unwrap()], None);
    let response = resolver.host("api.internal", 80).await.unwrap();
    assert!(response.failed[0].1.0.contains("refused"), "{response:?}");
}

#[tokio::test]
async fn every_server_gets_every_attempt_and_the_error_names_them() {
    let first = Mock::with(|response| error(response, ResponseCode::ServFail)).await;
    let second = Mock::with(|response| error(response, ResponseCode::Refused)).await;
    let resolver = resolver("options attempts:3", &[first.address, second.address], None);
    let resolution = resolver.host("api.internal", 80).await.unwrap();
    assert_eq!((first.names().len(), second.names().len()), (3, 3));
    let (first, second) = (first.address, second.address);
    let expected = format!("api.internal. A: Server Failure at {first}, Query Refused at {second}");
    assert_eq!(resolution.failed[0].1.0, expected);
}

#[tokio::test]
async fn a_response_that_is_slower_than_one_attempt_serves_a_later_one() {
    let slow = Mock::start(2 * SHORT, |response| host(response, 1)).await;
    let resolver = resolver("options no-aaaa", &[slow.address], Some(SHORT));
    assert_eq!(addresses(&resolver, "api.internal").await, ["10.0.0.1:80"]);
    assert_eq!(slow.names().len(), slow.log.lock().len(), "no AAAA");
}

#[tokio::test]
async fn rotate_starts_each_lookup_at_the_next_server() {
    let (first, second) = (
        Mock::with(|it| host(it, 1)).await,
        Mock::with(|it| host(it, 1)).await,
    );
    let resolver = resolver("options rotate", &[first.address, second.address], None);
    for _ in 0..4 {
        addresses(&resolver, "api.internal").await;
    }
    assert_eq!((first.names().len(), second.names().len()), (2, 2));
}

#[tokio::test]
async fn a_server_that_fails_for_aaaa_does_not_leak_names_or_end_the_search() {
    let first = Mock::with(|response| match &*name_of(&response) {
        _ if is_for(&response, RecordType::AAAA) => error(response, ResponseCode::Refused),
        "api.b." => host(response, 1),
        _ => error(response, ResponseCode::NXDomain),
    });
    let (first, second) = (first.await, Mock::with(|response| host(response, 2)).await);
    let resolver = resolver("search a b", &[first.address, second.address], None);
    assert_eq!(addresses(&resolver, "api").await, ["10.0.0.1:80"]);
    assert!(second.is_unused());
}

#[tokio::test]
async fn a_lost_query_is_repeated_at_the_server_that_answered_the_other() {
    let is_first = std::sync::atomic::AtomicBool::new(true);
    let lossy = Mock::with(move |response| {
        let is_a = is_for(&response, RecordType::A);
        match is_a && is_first.swap(false, std::sync::atomic::Ordering::Relaxed) {
            true => Vec::new(),
            false => host(response, 1),
        }
    });
    let resolver = resolver("options timeout:1 attempts:1", &[lossy.await.address], None);
    assert_eq!(addresses(&resolver, "api.internal").await, ["10.0.0.1:80"]);
}

#[tokio::test]
async fn the_search_continues_as_in_glibc() {
    use ResponseCode::{NXDomain, NoError, Refused, ServFail};
    // The name, its first candidate, the response to that, and all candidates that are queried.
    for (text, first, code, expected) in [
        ("api", "api.a.", NXDomain, ["api.a.", "api.b."]),
        ("api", "api.a.", NoError, ["api.a.", "api.b."]),
        ("api", "api.a.", ServFail, ["api.a.", "api.b."]),
        ("api", "api.a.", Refused, ["api.a.", "api."]),
        ("api.x", "api.x.", ServFail, ["api.x.", "api.x.a."]),
        ("api.x", "api.x.", Refused, ["api.x.", "api.x.a."]),
    ] {
        let server = Mock::with(move |response| match name_of(&response) == first {
            true => error(response, code),
            false => host(response, 1),
        });
        let server = server.await;
        let resolver = resolver("search a b\noptions attempts:1", &[server.address], None);
        let resolution = resolver.host(text, 80).await.unwrap();
        assert_eq!(server.names(), expected, "{code}");
        assert_eq!(
            (&*resolution.fqdn, resolution.endpoints.len()),
            (expected[1], 1)
        );
    }
}

#[tokio::test]
async fn responses_to_other_queries_and_damage_after_the_answers_are_ignored() {
    let server = Mock::with(|response| {
        let (mut other_id, mut other_name) = (response.clone(), response.clone());
        other_id.metadata.id ^= 1;
        other_name.queries[0].name = Name::root();
        let mut damaged = host(response, 1);
        // It announces an additional record that it does not have.
        damaged[0][11] += 1;
        [
            vec![vec![0xff; 5]],
            host(other_id, 8),
            host(other_name, 9),
            damaged,
        ]
        .concat()
    });
    let resolver = resolver("", &[server.await.address], None);
    assert_eq!(addresses(&resolver, "api.internal").await, ["10.0.0.1:80"]);
}

#[tokio::test]
async fn a_server_without_edns_is_queried_again_without_it() {
    let server = Mock::with(|response| match response.edns {
        Some(_) => error(response, ResponseCode::FormErr),
        None => host(response, 1),
    });
    let server = server.await;
    let resolver = resolver("options edns0", &[server.address], None);
    assert_eq!(addresses(&resolver, "api.internal").await, ["10.0.0.1:80"]);
    assert_eq!(server.names().len(), 2);
}

#[tokio::test]
async fn an_alias_is_followed_and_a_loop_ends() {
    let server = Mock::with(|mut response| {
        let target = match &*name_of(&response) {
            "www.internal." => "api.internal",
            "loop.internal." => "loop.internal",
            _ => return host(response, 1),
        };
        let alias = RData::CNAME(CNAME(absolute_name(target).unwrap()));
        response.add_answer(Record::from_rdata(
            response.queries[0].name.clone(),
            9,
            alias,
        ));
        send(&response)
    });
    let resolver = resolver("", &[server.await.address], None);
    let resolution = resolver.host("www.internal", 80).await.unwrap();
    assert_eq!(
        (resolution.endpoints.len(), resolution.ttl),
        (1, Some(Duration::from_secs(9)))
    );
    assert!(addresses(&resolver, "loop.internal").await.is_empty());
}

#[tokio::test]
async fn use_vc_skips_udp() {
    let server = DnsServer::start(60);
    server.host("api.test", &["10.0.0.1"]);
    server.set_behavior(DnsBehavior::Truncating);
    let resolver = resolver("options use-vc", &[server.address], None);
    assert_eq!(addresses(&resolver, "api.test").await, ["10.0.0.1:80"]);
    assert_eq!(server.questions(), 2, "one for A and one for AAAA");
}
