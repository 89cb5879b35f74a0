//! Decodes a query, and encodes its response. Does no I/O.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};
use proxy_config::compiled::{SERVICE_DOMAIN, is_service_domain};

use super::answer::{Answer, Records};
use super::zone::Scope;
use crate::message::EDNS_PAYLOAD_BYTES;

/// In seconds, also for absent names: a new Service or a failed instance shows soon.
const TTL: u32 = 5;

/// How a query arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// In a datagram.
    Udp,
    /// On a connection.
    Tcp,
}

/// A query with one question.
#[derive(Debug)]
pub struct Query {
    pub(super) bytes: Vec<u8>,
    pub(super) message: Message,
    name: String,
    transport: Transport,
    client: SocketAddr,
}

impl Query {
    /// Decodes a message.
    ///
    /// # Errors
    /// The response to a malformed query. Any other message gets none, which could start a loop.
    pub fn parse(
        bytes: &[u8],
        transport: Transport,
        client: SocketAddr,
    ) -> Result<Self, Option<Vec<u8>>> {
        let header = Header::read(&mut BinDecoder::new(bytes)).ok();
        let Some(header) = header.filter(|it| it.message_type == MessageType::Query) else {
            return Err(None);
        };
        let reject = |code| Some(encode(&Message::error_msg(header.id, header.op_code, code)));
        if header.op_code != OpCode::Query {
            return Err(reject(ResponseCode::NotImp));
        }
        let message = match Message::from_vec(bytes) {
            Ok(message) if message.queries.len() == 1 => message,
            _ => return Err(reject(ResponseCode::FormErr)),
        };
        // A dot within a label must not pass for the end of one.
        let text = |label| String::from_utf8_lossy(label).replace('.', "?");
        let labels: Vec<_> = message.queries[0].name.iter().map(text).collect();
        Ok(Self {
            bytes: bytes.to_vec(),
            name: labels.join(".").to_ascii_lowercase(),
            message,
            transport,
            client,
        })
    }

    /// The name, in lower case and without the final dot.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether the name can be one of the mesh, if a workload asks.
    pub fn scope(&self) -> Scope {
        Scope::of(&self.name)
    }

    /// How it arrived.
    pub fn transport(&self) -> Transport {
        self.transport
    }

    /// Its sender.
    pub fn client(&self) -> SocketAddr {
        self.client
    }

    /// Whether it asks for A records.
    pub fn wants_ipv4(&self) -> bool {
        self.message.queries[0].query_type == RecordType::A
    }

    /// The response with the records of the type that was asked for. An outside name is refused.
    pub fn respond(&self, answer: &Answer) -> Vec<u8> {
        self.response(answer, true)
    }

    /// The same, for a client whose other queries are not forwarded.
    pub fn respond_without_recursion(&self, answer: &Answer) -> Vec<u8> {
        self.response(answer, false)
    }

    pub(super) fn error(&self, code: ResponseCode) -> Vec<u8> {
        let mut response = empty_response(&self.message, code);
        response.metadata.recursion_available = true;
        encode(&response)
    }

    fn response(&self, answer: &Answer, offers_recursion: bool) -> Vec<u8> {
        let message = &self.message;
        let empty = |code| empty_response(message, code);
        let mut response = match answer {
            Answer::Outside => empty(ResponseCode::Refused),
            _ if message.version() > 0 => empty(ResponseCode::BADVERS),
            _ if message.queries[0].query_class != DNSClass::IN => empty(ResponseCode::Refused),
            Answer::Unavailable => empty(ResponseCode::ServFail),
            Answer::Absent => self.authoritative(ResponseCode::NXDomain, &Records::default()),
            Answer::Found(records) | Answer::Fallback(records) => {
                self.authoritative(ResponseCode::NoError, records)
            }
        };
        response.metadata.recursion_available = offers_recursion;
        let limit = match self.transport {
            Transport::Udp => message.max_payload().min(EDNS_PAYLOAD_BYTES),
            Transport::Tcp => u16::MAX,
        };
        encode_within(response, limit.into())
    }

    fn authoritative(&self, code: ResponseCode, records: &Records) -> Message {
        let question = &self.message.queries[0];
        let record = |name: &Name, data| Record::from_rdata(name.clone(), TTL, data);
        let address = |name: &Name, ip: IpAddr| record(name, RData::from(ip));
        let mut response = empty_response(&self.message, code);
        response.metadata.authoritative = true;
        let addresses = records.addresses.iter();
        response.answers = addresses.map(|ip| address(&question.name, *ip)).collect();
        for target in &records.targets {
            let Ok(host) = Name::from_labels(target.host.split('.').map(str::as_bytes)) else {
                continue;
            };
            let additional = target.address.map(|ip| address(&host, ip));
            let additional = additional.filter(|it| !response.additionals.contains(it));
            response.additionals.extend(additional);
            let srv = SRV::new(target.priority, target.weight, target.port, host);
            (response.answers).push(record(&question.name, RData::SRV(srv)));
        }
        let is_origin = self.name == SERVICE_DOMAIN;
        response.answers.extend(is_origin.then(start_of_authority));
        (response.answers).retain(|it| it.record_type() == question.query_type);
        if response.answers.is_empty() {
            response.additionals.clear();
            if is_origin || is_service_domain(&self.name) {
                response.add_authority(start_of_authority());
            }
        }
        response
    }
}

/// Whether a response reports that its name exists, with or without records of the type.
pub fn name_exists(response: &[u8]) -> bool {
    let header = Header::read(&mut BinDecoder::new(response));
    header.is_ok_and(|header| header.response_code == ResponseCode::NoError)
}

/// The zone's SOA record, which tells resolvers how long to cache an absence (RFC 2308).
fn start_of_authority() -> Record {
    let origin = Name::from_labels([SERVICE_DOMAIN]).expect("a valid label");
    let soa = SOA::new(origin.clone(), origin.clone(), 1, 3600, 600, 86_400, TTL);
    Record::from_rdata(origin, TTL, RData::SOA(soa))
}

fn empty_response(query: &Message, code: ResponseCode) -> Message {
    let mut response = Message::error_msg(query.metadata.id, OpCode::Query, code);
    response.metadata.recursion_desired = query.metadata.recursion_desired;
    response.queries.clone_from(&query.queries);
    if query.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(EDNS_PAYLOAD_BYTES);
        response.set_edns(edns);
    }
    response
}

/// Drops the additional records if that makes the response fit. Otherwise the client is told to
/// use TCP (RFC 2181, section 9).
fn encode_within(mut response: Message, limit: usize) -> Vec<u8> {
    let whole = encode(&response);
    if whole.len() <= limit {
        return whole;
    }
    response.additionals.clear();
    let answers_only = encode(&response);
    if answers_only.len() <= limit {
        return answers_only;
    }
    encode(&response.truncate())
}

fn encode(response: &Message) -> Vec<u8> {
    let failure =
        || Message::error_msg(response.metadata.id, OpCode::Query, ResponseCode::ServFail);
    let encoded = response.to_vec().or_else(|_| failure().to_vec());
    encoded.unwrap_or_default()
}
