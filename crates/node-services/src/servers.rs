//! Makes one call on whichever server can complete it.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use node_trust::identity::local::LocalIdentity;
use rand::seq::SliceRandom as _;
use tls::Dialer;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// How long a server may take to accept a connection before the next is dialled beside it. A dead
/// server must not use up the seconds in which a retired root is still accepted.
pub(crate) const DIAL_STAGGER: Duration = Duration::from_millis(250);

/// Tries every server, including this node, in random order and with one call at a time. `limit`
/// applies to each connection attempt and to each call. Returns the last error if all fail.
pub(crate) async fn call_any<T, F>(
    identity: &LocalIdentity,
    limit: Duration,
    mut call: impl FnMut(Channel) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<T, Status>>,
{
    let mut dials = FuturesUnordered::new();
    for (position, address) in (0_u32..).zip(addresses(identity)) {
        let dialer = identity.dialer();
        dials.push(async move {
            sleep(DIAL_STAGGER * position).await;
            (dial(&address, dialer, limit).await, address)
        });
    }
    let mut last_error = "no server is known".to_owned();
    while let Some((channel, address)) = dials.next().await {
        let error = match channel {
            Ok(channel) => match timeout(limit, call(channel)).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) => status.message().trim_start_matches("skein: ").to_owned(),
                Err(_) => "timed out".to_owned(),
            },
            Err(error) => error,
        };
        last_error = format!("server {address}: {error}");
    }
    Err(last_error)
}

/// The client addresses of the servers in random order, and then those of `--server`.
pub(crate) fn addresses(identity: &LocalIdentity) -> Vec<String> {
    let trust = identity.trust();
    let mut addresses: Vec<_> = trust.client_addresses().map(ToString::to_string).collect();
    addresses.shuffle(&mut rand::rng());
    addresses.extend(identity.fallback_servers().iter().map(ToString::to_string));
    addresses
}

async fn dial(address: &str, dialer: Dialer, limit: Duration) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("https://{address}"));
    let endpoint = endpoint.map_err(|error| root_cause(&error))?;
    let connected = timeout(limit, endpoint.connect_with_connector(dialer)).await;
    let connected = connected.map_err(|_| "timed out".to_owned())?;
    connected.map_err(|error| root_cause(&error))
}

/// The innermost cause, such as "connection refused".
fn root_cause(mut error: &(dyn std::error::Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
