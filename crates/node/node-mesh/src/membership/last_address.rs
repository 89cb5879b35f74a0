//! Persists a server's peer address, so that a copy of its data directory can find the original.
//!
//! A copy should find out before it gossips or opens its store. Otherwise it keeps running, and takes
//! over once the original stops.

use std::time::Duration;

use model::NodeId;
use node_base::options::NodeOptions;
use node_base::state::info::NodeInfo;
use node_trust::identity::keeper;
use node_trust::identity::local::LocalIdentity;
use tls::Dialer;
use tokio::time::timeout;

/// The file's name in the data directory.
const FILE: &str = "peer-address";
/// How long the search may delay a start at a new address.
const MOVED_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for an unchanged address, which a copy has if it inherits `--advertise`. An ordinary
/// restart waits this long only if packets to its own address are dropped.
const UNMOVED_TIMEOUT: Duration = Duration::from_millis(250);

/// The peer address of the last start, if node `id` still responds there. Call it before the peer
/// port is bound, so that any response is from another process.
pub async fn find_original(
    options: &NodeOptions,
    id: NodeId,
    identity: Option<&LocalIdentity>,
    tls: Option<Dialer>,
) -> Option<String> {
    let address = load(options)?;
    let has_moved = address != options.addresses.peer.advertise.to_string();
    let search = async {
        // A backup may be older than the lifetime of its certificate.
        if has_moved && let Some(identity) = identity {
            keeper::renew_if_expired(identity).await;
        }
        store_server::advertised_at(tls.as_ref(), &address, id).await
    };
    let limit = if has_moved {
        MOVED_TIMEOUT
    } else {
        UNMOVED_TIMEOUT
    };
    let response = timeout(limit, Box::pin(search)).await;
    matches!(response, Ok(Some(_))).then_some(address)
}

/// Saves a server's peer address, if it has changed. Blocks.
pub fn save(info: &NodeInfo) {
    let options = &info.options;
    let address = options.addresses.peer.advertise.to_string();
    if info.is_agent() || load(options).as_ref() == Some(&address) {
        return;
    }
    let path = options.data_dir.join(FILE);
    if let Err(error) = atomic_file::replace(&path, format!("{address}\n").as_bytes()) {
        tracing::warn!(%error, "failed to save the peer address");
    }
}

fn load(options: &NodeOptions) -> Option<String> {
    let text = std::fs::read_to_string(options.data_dir.join(FILE)).ok()?;
    Some(text.trim().to_owned())
}
