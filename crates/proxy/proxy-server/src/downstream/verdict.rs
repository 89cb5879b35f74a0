//! Records what a filter or a limit decided about a TCP connection or UDP session.

use std::net::SocketAddr;
use std::time::Duration;

use proxy_config::compiled::Protocol;
use proxy_filters::FilterLog;

use crate::context::{Worker, WorkerListener};
use crate::downstream::report::Opening;
use crate::stats::access_log::entry::Entry;
use crate::stats::flags::ResponseFlag;

/// Counts and logs a connection that was rejected (`filters.reply`), or that would have been
/// (`filters.would_reject`). The latter goes on, and gets its usual line when it ends.
pub(super) fn log_verdict(
    worker: &Worker,
    listener: &WorkerListener,
    peer: SocketAddr,
    filters: &FilterLog,
) {
    let flag = filters.reply.as_ref().map(|_| ResponseFlag::FilterDenied);
    log_connection(worker, listener, peer, flag, Some(filters));
}

/// Logs a connection before it is served. With a `flag`, it is counted as rejected.
pub(super) fn log_connection(
    worker: &Worker,
    listener: &WorkerListener,
    peer: SocketAddr,
    flag: Option<ResponseFlag>,
    filters: Option<&FilterLog>,
) {
    let active = listener.active();
    if let Some(flag) = flag {
        active.counters(listener.worker).flags[flag.index()].increment();
        Opening::new(worker, &active, peer).failed(flag);
    }
    if !worker.log.is_enabled() {
        return;
    }
    let protocol = match active.config.protocol {
        Protocol::Http(_) | Protocol::Tcp(_) => "TCP",
        Protocol::TlsPassthrough(_) => "TLS",
        Protocol::Udp(_) => "UDP",
    };
    worker.log.write(&Entry {
        local: Some(active.address),
        flags: flag.map(ResponseFlag::code).into_iter().collect(),
        filters,
        ..Entry::new(&active.label, protocol, peer, Duration::ZERO)
    });
}
