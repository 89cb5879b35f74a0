//! TLS that is passed on as it is: where a connection goes is read from its first message.
//!
//! Owns the waiting for that message, and what is told where nobody takes it. Never ends TLS; the
//! bytes stay where they are, for `tcp` to pass them on.

use proxy_config::compiled::{ClientHelloInfo, Split, TlsPassthrough};
use tokio::time::Instant;

use crate::net::client_hello::{ClientHello, ClientHelloError, ClientHelloParser};
use crate::net::io::{ReadSize, Reader};
use crate::net::timer::Timer;
use crate::stats::counters::ListenerCounters;
use crate::stats::flags::ResponseFlag;

/// The alert that nobody of that name is here (RFC 6066, 3), in a record of its own.
pub(crate) const UNRECOGNIZED_NAME: &[u8] = &[21, 3, 1, 0, 2, 2, 112];

/// What the first message of a connection told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InspectionResult {
    SniFound,
    SniNotFound,
    NotTls,
    TooLarge,
    Malformed,
    TimedOut,
    Closed,
}

impl InspectionResult {
    /// All of them, in the order of [`InspectionResult::index`].
    pub(crate) const ALL: [Self; 7] = [
        Self::SniFound,
        Self::SniNotFound,
        Self::NotTls,
        Self::TooLarge,
        Self::Malformed,
        Self::TimedOut,
        Self::Closed,
    ];

    /// Its place in [`InspectionResult::ALL`].
    pub(crate) fn index(self) -> usize {
        self as usize
    }

    /// The value of the metric's label; Envoy's words where it has them.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::SniFound => "sni_found",
            Self::SniNotFound => "sni_not_found",
            Self::NotTls => "tls_not_found",
            Self::TooLarge => "client_hello_too_large",
            Self::Malformed => "client_hello_malformed",
            Self::TimedOut => "timeout",
            Self::Closed => "closed",
        }
    }

    /// What is told of a connection that goes nowhere therefore.
    fn flag(self) -> Option<ResponseFlag> {
        match self {
            Self::SniFound | Self::SniNotFound => Some(ResponseFlag::NoRoute),
            Self::NotTls | Self::TooLarge | Self::Malformed => {
                Some(ResponseFlag::DownstreamProtocolError)
            }
            Self::TimedOut => Some(ResponseFlag::RequestTimeout),
            Self::Closed => Some(ResponseFlag::DownstreamTermination),
        }
    }
}

/// Why a connection goes nowhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unroutable {
    pub(crate) flag: Option<ResponseFlag>,
    /// It began well, and can be told.
    pub(crate) is_tls: bool,
}

/// Where a connection goes, and the name that it asked for. What was read stays in the reader.
pub(crate) async fn route<'a>(
    listener: &'a TlsPassthrough,
    reader: &mut Reader,
    (timer, limit): (&mut Timer, Instant),
    counters: &ListenerCounters,
) -> (Result<&'a Split, Unroutable>, Option<Box<str>>) {
    let parsed = read_client_hello(reader, timer, limit).await;
    let result = match &parsed {
        Ok(hello) if hello.server_name.is_some() => InspectionResult::SniFound,
        Ok(_) => InspectionResult::SniNotFound,
        Err(result) => *result,
    };
    let unroutable = Unroutable {
        flag: result.flag(),
        is_tls: parsed.is_ok(),
    };
    // Who only looks whether somebody is here, as load balancers do, is no failure.
    if result == InspectionResult::Closed && reader.buffer.is_empty() {
        let flag = None;
        return (Err(Unroutable { flag, ..unroutable }), None);
    }
    counters.result[result.index()].increment();
    let Ok(hello) = parsed else {
        return (Err(unroutable), None);
    };
    let found = listener.routes.find(&ClientHelloInfo {
        server_name: hello.server_name.as_deref(),
        offers: &|protocol| hello.offers(protocol),
    });
    let to = match found {
        Some(at) => Some(&listener.routes.routes()[at].to),
        None => listener.to.as_ref(),
    };
    (to.ok_or(unroutable), hello.server_name)
}

/// Waits for the first message.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_that_is_told_is_listed_at_its_index() {
        for (index, result) in InspectionResult::ALL.iter().enumerate() {
            assert_eq!(result.index(), index);
        }
    }
}
