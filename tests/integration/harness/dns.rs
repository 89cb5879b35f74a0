//! A small loopback DNS server for UDP and TCP, with changeable records and failure modes.
//!
//! It uses only the standard library, because the tests of several crates include this file.

// Each crate uses a different subset.
#![allow(dead_code, unreachable_pub)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;

const A: u16 = 1;
const AAAA: u16 = 28;
const SRV: u16 = 33;
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;

/// How the server responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DnsBehavior {
    /// Responds normally.
    #[default]
    Good,
    /// Responds with SERVFAIL.
    Failing,
    /// Responds with SERVFAIL to AAAA queries only.
    FailingForIpv6,
    /// Responds with SERVFAIL to A queries only.
    FailingForIpv4,
    /// Does not respond.
    Silent,
    /// Sets the truncation bit over UDP.
    Truncating,
    /// Responds with bytes that are not a DNS message.
    Garbage,
}

#[derive(Debug, Default)]
struct Zone {
    /// The type and data of each record, by name without the trailing dot.
    records: BTreeMap<String, Vec<(u16, Vec<u8>)>>,
    ttl: u32,
    behavior: DnsBehavior,
    /// Names that get SERVFAIL.
    failing: BTreeSet<String>,
    questions: usize,
}

/// A server that runs until the test process exits.
#[derive(Debug, Clone)]
pub struct DnsServer {
    /// The listen address.
    pub address: SocketAddr,
    zone: Arc<Mutex<Zone>>,
}

impl DnsServer {
    /// Starts a server with an empty zone. Records have a TTL of `ttl` seconds.
    pub fn start(ttl: u32) -> Self {
        let zone = Zone {
            ttl,
            ..Zone::default()
        };
        let zone = Arc::new(Mutex::new(zone));
        let (udp, tcp) = std::iter::repeat_with(|| {
            let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
            let udp = UdpSocket::bind(tcp.local_addr().unwrap());
            Some((udp.ok()?, tcp))
        })
        .flatten()
        .next()
        .unwrap();
        let address = udp.local_addr().unwrap();
        let known = zone.clone();
        thread::spawn(move || {
            let mut question = [0; 512];
            while let Ok((length, from)) = udp.recv_from(&mut question) {
                if let Some(response) = known.lock().response(&question[..length], true) {
                    let _ = udp.send_to(&response, from);
                }
            }
        });
        let known = zone.clone();
        thread::spawn(move || {
            while let Ok((mut stream, _)) = tcp.accept() {
                let mut length = [0; 2];
                while stream.read_exact(&mut length).is_ok() {
                    let mut question = vec![0; u16::from_be_bytes(length).into()];
                    if stream.read_exact(&mut question).is_err() {
                        break;
                    }
                    let Some(response) = known.lock().response(&question, false) else {
                        break;
                    };
                    let length = u16::try_from(response.len()).unwrap().to_be_bytes();
                    let _ = stream.write_all(&[&length[..], &response].concat());
                }
            }
        });
        Self { address, zone }
    }

    /// Sets the addresses of a host. An empty list removes the name.
    pub fn host(&self, name: &str, addresses: &[&str]) {
        let record = |text: &&str| match text.parse().unwrap() {
            IpAddr::V4(ip) => (A, ip.octets().to_vec()),
            IpAddr::V6(ip) => (AAAA, ip.octets().to_vec()),
        };
        self.set(name, addresses.iter().map(record).collect());
    }

    /// Sets the SRV records of a service, each as priority, weight, port and host.
    pub fn service(&self, name: &str, hosts: &[(u16, u16, u16, &str)]) {
        let record = |(priority, weight, port, host): &(u16, u16, u16, &str)| {
            let numbers = [priority, weight, port].map(|number| number.to_be_bytes());
            (SRV, [numbers.concat(), encoded(host)].concat())
        };
        self.set(name, hosts.iter().map(record).collect());
    }

    fn set(&self, name: &str, records: Vec<(u16, Vec<u8>)>) {
        let mut zone = self.zone.lock();
        match records.is_empty() {
            true => drop(zone.records.remove(name)),
            false => drop(zone.records.insert(name.to_owned(), records)),
        }
    }

    /// Changes how the server responds.
    pub fn set_behavior(&self, behavior: DnsBehavior) {
        self.zone.lock().behavior = behavior;
    }

    /// Makes queries for `name` fail with SERVFAIL.
    pub fn fail(&self, name: &str) {
        self.zone.lock().failing.insert(name.to_owned());
    }

    /// The number of queries received.
    pub fn questions(&self) -> usize {
        self.zone.lock().questions
    }
}

fn encoded(name: &str) -> Vec<u8> {
    let labels = name.split('.').filter(|label| !label.is_empty());
    let mut bytes: Vec<u8> = labels
        .flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat())
        .collect();
    bytes.push(0);
    bytes
}

impl Zone {
    fn response(&mut self, question: &[u8], is_udp: bool) -> Option<Vec<u8>> {
        self.questions += 1;
        let (mut name, mut index) = (Vec::new(), 12);
        while question[index] > 0 {
            let end = index + 1 + usize::from(question[index]);
            name.push(String::from_utf8_lossy(&question[index + 1..end]).to_lowercase());
            index = end;
        }
        let query_type = u16::from_be_bytes([question[index + 1], question[index + 2]]);
        let name = name.join(".");
        let known = self.records.get(&name);
        let records = known
            .into_iter()
            .flatten()
            .filter(|(record_type, _)| *record_type == query_type);
        let mut records: Vec<_> = records.collect();
        // Rotate the records, like a round-robin DNS server.
        if !records.is_empty() {
            let turn = self.questions % records.len();
            records.rotate_left(turn);
        }
        let fails = match self.behavior {
            DnsBehavior::Silent => return None,
            DnsBehavior::Garbage => return Some(vec![0xff; 64]),
            DnsBehavior::Failing => true,
            DnsBehavior::FailingForIpv6 => query_type == AAAA,
            DnsBehavior::FailingForIpv4 => query_type == A,
            DnsBehavior::Good | DnsBehavior::Truncating => self.failing.contains(&name),
        };
        let truncates = self.behavior == DnsBehavior::Truncating && is_udp;
        let code = match known {
            _ if fails => SERVFAIL,
            None => NXDOMAIN,
            Some(_) => 0,
        };
        if fails || truncates {
            records.clear();
        }
        let mut response = question[..2].to_vec();
        // Flags: response, recursion desired, recursion available.
        response.extend([0x81 | u8::from(truncates) << 1, 0x80 | code, 0, 1]);
        response.extend((records.len() as u16).to_be_bytes());
        response.extend([0; 4]);
        response.extend(&question[12..index + 5]);
        for (record_type, data) in records {
            response.extend([0xc0, 12]);
            response.extend(record_type.to_be_bytes());
            response.extend([0, 1]);
            response.extend(self.ttl.to_be_bytes());
            response.extend((data.len() as u16).to_be_bytes());
            response.extend(data);
        }
        Some(response)
    }
}
