//! The HTTP calls of one instance.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use proxy_config::compiled::ResourceName;

use super::fields::Fields;
use crate::abi::Status;

/// The most calls in flight.
const CALLS_MAX: usize = 1024;
/// No further call starts while the requests of those in flight have this size.
const REQUEST_BYTES_MAX: usize = 32 << 20;

/// A call that has not been sent yet.
pub(crate) struct Call {
    pub(crate) ticket: Ticket,
    pub(crate) cluster: ResourceName,
    pub(crate) request: http::Request<Bytes>,
    pub(crate) timeout: Duration,
}

/// A call's share of the limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticket {
    /// The id that the plugin knows the call by.
    pub(crate) token: u32,
    /// The context that made the call.
    pub(crate) context: u32,
    bytes: usize,
}

#[derive(Default)]
pub(crate) struct Calls {
    /// Calls wait here until their callback has completed, since it may yet be undone.
    pub(crate) unsent: Vec<Call>,
    /// The calls of callbacks that have completed.
    pub(crate) ready: Vec<Call>,
    last_token: u32,
    count: usize,
    bytes: usize,
}

impl Calls {
    /// Releases the calls of a callback that has completed.
    pub(crate) fn commit(&mut self) {
        self.ready.append(&mut self.unsent);
    }

    pub(crate) fn admit(&mut self, context: u32, bytes: usize) -> Result<Ticket, Status> {
        if self.count >= CALLS_MAX || self.bytes >= REQUEST_BYTES_MAX {
            return Err(Status::InternalFailure);
        }
        self.count += 1;
        self.bytes += bytes;
        self.last_token = self.last_token.checked_add(1).unwrap_or(1);
        Ok(Ticket {
            token: self.last_token,
            context,
            bytes,
        })
    }

    pub(super) fn release(&mut self, ticket: Ticket) {
        self.count -= 1;
        self.bytes -= ticket.bytes;
    }
}

/// The response to a call.
pub(crate) struct CallResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: Fields,
    pub(crate) body: Bytes,
    pub(crate) trailers: Fields,
}
