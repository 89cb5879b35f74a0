//! Fuzz targets: no response and no `resolv.conf` may cause a panic. Not part of the product.

use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::RecordType;

use crate::message::{Request, Response};
use crate::settings::{Settings, absolute_name};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[("dns_response", response), ("resolv_conf", resolv_conf)];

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
    let mut random = rand::rngs::StdRng::seed_from_u64(29);
    for ((_, target), valid) in TARGETS.iter().zip([&response[..], file]) {
        for _ in 0..2000 {
            let mut input = valid.to_vec();
            for _ in 0..random.random_range(0..4) {
                input[random.random_range(0..valid.len())] = random.random();
            }
            target(&input);
        }
    }
}
