//! DNS queries to bytes, and bytes to responses (RFC 1035, section 4).
//!
//! Decides whether a message responds to a query, and what it means. Like glibc it ignores damage
//! outside the answer section. Does no I/O.

use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

/// The size of datagram that is announced with EDNS; it passes every IPv6 link unfragmented.
pub(crate) const EDNS_PAYLOAD_BYTES: u16 = 1232;

/// The records of one type that a server has for a name; none for NXDOMAIN and NODATA.
#[derive(Debug, Default)]
pub(crate) struct Records {
    pub(crate) data: Vec<RData>,
    /// In seconds. Without records, how long their absence holds.
    pub(crate) ttl: Option<u32>,
    /// The end of a CNAME chain that the server did not follow.
    pub(crate) alias: Option<Name>,
}

/// A server's response.
#[derive(Debug)]
pub(crate) enum Response {
    Records(Records),
    /// The response needs TCP.
    Truncated,
    /// SERVFAIL, REFUSED or another error.
    Error(ResponseCode),
    /// The server neither knows the name nor recurses.
    Referral,
    Malformed,
}

/// One query, with the random ID that its response must have.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) id: u16,
    pub(crate) query: Query,
}

impl Request {
    pub(crate) fn encode(&self, with_edns: bool) -> std::io::Result<Vec<u8>> {
        let mut message = Message::new(self.id, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(self.query.clone());
        if with_edns {
            let mut edns = Edns::new();
            edns.set_max_payload(EDNS_PAYLOAD_BYTES);
            message.set_edns(edns);
        }
        message.to_vec().map_err(std::io::Error::other)
    }

    /// `None` if `bytes` are not a response to this request.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Option<Response> {
        let mut decoder = BinDecoder::new(bytes);
        let header = Header::read(&mut decoder).ok()?;
        if header.id != self.id || header.message_type != MessageType::Response {
            return None;
        }
        let code = header.response_code;
        let is_error = !matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
        match header.counts.queries {
            // Some servers do not repeat the question when they have no records to send.
            0 if is_error || header.truncation => {}
            1 if Query::read(&mut decoder).ok()? == self.query => {}
            _ => return None,
        }
        let is_bare = header.counts.answers == 0 && code == ResponseCode::NoError;
        Some(if is_error {
            Response::Error(code)
        } else if header.truncation {
            Response::Truncated
        } else {
            match self.read_records(&header, &mut decoder) {
                None => Response::Malformed,
                Some(records) if is_bare && is_referral(&header, &records) => Response::Referral,
                Some(records) => Response::Records(records),
            }
        })
    }

    fn read_records(&self, header: &Header, decoder: &mut BinDecoder<'_>) -> Option<Records> {
        let mut records = Records::default();
        for _ in 0..header.counts.answers {
            let record: Record = Record::read(decoder).ok()?;
            records.ttl = Some(records.ttl.map_or(record.ttl, |ttl| ttl.min(record.ttl)));
            match record.data {
                RData::CNAME(target) => records.alias = Some(target.0),
                data if data.record_type() == self.query.query_type => records.data.push(data),
                _ => {}
            }
        }
        if !records.data.is_empty() || header.response_code == ResponseCode::NXDomain {
            records.alias = None;
        }
        if records.data.is_empty() {
            let count = header.counts.authorities;
            let mut authorities = (0..count).map_while(|_| Record::read(decoder).ok());
            // RFC 2308, section 5. With an SOA the absence is final, also at the end of a chain.
            let negative_ttl = authorities.find_map(|record: Record| match record.data {
                RData::SOA(soa) => Some(record.ttl.min(soa.minimum)),
                _ => None,
            });
            if negative_ttl.is_some() {
                (records.ttl, records.alias) = (negative_ttl, None);
            }
        }
        Some(records)
    }
}

/// Whether an empty response comes from a server that cannot know: it is not authoritative, does
/// not recurse, and sent no SOA.
fn is_referral(header: &Header, records: &Records) -> bool {
    !header.authoritative && !header.recursion_available && records.ttl.is_none()
}
