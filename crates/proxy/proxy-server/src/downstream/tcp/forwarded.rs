//! A connection of `skein forward`. Its downstream side is a pair of channels to the node's client
//! port, so that no socket lends its identity to anything else.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join;
use proxy_config::compiled::{Caller, Cluster};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::link::{Dialer, Link};
use crate::cluster::ConnectionScope;
use crate::context::Worker;
use crate::net::byte_stream::{ByteSink as _, ByteSource as _};
use crate::net::timer::Timer;
use crate::protocol::http2::tunnel::Tunnel;
use crate::stats::flags::ResponseFlag;

/// The chunks that wait in each direction. At the limit, the sender waits.
const CHUNKS_MAX: usize = 2;
const CHUNK_BYTES_MAX: usize = 32 << 10;

/// A connection to an instance. An empty chunk is a half-close, and dropping this aborts it.
#[derive(Debug)]
pub struct ForwardedConnection {
    /// Closes if the instance stops reading.
    pub to_instance: mpsc::Sender<Bytes>,
    /// Closes when both directions have ended.
    pub from_instance: mpsc::Receiver<Result<Bytes, ForwardError>>,
}

/// Why a [`ForwardedConnection`] failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// There was nothing to connect to.
    #[error("no healthy instance offers the port; see `skein services`")]
    NoInstance,
    /// Every attempt to connect failed.
    #[error("no instance accepted the connection; check that one listens, on Skein 0.4 or later")]
    Refused,
    /// It had been established.
    #[error("the connection to the instance was reset")]
    Reset,
}

/// The worker's end of a [`ForwardedConnection`].
#[derive(Debug)]
pub(crate) struct ForwardRelay {
    cluster: Arc<Cluster>,
    from_client: mpsc::Receiver<Bytes>,
    to_client: mpsc::Sender<Result<Bytes, ForwardError>>,
}

impl ForwardRelay {
    pub(crate) fn new(cluster: Arc<Cluster>) -> (Self, ForwardedConnection) {
        let (to_instance, from_client) = mpsc::channel(CHUNKS_MAX);
        let (to_client, from_instance) = mpsc::channel(CHUNKS_MAX);
        let relay = Self {
            cluster,
            from_client,
            to_client,
        };
        let connection = ForwardedConnection {
            to_instance,
            from_instance,
        };
        (relay, connection)
    }

    pub(crate) async fn run(self, worker: Rc<Worker>) {
        let client = self.to_client.clone();
        let result = tokio::select! {
            result = Box::pin(self.serve(&worker)) => result,
            () = client.closed() => return,
        };
        if let Err(error) = result {
            let _ = client.send(Err(error)).await;
        }
    }

    async fn serve(self, worker: &Worker) -> Result<(), ForwardError> {
        let upstream = worker.routing().upstream(&self.cluster);
        let upstream = upstream.ok_or(ForwardError::NoInstance)?;
        let (caller, certificates) = (Caller::Forward, &worker.service_certificates);
        let dialer = Dialer {
            worker,
            upstream: &upstream,
            subset: None,
            instance_name: None,
            scope: ConnectionScope {
                identity: upstream.identity_for(Some(&caller), certificates),
                ..ConnectionScope::default()
            },
        };
        let mut timer = Timer::new(Instant::now());
        let dialled = dialer.dial(&mut timer, |_, _| ()).await;
        let (mut link, endpoint) = dialled.map_err(|flag| match flag {
            ResponseFlag::NoHealthyUpstream => ForwardError::NoInstance,
            _ => ForwardError::Refused,
        })?;
        let _in_use = endpoint.enter();
        let Link::Tunnel { tunnel, .. } = &mut link else {
            return Err(ForwardError::Refused);
        };
        let result = self.relay(tunnel).await;
        drop(link);
        upstream.wake_one();
        result
    }

    async fn relay(self, tunnel: &mut Tunnel) -> Result<(), ForwardError> {
        let Tunnel { source, sink } = tunnel;
        let (mut from_client, to_client) = (self.from_client, self.to_client);
        let upload = async move {
            loop {
                let data = from_client.recv().await.ok_or(ForwardError::Reset)?;
                let written = match data.is_empty() {
                    true => sink.half_close().await,
                    false => sink.write(&data).await,
                };
                // An instance that has stopped reading may have sent an error for the client.
                if data.is_empty() || written.is_err() {
                    return Ok::<_, ForwardError>(());
                }
            }
        };
        // `run` notices a client that is gone.
        let download = async move {
            loop {
                let data = source.peek().await.map_err(|_| ForwardError::Reset)?;
                if data.is_empty() {
                    let _ = to_client.send(Ok(Bytes::new())).await;
                    return Ok::<_, ForwardError>(());
                }
                for chunk in data.chunks(CHUNK_BYTES_MAX) {
                    let _ = to_client.send(Ok(Bytes::copy_from_slice(chunk))).await;
                }
                source.consume();
            }
        };
        try_join(upload, download).await.map(drop)
    }
}
