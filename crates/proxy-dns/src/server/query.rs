//! Decides what to do with a received message, and encodes the response. Does no I/O.

use std::net::SocketAddr;

use hickory_resolver::proto::op::{Edns, Header, Message, MessageType, OpCode, ResponseCode};
use hickory_resolver::proto::rr::{DNSClass, RecordType};
use hickory_resolver::proto::serialize::binary::{BinDecodable as _, BinDecoder};
use proxy_config::compiled::ResourceName;

use super::zone::{self, Zone};
use crate::message::EDNS_PAYLOAD_BYTES;

/// How a query arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// What to do with a message.
#[derive(Debug)]
pub(crate) enum Action {
    /// It is not a query. Responding to a response could start a loop.
    Ignore,
    Respond(Vec<u8>),
    /// It asks for a name outside the zone.
    Forward(Box<Query>),
    /// It asks for the address of this service, which has to be opened before [`respond`].
    Open(Box<Query>, ResourceName),
}

/// A query with one question.
#[derive(Debug)]
pub(crate) struct Query {
    pub(super) bytes: Vec<u8>,
    pub(super) message: Message,
}

impl Query {
    pub(super) fn error(&self, code: ResponseCode) -> Vec<u8> {
        let mut response = empty_response(&self.message, code);
        response.metadata.recursion_available = true;
        encode(&response)
    }
}

pub(crate) fn handle(
    bytes: &[u8],
    zone: &dyn Zone,
    transport: Transport,
    client: SocketAddr,
) -> Action {
    let header = Header::read(&mut BinDecoder::new(bytes)).ok();
    let Some(header) = header.filter(|it| it.message_type == MessageType::Query) else {
        return Action::Ignore;
    };
    let reject =
        |code| Action::Respond(encode(&Message::error_msg(header.id, header.op_code, code)));
    if header.op_code != OpCode::Query {
        return reject(ResponseCode::NotImp);
    }
    let message = match Message::from_vec(bytes) {
        Ok(message) if message.queries.len() == 1 => message,
        _ => return reject(ResponseCode::FormErr),
    };
    if !client.ip().to_canonical().is_loopback() {
        return Action::Respond(respond(&message, zone, transport, false));
    }
    let question = &message.queries[0];
    let wants_address = question.query_type == RecordType::A;
    let labels = zone::labels_in_zone(&question.name);
    let bytes = bytes.to_vec();
    let Some(labels) = labels else {
        return Action::Forward(Box::new(Query { bytes, message }));
    };
    match zone::unopened_service(zone, &labels) {
        Some(service) if wants_address => Action::Open(Box::new(Query { bytes, message }), service),
        _ => Action::Respond(respond(&message, zone, transport, true)),
    }
}

/// The response from the zone as it is, to a query with one question.
pub(super) fn respond(
    message: &Message,
    zone: &dyn Zone,
    transport: Transport,
    is_local: bool,
) -> Vec<u8> {
    let question = &message.queries[0];
    let mut response = match zone::labels_in_zone(&question.name) {
        Some(_) if message.version() > 0 => empty_response(message, ResponseCode::BADVERS),
        Some(labels) if question.query_class == DNSClass::IN => {
            authoritative_response(message, &labels, zone)
        }
        _ => empty_response(message, ResponseCode::Refused),
    };
    response.metadata.recursion_available = is_local;
    let limit = match transport {
        Transport::Udp => message.max_payload().min(EDNS_PAYLOAD_BYTES),
        Transport::Tcp => u16::MAX,
    };
    encode_within(response, limit.into())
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

fn authoritative_response(query: &Message, labels: &[String], zone: &dyn Zone) -> Message {
    let question = &query.queries[0];
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    let found = zone::look_up(zone, &question.name, &labels, question.query_type);
    let code = match found {
        Some(_) => ResponseCode::NoError,
        None => ResponseCode::NXDomain,
    };
    let found = found.unwrap_or_default();
    let mut response = empty_response(query, code);
    response.metadata.authoritative = true;
    if found.answers.is_empty() {
        response.add_authority(zone::start_of_authority());
    }
    (response.answers, response.additionals) = (found.answers, found.additionals);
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
