//! Runs the filters of a TCP, TLS passthrough or UDP listener on a new connection or session.

use std::net::SocketAddr;

use proxy_filters::{ConnectionDecision, FilterLog, Verdict};

use crate::context::{Worker, WorkerListener};
use crate::downstream::verdict::log_verdict;

/// Whether the client may connect. A rejection, or one in a dry run, is logged.
pub(super) fn admit(worker: &Worker, listener: &WorkerListener, peer: SocketAddr) -> bool {
    let Some(log) = objections(worker, listener, peer) else {
        return true;
    };
    log_verdict(worker, listener, peer, &log);
    log.reply.is_none()
}

/// The verdicts of the filters that reject the client or would reject it, if there are any.
pub(super) fn objections(
    worker: &Worker,
    listener: &WorkerListener,
    peer: SocketAddr,
) -> Option<FilterLog> {
    let mut log: Option<FilterLog> = None;
    for config in listener.active().config.filters().iter() {
        let verdict = |rule: &str| Verdict {
            filter: config.id.clone(),
            rule: rule.to_owned().into(),
        };
        let client = peer.ip().to_canonical();
        match worker.filters.get(config).filter.on_connection(client) {
            ConnectionDecision::Accept => {}
            ConnectionDecision::WouldReject(rule) => {
                let first = &mut log.get_or_insert_default().would_reject;
                first.get_or_insert_with(|| verdict(&rule));
            }
            ConnectionDecision::Reject(rule) => {
                log.get_or_insert_default().reply = Some(verdict(&rule));
                break;
            }
        }
    }
    log
}
