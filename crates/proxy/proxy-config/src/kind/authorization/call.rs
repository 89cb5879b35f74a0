//! What a policy is told about a call.

use std::net::IpAddr;

use crate::kind::service::caller::Caller;
use crate::kind::service::port::CallPort;
use crate::value::name::ResourceName;

/// One request or TCP connection to a service.
#[derive(Debug, Clone, Copy)]
pub struct Call<'a> {
    /// The verified caller.
    pub caller: &'a Caller,
    /// The service that is called.
    pub service: &'a ResourceName,
    /// The port that is called.
    pub port: CallPort<'a>,
    /// The address of the caller's node.
    pub caller_address: IpAddr,
    /// The address of the node that runs the instance.
    pub local_address: IpAddr,
    /// `None` for a TCP connection.
    pub request: Option<CallRequest<'a>>,
}

/// The parts of an HTTP request that rules match.
#[derive(Debug, Clone, Copy)]
pub struct CallRequest<'a> {
    /// The method, as it was sent.
    pub method: &'a str,
    /// The normalized path, without the query.
    pub path: &'a str,
}
