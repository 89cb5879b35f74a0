//! Tests of the zone's records, and of the server on loopback.

use hickory_resolver::proto::op::{Message, Query};
use hickory_resolver::proto::rr::{Name, RecordType};

use super::*;
use crate::fuzz::SampleZone;
use crate::message::Request;
use crate::resolver::Resolver;

const LOCAL: &str = "127.0.0.1:5000";

fn encoded(name: &str, of: RecordType) -> Vec<u8> {
    let query = Query::query(Name::from_ascii(name).unwrap(), of);
    Request { id: 7, query }.encode(false).unwrap()
}

fn respond(bytes: &[u8], transport: Transport, client: &str) -> Message {
    match query::handle(bytes, &SampleZone, transport, client.parse().unwrap()) {
        Action::Respond(bytes) => Message::from_vec(&bytes).unwrap(),
        other => panic!("{other:?}"),
    }
}

/// The answers, or `None` for NXDOMAIN.
fn ask(name: &str, of: RecordType) -> Option<Vec<String>> {
    let response = respond(&encoded(name, of), Transport::Udp, LOCAL);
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
fn only_a_local_query_for_its_address_opens_a_service() {
    let bytes = encoded("closed.skein.", RecordType::A);
    let action = query::handle(&bytes, &SampleZone, Transport::Udp, LOCAL.parse().unwrap());
    assert!(matches!(action, Action::Open(_, service) if &*service.name == "closed"));
    let remote = respond(&bytes, Transport::Udp, "192.0.2.1:5000");
    assert_eq!(remote.metadata.response_code, ResponseCode::NoError);
    assert_eq!(ask("closed.skein.", RecordType::AAAA), Some(vec![]));
}

#[test]
fn refuses_what_it_does_not_serve() {
    let code = |bytes: &[u8], client| {
        respond(bytes, Transport::Udp, client)
            .metadata
            .response_code
    };
    let mut bytes = encoded("example.test.", RecordType::A);
    assert_eq!(code(&bytes, "192.0.2.1:5000"), ResponseCode::Refused);
    assert_eq!(code(&bytes[..15], LOCAL), ResponseCode::FormErr);
    bytes[2] |= 0x80;
    let action = query::handle(&bytes, &SampleZone, Transport::Udp, LOCAL.parse().unwrap());
    assert!(matches!(action, Action::Ignore), "a response is ignored");
}

async fn start(upstreams: impl FnOnce(SocketAddr) -> Vec<SocketAddr>) -> SocketAddr {
    // The UDP port with the number of the free TCP port may be taken.
    let server = loop {
        if let Ok(server) = Server::bind(([127, 0, 0, 1], 0).into()).await {
            break server;
        }
    };
    let address = server.local_addr();
    tokio::spawn(server.run(Arc::new(SampleZone), upstreams(address)));
    address
}

#[tokio::test]
async fn a_resolver_gets_a_large_response_over_tcp() {
    let bytes = encoded("_large._tcp.skein.", RecordType::SRV);
    assert!(respond(&bytes, Transport::Udp, LOCAL).metadata.truncation);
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
