//! Fuzz targets: no query, response or `resolv.conf` may cause a panic. Not part of the product.

use std::net::{IpAddr, Ipv4Addr};

use futures_util::FutureExt as _;
use hickory_proto::op::Query;
use hickory_proto::rr::RecordType;
use proxy_config::compiled::ResourceName;

use crate::hosts::Hosts;
use crate::message::{EDNS_PAYLOAD_BYTES, Request, Response};
use crate::server::{self, Answer, InstanceRecord, Scope, Transport, Zone, look_up_from};
use crate::settings::{Settings, absolute_name};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("dns_response", response),
    ("resolv_conf", resolv_conf),
    ("dns_query", query),
];

/// The services `api`, with three instances, `large`, with 100, `closed`, whose address never
/// opens, and `store/db` and `com/example`, whose two instances are reached through the mesh.
pub(crate) struct SampleZone;

impl Zone for SampleZone {
    /// The last byte of an instance's address is the length of its name.
    async fn addresses(
        &self,
        service: &ResourceName,
        instances: &[Option<&str>],
    ) -> Option<Vec<Ipv4Addr>> {
        let address = |name: &Option<&str>| {
            let host = name.and_then(|it| it.len().try_into().ok());
            Ipv4Addr::new(127, 77, 0, host.unwrap_or(9))
        };
        (&*service.name != "closed").then(|| instances.iter().map(address).collect())
    }

    fn port(&self, service: &ResourceName, name: Option<&str>) -> Option<u16> {
        match (&*service.to_string(), name) {
            ("api" | "large" | "closed" | "localhost" | "store/db" | "com/example", None) => {
                Some(80)
            }
            ("store/db", Some("admin")) => Some(9000),
            _ => None,
        }
    }

    fn instances(&self, service: &ResourceName, _: Option<&str>) -> Vec<InstanceRecord> {
        let instance = |name: &str, ip: Option<IpAddr>, port| InstanceRecord {
            name: name.to_owned(),
            ip,
            port,
            weight: 1,
            priority: 0,
        };
        let on_port = |port| instance("m1", Some([10, 0, 0, 1].into()), Some(port));
        let without_port = instance("m2", Some([0xfd00, 0, 0, 0, 0, 0, 0, 1].into()), None);
        match &*service.name {
            "api" => vec![on_port(8000), on_port(8001), without_port],
            "large" => (8000..8100).map(on_port).collect(),
            "db" | "example" => vec![instance("m1", None, None), instance("db-0", None, None)],
            _ => Vec::new(),
        }
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        matches!(namespace, "default" | "store" | "com")
    }
}

fn query(bytes: &[u8]) {
    let client = ([127, 0, 0, 1], 5000).into();
    let response = match server::Query::parse(bytes, Transport::Udp, client) {
        Ok(query) => {
            let answer = look_up_from(&SampleZone, "store", query.name()).now_or_never();
            let answer = answer.expect("the sample never waits");
            assert!(query.scope() != Scope::Outside || answer == Answer::Outside);
            query.respond(&answer)
        }
        Err(Some(response)) => response,
        Err(None) => return,
    };
    assert_eq!(response[..2], bytes[..2], "the ID is kept");
    assert!(response.len() <= EDNS_PAYLOAD_BYTES.into());
}

/// The input is two bytes of flags, six of record counts, and the sections after the question.
fn response(bytes: &[u8]) {
    let Some((head, sections)) = bytes.split_first_chunk::<8>() else {
        return;
    };
    for of in [RecordType::A, RecordType::SRV] {
        let query = Query::query(absolute_name("a.test").expect("a valid name"), of);
        let request = Request { id: 7, query };
        let mut message = request.encode(false).expect("a valid query");
        message[2..4].copy_from_slice(&head[..2]);
        message[6..12].copy_from_slice(&head[2..]);
        message.extend(sections);
        if let Some(Response::Records(records)) = request.decode(&message) {
            assert!(records.data.iter().all(|data| data.record_type() == of));
        }
        message[1] = 8;
        assert!(request.decode(&message).is_none(), "the ID differs");
    }
}

/// The input is also read as a hosts file.
fn resolv_conf(bytes: &[u8]) {
    let settings = Settings::parse(&String::from_utf8_lossy(bytes), None);
    assert!(!settings.servers.is_empty() && settings.attempts > 0 && !settings.timeout.is_zero());
    let name = absolute_name("a.test").expect("a valid name");
    let candidates = settings.candidates("a.test", &name);
    assert!(candidates.iter().any(|candidate| candidate.name == name));
    Hosts::parse(&String::from_utf8_lossy(bytes)).addresses(&name);
}

#[test]
fn seeded_mutations_of_valid_inputs_cause_no_panic() {
    use rand::{RngExt as _, SeedableRng as _};

    let response = b"\x81\x80\0\x01\0\0\0\0\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04\x0a\0\0\x01";
    let file = b"nameserver fe80::1%1\nsearch a.b .\noptions ndots:2 timeout:1 attempts:1\n";
    let query = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x04_api\x04_tcp\x05skein\0\0\x21\0\x01";
    let mut random = rand::rngs::StdRng::seed_from_u64(29);
    for ((_, target), valid) in TARGETS.iter().zip([&response[..], file, query]) {
        for _ in 0..2000 {
            let mut input = valid.to_vec();
            for _ in 0..random.random_range(0..4) {
                input[random.random_range(0..valid.len())] = random.random();
            }
            target(&input);
        }
    }
}
