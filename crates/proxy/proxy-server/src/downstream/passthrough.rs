//! TLS passthrough: routes a connection by its ClientHello without terminating TLS.
//!
//! The inspected bytes stay in the read buffer, and the TCP proxy forwards them.

use proxy_config::compiled::{ClientHelloInfo, Split, TlsPassthrough};
use tokio::time::Instant;

use crate::net::client_hello::{ClientHello, ClientHelloError, ClientHelloParser};
use crate::net::io::{ReadSize, Reader};
use crate::net::timer::Timer;
use crate::stats::counters::ListenerCounters;
use crate::stats::flags::ResponseFlag;
use crate::stats::handshake::InspectionResult;

/// A TLS record with the fatal alert `unrecognized_name` (RFC 6066, 3).
pub(crate) const UNRECOGNIZED_NAME: &[u8] = &[21, 3, 1, 0, 2, 2, 112];

/// Why a connection cannot be routed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unroutable {
    pub(crate) flag: Option<ResponseFlag>,
    /// The client sent a valid ClientHello, so it can be sent an alert.
    pub(crate) is_tls: bool,
}

/// Reads the ClientHello and returns the matching destination and the requested server name. The
/// bytes stay in the reader's buffer.
pub(crate) async fn route<'a>(
    listener: &'a TlsPassthrough,
    reader: &mut Reader,
    timer: &mut Timer,
    deadline: Instant,
    counters: &ListenerCounters,
) -> (Result<&'a Split, Unroutable>, Option<Box<str>>) {
    let parsed = read_client_hello(reader, timer, deadline).await;
    let result = match &parsed {
        Ok(hello) if hello.server_name.is_some() => InspectionResult::SniFound,
        Ok(_) => InspectionResult::SniNotFound,
        Err(result) => *result,
    };
    let unroutable = Unroutable {
        flag: result.flag(),
        is_tls: parsed.is_ok(),
    };
    // A bare connect, such as a load balancer's TCP health check, is not a failure.
    if result == InspectionResult::Closed && reader.buffer.is_empty() {
        let flag = None;
        return (Err(Unroutable { flag, ..unroutable }), None);
    }
    counters.inspections[result.index()].increment();
    let Ok(hello) = parsed else {
        return (Err(unroutable), None);
    };
    let found = listener.routes.find(&ClientHelloInfo {
        server_name: hello.server_name.as_deref(),
        offers: &|protocol| hello.offers(protocol),
    });
    let to = match found {
        Some(index) => Some(&listener.routes.routes()[index].to),
        None => listener.to.as_ref(),
    };
    (to.ok_or(unroutable), hello.server_name)
}

async fn read_client_hello(
    reader: &mut Reader,
    timer: &mut Timer,
    deadline: Instant,
) -> Result<ClientHello, InspectionResult> {
    let mut parser = ClientHelloParser::default();
    loop {
        match parser.parse(&reader.buffer) {
            Ok(Some(hello)) => return Ok(hello),
            Ok(None) => {}
            Err(ClientHelloError::NotTls) => return Err(InspectionResult::NotTls),
            Err(ClientHelloError::TooLarge) => return Err(InspectionResult::TooLarge),
            Err(ClientHelloError::Malformed) => return Err(InspectionResult::Malformed),
        }
        match timer
            .until(|| Some(deadline), reader.fill(ReadSize::Small))
            .await
        {
            Ok(Ok(1..)) => {}
            Ok(Ok(0) | Err(_)) => return Err(InspectionResult::Closed),
            Err(_) => return Err(InspectionResult::TimedOut),
        }
    }
}
