//! Tests of the zone's records, and of the server on loopback.

use hickory_proto::op::{self, Message};
use hickory_proto::rr::{Name, RecordType};

use super::forward::Forwarder;
use super::*;
use crate::fuzz::SampleZone;
use crate::message::Request;
use crate::resolver::Resolver;

const LOCAL: &str = "127.0.0.1:5000";

fn encoded(name: &str, of: RecordType) -> Vec<u8> {
    let query = op::Query::query(Name::from_ascii(name).unwrap(), of);
    Request { id: 7, query }.encode(false).unwrap()
}

fn respond(bytes: &[u8]) -> Message {
    let response = match Query::parse(bytes, Transport::Udp, LOCAL.parse().unwrap()) {
        Ok(query) => query.respond(&look_up(&SampleZone, query.name()).now_or_never().unwrap()),
        Err(response) => response.unwrap(),
    };
    Message::from_vec(&response).unwrap()
}

/// The answers, or `None` for NXDOMAIN.
fn ask(name: &str, of: RecordType) -> Option<Vec<String>> {
    let response = respond(&encoded(name, of));
    assert!(response.metadata.authoritative);
    assert_eq!(response.answers.is_empty(), response.authorities.len() == 1);
    let answers = response.answers.iter().map(|it| it.data.to_string());
    (response.metadata.response_code != ResponseCode::NXDomain).then(|| answers.collect())
}

#[test]
fn a_service_has_a_loopback_address_and_records_of_its_instances() {
    use RecordType::{A, AAAA, SRV};
    for name in ["api.skein.", "API.Default.SKEIN."] {
        assert_eq!(ask(name, A).unwrap(), ["127.77.0.9"]);
        assert_eq!(ask(name, AAAA), Some(vec![]));
    }
    assert_eq!(
        ask("api.default.instances.skein.", A).unwrap(),
        ["10.0.0.1"]
    );
    assert_eq!(
        ask("api.default.instances.skein.", AAAA).unwrap(),
        ["fd00::1"]
    );
    assert_eq!(ask(PROBE_NAME, A).unwrap(), ["127.0.0.1"]);
    let target = "0a000001.api.default.instances.skein.";
    let expected = [format!("0 1 8000 {target}"), format!("0 1 8001 {target}")];
    assert_eq!(ask("_api._tcp.skein.", SRV).unwrap(), expected);
    assert_eq!(ask("_api._tcp.default.skein.", SRV).unwrap(), expected);
    assert_eq!(ask(target, A).unwrap(), ["10.0.0.1"]);
}

#[test]
fn only_names_with_nothing_below_them_are_nxdomain() {
    for name in [
        "",
        "default.",
        "instances.",
        "default.instances.",
        "_tcp.default.",
    ] {
        assert_eq!(ask(&format!("{name}skein."), RecordType::A), Some(vec![]));
    }
    for name in [
        "web",
        "api.shop",
        "x.api.default",
        "0a000009.api.default.instances",
    ] {
        assert_eq!(ask(&format!("{name}.skein."), RecordType::A), None);
    }
}

#[test]
fn an_instance_has_a_name_whether_or_not_it_runs() {
    use RecordType::{A, SRV};
    let all = ask("db.store.instances.skein.", A).unwrap();
    assert_eq!(all, ["127.77.0.2", "127.77.0.4"]);
    let later = ask("later.db.store.instances.skein.", A).unwrap();
    assert_eq!(later, ["127.77.0.5"]);
    for (name, port) in [("_db._tcp.store", 80), ("_admin._tcp.db.store", 9000)] {
        let expected =
            ["m1", "db-0"].map(|it| format!("0 1 {port} {it}.db.store.instances.skein."));
        assert_eq!(ask(&format!("{name}.skein."), SRV).unwrap(), expected);
    }
    for name in [
        "a_b.db.store.instances",
        "m1.web.store.instances",
        "_x._tcp.db.store",
    ] {
        assert_eq!(ask(&format!("{name}.skein."), A), None, "{name}");
    }
}

#[test]
fn a_workload_has_the_names_of_kubernetes_but_loses_no_public_name() {
    let ask = |own, name| look_up_from(&SampleZone, own, name).now_or_never().unwrap();
    let at = |host| Records {
        addresses: vec![[127, 77, 0, host].into()],
        targets: Vec::new(),
    };
    for (names, expected) in [
        (
            "db db.store db.store.svc api.default api.skein",
            Answer::Found(at(9)),
        ),
        ("example.com.svc.cluster.local", Answer::Found(at(9))),
        (
            "db-0.db.store db-0.db.store.svc.cluster.local",
            Answer::Found(at(4)),
        ),
        ("example.com", Answer::Fallback(at(9))),
        ("www.example.com one.db", Answer::Fallback(at(3))),
        (
            "api other.com a.b.example.com web.store.svc svc",
            Answer::Outside,
        ),
        ("db.skein", Answer::Absent),
    ] {
        for name in names.split(' ') {
            assert_eq!(ask("store", name), expected, "{name}");
            assert!(Scope::of(name) != Scope::Outside || expected == Answer::Outside);
        }
    }
    assert_eq!(ask("default", "localhost"), Answer::Outside);
    for name in ["_admin._tcp.db", "_admin._tcp.db.store.svc.cluster.local"] {
        let Answer::Found(records) = ask("store", name) else {
            panic!("{name} has no records");
        };
        assert_eq!(records.targets[0].host, "m1.db.store.svc.cluster.local");
    }
}

#[test]
fn reports_what_it_cannot_serve_as_an_error() {
    let code = |bytes: &[u8]| respond(bytes).metadata.response_code;
    let closed = encoded("closed.skein.", RecordType::A);
    assert_eq!(code(&closed), ResponseCode::ServFail);
    let mut bytes = encoded("api-skein.", RecordType::A);
    bytes[16] = b'.';
    assert_eq!(code(&bytes), ResponseCode::Refused, "it has one label");
    assert_eq!(code(&bytes[..15]), ResponseCode::FormErr);
    bytes[2] |= 0x80;
    let parsed = Query::parse(&bytes, Transport::Udp, LOCAL.parse().unwrap());
    assert!(matches!(parsed, Err(None)), "a response is ignored");
}

struct SampleHandler(Forwarder);

impl Handler for SampleHandler {
    async fn handle(&self, query: &Query) -> Vec<u8> {
        match look_up(&SampleZone, query.name()).await {
            Answer::Outside => self.0.forward(query, query.transport()).await,
            answer => query.respond(&answer),
        }
    }
}

async fn start(upstreams: impl FnOnce(SocketAddr) -> Vec<SocketAddr>) -> SocketAddr {
    // The UDP port with the number of the free TCP port may be taken.
    loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        if let Ok(udp) = UdpSocket::bind(address).await {
            let handler = SampleHandler(Forwarder::new(address, upstreams(address)));
            tokio::spawn(async move { Server { udp, tcp }.run(&handler).await });
            return address;
        }
    }
}

#[tokio::test]
async fn a_resolver_gets_a_large_response_over_tcp() {
    let bytes = encoded("_large._tcp.skein.", RecordType::SRV);
    assert!(respond(&bytes).metadata.truncation);
    let resolver = Resolver::new(vec![start(|own| vec![own]).await]);
    let name = proxy_config::DnsName::Service("_large._tcp.skein".into());
    assert_eq!(resolver.resolve(&name).await.unwrap().endpoints.len(), 100);
}

#[tokio::test]
async fn forwards_other_names_past_itself_and_a_failing_server() {
    let failing = start(|own| vec![own]).await;
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let server = start(|own| vec![own, failing, upstream.local_addr().unwrap()]).await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut query = encoded("example.test.", RecordType::TXT);
    client.send_to(&query, server).await.unwrap();

    let mut buffer = [0; 512];
    let (length, forwarder) = upstream.recv_from(&mut buffer).await.unwrap();
    assert_eq!(buffer[2..length], query[2..]);
    buffer[2] |= 0x80;
    let mut forged = buffer;
    (forged[0], forged[3]) = (!forged[0], 3);
    for response in [forged, buffer] {
        upstream
            .send_to(&response[..length], forwarder)
            .await
            .unwrap();
    }

    let length = client.recv(&mut buffer).await.unwrap();
    query[2] |= 0x80;
    assert_eq!(buffer[..length], query);
}
