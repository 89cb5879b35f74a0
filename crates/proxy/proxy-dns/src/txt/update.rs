//! Dynamic updates (RFC 2136), signed with TSIG (RFC 8945).

use std::error::Error;
use std::io;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::{self, TsigError};
use hickory_proto::rr::{DNSClass, RData, Record, RecordType, TSigner};
use proxy_config::resource::{Rfc2136Spec, TsigAlgorithm};
use tokio::net::TcpStream;

use super::record::{TxtRecord, parse};
use crate::client::exchange_over;

const TIMEOUT: Duration = Duration::from_secs(15);
/// Short, because a CA that has cached the value for a domain also needs the one for its wildcard.
const TTL_SECONDS: u32 = 1;
/// The clock difference that RFC 8945, 10 recommends to allow.
const FUDGE_SECONDS: u16 = 300;

/// A change to one value, which leaves the name's other values alone. Both are idempotent.
#[derive(Debug, Clone, Copy)]
pub enum Operation {
    /// Appends the value.
    Add,
    /// Removes the value.
    Remove,
}

/// A name server that accepts updates.
pub struct Primary {
    address: String,
    signer: TSigner,
}

impl Primary {
    /// `key` is the decoded value of `spec.key`.
    ///
    /// # Errors
    /// The key's name is invalid.
    pub fn new(spec: &Rfc2136Spec, key: Vec<u8>) -> Result<Self, String> {
        let algorithm = match spec.algorithm.unwrap_or_default() {
            TsigAlgorithm::Sha256 => tsig::TsigAlgorithm::HmacSha256,
            TsigAlgorithm::Sha384 => tsig::TsigAlgorithm::HmacSha384,
            TsigAlgorithm::Sha512 => tsig::TsigAlgorithm::HmacSha512,
        };
        let name = parse(&spec.key_name)?.to_lowercase();
        let signer = TSigner::new(key, algorithm, name, FUDGE_SECONDS);
        Ok(Self {
            address: spec.server.clone(),
            signer: signer.map_err(|error| error.to_string())?,
        })
    }

    /// Sends one update. `now` is in seconds since the Unix epoch.
    ///
    /// # Errors
    /// The server is unreachable or refuses, or its response is not authentic.
    pub async fn update(
        &self,
        operation: Operation,
        record: &TxtRecord,
        now: u64,
    ) -> Result<(), String> {
        let sent = tokio::time::timeout(TIMEOUT, self.send(message(operation, record)?, now)).await;
        sent.unwrap_or_else(|_| Err("timed out".into()))
            .map_err(|error| format!("zone {} at {}: {error}", record.zone, self.address))
    }

    async fn send(
        &self,
        mut message: Message,
        now: u64,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let verifier = message.finalize(&self.signer, now)?;
        let request = message.to_vec()?;
        let bytes = self.exchange(&request).await?;
        let response = Message::from_vec(&bytes)?;
        if response.response_code != ResponseCode::NoError {
            return Err(refusal(&response).into());
        }
        let verifier = verifier.filter(|_| response.signature().is_some());
        match verifier.is_some_and(|mut it| it.verify(&bytes).is_ok()) {
            true => Ok(()),
            false => Err("the response is not signed with the TSIG key".into()),
        }
    }

    async fn exchange(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        exchange_over(TcpStream::connect(&self.address).await?, request).await
    }
}

/// An update has its zone in the question section, and its changes in the authority section.
fn message(operation: Operation, record: &TxtRecord) -> Result<Message, String> {
    let text = TXT::try_new(std::iter::once(record.value.as_bytes()));
    let data = RData::TXT(text.map_err(|error| error.to_string())?);
    let mut change = Record::from_rdata(parse(&record.name)?, TTL_SECONDS, data);
    if matches!(operation, Operation::Remove) {
        // RFC 2136, 2.5.4.
        (change.dns_class, change.ttl) = (DNSClass::NONE, 0);
    }
    let mut message = Message::new(rand::random(), MessageType::Query, OpCode::Update);
    message.add_query(Query::query(parse(&record.zone)?, RecordType::SOA));
    message.add_authority(change);
    Ok(message)
}

fn refusal(response: &Message) -> String {
    match response.signature().and_then(|it| it.data.error.as_ref()) {
        Some(TsigError::BadSig) => "the TSIG key is wrong (BADSIG); check the Secret".into(),
        Some(TsigError::BadKey) => {
            "the TSIG key is not accepted (BADKEY); check `key_name` and `algorithm`".into()
        }
        Some(TsigError::BadTime) => "the clocks differ (BADTIME); synchronize them".into(),
        _ => format!(
            "{}; check that the server is the zone's primary, and lets the key update this name",
            response.response_code
        ),
    }
}
