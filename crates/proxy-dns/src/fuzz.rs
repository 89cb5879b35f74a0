//! Fuzz targets: no query, response or `resolv.conf` may cause a panic. Not part of the product.

use std::net::{IpAddr, Ipv4Addr};

use futures_util::future::BoxFuture;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::RecordType;
use proxy_config::compiled::ResourceName;

use crate::message::{EDNS_PAYLOAD_BYTES, Request, Response};
use crate::server::query::{Action, Transport, handle};
use crate::server::{InstanceRecord, Zone};
use crate::settings::{Settings, absolute_name};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("dns_response", response),
    ("resolv_conf", resolv_conf),
    ("dns_query", query),
];

/// The services `api`, with three instances, `large`, with 100, and `closed`, whose address never
/// opens.
pub(crate) struct SampleZone;

impl Zone for SampleZone {
    fn address(&self, service: &ResourceName) -> Option<Ipv4Addr> {
        let is_open = &*service.name != "closed" && self.instances(service).is_some();
        is_open.then_some(Ipv4Addr::new(127, 77, 0, 9))
    }

    fn open<'a>(&'a self, _: &'a ResourceName) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    fn instances(&self, service: &ResourceName) -> Option<Vec<InstanceRecord>> {
        let instance = |ip: IpAddr, port| InstanceRecord {
            ip,
            port,
            weight: 1,
            priority: 0,
        };
        let on_port = |port| instance([10, 0, 0, 1].into(), Some(port));
        let without_port = instance([0xfd00, 0, 0, 0, 0, 0, 0, 1].into(), None);
        match (&*service.namespace, &*service.name) {
            ("default", "api") => Some(vec![on_port(8000), on_port(8001), without_port]),
            ("default", "large") => Some((8000..8100).map(on_port).collect()),
            ("default", "closed") => Some(Vec::new()),
            _ => None,
        }
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        namespace == "default"
    }
}

fn query(bytes: &[u8]) {
    let client = ([127, 0, 0, 1], 5000).into();
    if let Action::Respond(response) = handle(bytes, &SampleZone, Transport::Udp, client) {
        assert_eq!(response[..2], bytes[..2], "the ID is kept");
        assert!(response.len() <= EDNS_PAYLOAD_BYTES.into());
    }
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

fn resolv_conf(bytes: &[u8]) {
    let settings = Settings::parse(&String::from_utf8_lossy(bytes), None);
    assert!(!settings.servers.is_empty() && settings.attempts > 0 && !settings.timeout.is_zero());
    let name = absolute_name("a.test").expect("a valid name");
    let candidates = settings.candidates("a.test", &name);
    assert!(candidates.iter().any(|candidate| candidate.name == name));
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
