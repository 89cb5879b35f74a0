//! The lives of a node within one process: traffic goes on from one to the next.
//!
//! Owns when there is another one, and what it takes over. How each goes is `run`'s.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lifecycle::{supervisor, terminate_signal};

use super::{Assembled, RunError, assemble, drain, end_when_asked_again, gossip_keys};
use crate::membership::rejoin;
use crate::net::sockets::AddressError;
use crate::options::NodeOptions;
use crate::runtime::data_plane::DataPlane;

/// The pause after an attempt to begin again that failed.
const RETRY: Duration = Duration::from_secs(5);

/// How a life of the node ended.
pub(super) enum End {
    /// It was told to stop.
    Stopped,
    /// Its log is damaged, and it returns as a new member.
    Anew,
    /// Its disk was full, and has room again. Clients may have read what was applied up to this entry.
    Again { applied: u64 },
}

/// What an earlier life left.
#[derive(Clone)]
pub(super) struct Earlier {
    pub(super) traffic: DataPlane,
    /// Up to which entry clients may have read.
    pub(super) applied: u64,
}

/// Lives once, and again after each loss of what it had promised to the others, or of room on its disk.
pub(super) async fn live(options: NodeOptions) -> Result<(), RunError> {
    // One for all lives: a signal between two of them counts.
    let mut signal = pin!(terminate_signal());
    let mut earlier: Option<Earlier> = None;
    let mut told = String::new();
    loop {
        let ready = match begin(&options, earlier.as_ref()).await {
            Ok(assembled) => {
                let parts = Arc::clone(&assembled.parts);
                let end = super::live(assembled, signal.as_mut()).await?;
                let left = |applied| Earlier {
                    traffic: parts.traffic(),
                    applied,
                };
                match end {
                    End::Stopped => return Ok(()),
                    End::Anew => {
                        earlier = Some(left(parts.applied_before.unwrap_or(0)));
                        drop(parts);
                        rejoin::begin_anew(&options.data_dir).await
                    }
                    End::Again { applied } => {
                        earlier = Some(left(applied));
                        drop(parts);
                        rejoin::let_go(&options.data_dir).await
                    }
                }
            }
            Err(error) => {
                if earlier.is_none() {
                    earlier = traffic_alone(&options, &error).await;
                }
                Err(error)
            }
        };
        let Err(error) = ready else {
            continue;
        };
        let Some(Earlier { traffic, .. }) = &earlier else {
            return Err(error);
        };
        // Connections hang on this process. It says so once, however often it tries.
        let text = error.to_string();
        if text != told {
            tracing::error!(
                fault = text,
                "all but the traffic of this node waits until that is mended"
            );
            supervisor::ready();
            supervisor::status(&format!("only the proxy is running: {text}"));
            told = text;
        }
        tokio::select! {
            signal = signal.as_mut() => {
                tracing::info!(signal = signal?, "stopping");
                supervisor::stopping();
                tokio::spawn(end_when_asked_again());
                drain(&traffic.proxy, options.drain_time).await;
                return Err(error);
            }
            () = tokio::time::sleep(RETRY) => {}
        }
    }
}

/// Begins a life. Where that fails, nobody probes endpoints any more: those that the life before found
/// unhealthy would stay out for as long as it lasts, so what it found no longer counts.
pub(super) async fn begin(
    options: &NodeOptions,
    earlier: Option<&Earlier>,
) -> Result<Assembled, RunError> {
    let start = assemble(options.clone(), earlier.cloned()).await;
    if let (Err(_), Some(earlier)) = (&start, earlier) {
        earlier.traffic.proxy.set_health(Arc::default());
    }
    start
}

/// What this node ran last, if nothing but its disk, DNS, or the certificates of its own ports, keeps it from more than that:
/// those expire, and a reboot must not cost the traffic then.
async fn traffic_alone(options: &NodeOptions, error: &RunError) -> Option<Earlier> {
    use store_disk::OpenError::{Io, NotWritable};
    let is_apart = matches!(
        error,
        RunError::DataDir(NotWritable { .. } | Io { .. })
            | RunError::Tls(_)
            | RunError::Address(AddressError::Resolve { .. })
    );
    if !is_apart {
        return None;
    }
    let traffic = DataPlane::start(options, gossip_keys(options).ok()?).await;
    let has_config = |it: &DataPlane| it.active.compiled.config.config_revision.0 > 0;
    let traffic = traffic.ok().filter(has_config)?;
    Some(Earlier {
        traffic,
        applied: 0,
    })
}
