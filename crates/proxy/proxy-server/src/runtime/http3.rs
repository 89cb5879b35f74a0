//! Prepares the UDP sockets of listeners with `http3`, and the header that advertises them.

use std::path::{Path, PathBuf};

use http::HeaderValue;
use proxy_http3::Shard;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;

use crate::context::Snapshot;
use crate::net::bind::{ListenSocket, Transport};
use crate::runtime::dual_stack::http3_name;
use crate::runtime::listener_plan::{BoundListener, NewSockets};

const RESET_KEY_FILE: &str = "quic-reset-key";
/// How long clients remember `Alt-Svc`.
const MAX_AGE_SECONDS: u32 = 86_400;

/// The key with which the next process resets the QUIC connections of this one (RFC 9000, 10.3).
#[derive(Debug)]
pub(super) struct ResetKey {
    file: Option<PathBuf>,
    key: OnceCell<[u8; 32]>,
}

impl ResetKey {
    pub(super) fn new(data_dir: Option<&Path>) -> Self {
        Self {
            file: data_dir.map(|it| it.join(RESET_KEY_FILE)),
            key: OnceCell::new(),
        }
    }

    async fn get(&self) -> &[u8] {
        let file = self.file.clone();
        let load = async || {
            let loaded = spawn_blocking(move || file.as_deref().map(read_or_create)).await;
            loaded.ok().flatten().unwrap_or_else(rand::random)
        };
        self.key.get_or_init(load).await
    }
}

fn read_or_create(file: &Path) -> [u8; 32] {
    let stored = std::fs::read(file).ok().and_then(|it| it.try_into().ok());
    stored.unwrap_or_else(|| {
        let key: [u8; 32] = rand::random();
        if let Err(error) = atomic_file::replace(file, &key) {
            tracing::warn!(%error, file = %file.display(),
                "failed to save a key; after a crash, HTTP/3 clients will wait for their timeout");
        }
        key
    })
}

/// Joins the new UDP sockets of each HTTP listener into a group.
pub(super) async fn group_sockets(opened: &mut NewSockets, snapshot: &Snapshot, key: &ResetKey) {
    for (bound, sockets) in opened {
        let active = snapshot.listeners.get(bound);
        if bound.transport == Transport::Udp && active.is_some_and(|it| it.config.has_http3()) {
            let shards = Shard::group(sockets.len(), bound.address, key.get().await);
            let grouped = sockets.drain(..).zip(shards).map(|pair| match pair {
                (ListenSocket::Udp(socket, _), shard) => ListenSocket::Quic(socket, shard),
                (other, _) => other,
            });
            *sockets = grouped.collect();
        }
    }
}

/// The listener's `Alt-Svc`, unless its UDP socket is not among `all`.
pub(super) fn alt_svc(listener: &BoundListener, all: &[BoundListener]) -> Option<HeaderValue> {
    let name = listener
        .config
        .has_http3()
        .then(|| http3_name(&listener.name))?;
    let udp = match listener.bound.transport {
        Transport::Udp => listener,
        Transport::Tcp => all.iter().find(|it| it.name == name)?,
    };
    let port = listener.config.advertised_port(udp.bound.address.port())?;
    HeaderValue::try_from(format!("h3=\":{port}\"; ma={MAX_AGE_SECONDS}")).ok()
}
