//! `Reports.Get` between servers, at both ends.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use control_api::report::reports_client::ReportsClient;
use control_api::report::{GetRequest, GetResponse, reports_server};
use model::NodeName;
use tls::Dialer;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use super::local::LocalReports;
use super::wire::{FetchError, MESSAGE_BYTES_MAX};

/// The limit of cached connections. Beyond it all are dropped: servers are few, so most are stale.
const CHANNELS_MAX: usize = 64;

/// Serves this node's report.
pub(crate) struct ReportService {
    pub(super) name: NodeName,
    pub(super) local: LocalReports,
}

impl reports_server::Reports for ReportService {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        match self.local.respond(request.into_inner().parts).await {
            Ok(report) => Ok(Response::new(GetResponse {
                report,
                node: self.name.to_string(),
            })),
            Err(FetchError::TooLarge) => Err(Status::resource_exhausted(
                "skein: the report is too large; ask for fewer parts",
            )),
            Err(_) => Err(Status::invalid_argument(
                "skein: the request for a report is malformed",
            )),
        }
    }
}

/// Keeps a connection to each peer port whose last call succeeded. They are not Raft's, so that a
/// large report delays no heartbeat.
pub(super) struct PeerClients {
    tls: Option<Dialer>,
    channels: Mutex<HashMap<String, Channel>>,
}

impl PeerClients {
    pub(super) fn new(tls: Option<Dialer>) -> Self {
        Self {
            tls,
            channels: Mutex::default(),
        }
    }

    /// The report of the server at `address`, which must be `name`.
    pub(super) async fn get(
        &self,
        name: &NodeName,
        address: &str,
        parts: Bytes,
    ) -> Result<Bytes, FetchError> {
        // Taken out, so that a call that times out leaves no broken connection behind.
        let cached = self.channels().remove(address);
        let channel = cached.map_or_else(|| self.connect(address), Ok)?;
        let client = ReportsClient::new(channel.clone());
        let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
        let response = client.get(GetRequest { parts }).await?.into_inner();
        if response.node != name.as_str() {
            return Err(FetchError::Call(format!("another node is at {address}")));
        }
        let mut channels = self.channels();
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        channels.insert(address.to_owned(), channel);
        Ok(response.report)
    }

    fn connect(&self, address: &str) -> Result<Channel, FetchError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|_| FetchError::Call("its address is invalid".into()))?;
        Ok(match &self.tls {
            Some(dialer) => endpoint.connect_with_connector_lazy(dialer.clone()),
            None => endpoint.connect_lazy(),
        })
    }

    fn channels(&self) -> MutexGuard<'_, HashMap<String, Channel>> {
        self.channels.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
