//! A small DNS server on loopback: over UDP and TCP, with answers that change and ways to fail.
//!
//! Owns its threads. Nothing but the standard library, for the tests of several crates use it.

// Each of them uses another part.
#![allow(dead_code, unreachable_pub)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

const A: u16 = 1;
const AAAA: u16 = 28;
const SRV: u16 = 33;
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;

/// How a server behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DnsBehavior {
    /// It answers.
    #[default]
    Good,
    /// It says that it cannot (SERVFAIL).
    Failing,
    /// It says that it cannot, to questions for IPv6 alone.
    FailingForIpv6,
    /// The same for IPv4.
    FailingForIpv4,
    /// It says nothing.
    Silent,
    /// It says over UDP that the answer is too long for that.
    Truncating,
    /// It answers with bytes that are no message.
    Garbage,
}

#[derive(Debug, Default)]
struct Zone {
    /// By name, without a dot at its end: the type and the data of each record.
    records: BTreeMap<String, Vec<(u16, Vec<u8>)>>,
    ttl: u32,
    behavior: DnsBehavior,
    /// It says that it cannot, to questions for these.
    failing: BTreeSet<String>,
    questions: usize,
}

/// The server, until the test ends.
#[derive(Debug, Clone)]
pub struct DnsServer {
    /// Where it is asked.
    pub address: SocketAddr,
    zone: Arc<Mutex<Zone>>,
}

impl DnsServer {
    /// A server that knows no name yet. Its records live for `ttl` seconds.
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
                if let Some(response) = lock(&known).response(&question[..length], true) {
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
                    let Some(response) = lock(&known).response(&question, false) else {
                        break;
                    };
                    let length = u16::try_from(response.len()).unwrap().to_be_bytes();
                    let _ = stream.write_all(&[&length[..], &response].concat());
                }
            }
        });
        Self { address, zone }
    }

    /// From now on the host has these addresses; none: the name is gone.
    pub fn host(&self, name: &str, addresses: &[&str]) {
        let record = |text: &&str| match text.parse().unwrap() {
            IpAddr::V4(ip) => (A, ip.octets().to_vec()),
            IpAddr::V6(ip) => (AAAA, ip.octets().to_vec()),
        };
        self.set(name, addresses.iter().map(record).collect());
    }

    /// From now on the service is there: at each priority, weight, port and host.
    pub fn service(&self, name: &str, hosts: &[(u16, u16, u16, &str)]) {
        let record = |(priority, weight, port, host): &(u16, u16, u16, &str)| {
            let numbers = [priority, weight, port].map(|number| number.to_be_bytes());
            (SRV, [numbers.concat(), encoded(host)].concat())
        };
        self.set(name, hosts.iter().map(record).collect());
    }

    fn set(&self, name: &str, records: Vec<(u16, Vec<u8>)>) {
        let mut zone = lock(&self.zone);
        match records.is_empty() {
            true => drop(zone.records.remove(name)),
            false => drop(zone.records.insert(name.to_owned(), records)),
        }
    }

    /// From now on it behaves like that.
    pub fn set_behavior(&self, behavior: DnsBehavior) {
        lock(&self.zone).behavior = behavior;
    }

    /// From now on it says that it cannot, to whoever asks for this name.
    pub fn fail(&self, name: &str) {
        lock(&self.zone).failing.insert(name.to_owned());
    }

    /// How many questions came.
    pub fn questions(&self) -> usize {
        lock(&self.zone).questions
    }
}

fn lock(zone: &Mutex<Zone>) -> MutexGuard<'_, Zone> {
    zone.lock().unwrap()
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
        // As servers do that share load: another one is the first each time.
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
        // An answer, to a question that asked for recursion, which there is.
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
