//! How long streams delay the stop of a Service's last instance.
//!
//! Streams may never finish, and without another instance the Service is down from the moment that
//! this one is withdrawn. So it keeps taking calls while its streams get their time.

use std::time::Duration;

use proxy_config::compiled::ResourceName;
use proxy_server::HostedInstance;
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::Catalog;
use crate::instances::LocalInstance;

/// The time for event streams and gRPC streams, which may end by themselves.
const STREAM_DRAIN: Duration = Duration::from_secs(10);
/// The time for tunnels, and how long streams and tunnels outlast the command's stop signal.
const STREAM_GRACE: Duration = Duration::from_secs(1);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The drain of one instance.
pub(super) struct Drain<'a> {
    service: &'a ResourceName,
    catalog: &'a Catalog,
    streams_end: Instant,
}

impl<'a> Drain<'a> {
    /// Streams get at most half of the holder's `limit`, which leaves the rest for requests.
    pub(super) fn begin(
        service: &'a ResourceName,
        catalog: &'a Catalog,
        limit: Option<Duration>,
    ) -> Self {
        let time = limit.map_or(STREAM_DRAIN, |it| STREAM_DRAIN.min(it / 2));
        Self {
            service,
            catalog,
            streams_end: Instant::now() + time,
        }
    }

    /// Whether the instance must not be withdrawn yet.
    pub(super) fn keeps_serving(&self, instance: &LocalInstance) -> bool {
        Instant::now() < self.streams_end
            && instance.calls().any(HostedInstance::has_streams)
            && instance.passes_probe()
            && !self
                .catalog
                .has_eligible(self.service, Some(&instance.id()))
    }

    /// Streams have had their time. One that a client has just opened again gets no more.
    pub(super) fn end_stream_time(&mut self) {
        self.streams_end = Instant::now();
    }

    /// Withdraws the instance, and waits until its command may be stopped.
    pub(super) async fn withdraw(&self, instance: &LocalInstance) {
        instance.withdraw().await;
        tokio::select! {
            () = instance.finished() => {}
            () = self.until_streams_block_service(instance) => {}
        }
    }

    /// The command may close its streams properly, but many servers would wait for them.
    pub(super) async fn close_streams(instance: &LocalInstance) {
        if timeout(STREAM_GRACE, instance.finished()).await.is_err() {
            instance.calls().for_each(HostedInstance::end_streams);
            instance.finished().await;
        }
    }

    async fn until_streams_block_service(&self, instance: &LocalInstance) {
        let has_only_streams = || instance.calls().all(HostedInstance::has_only_streams);
        loop {
            // A unary gRPC call looks like a stream for a moment, so check twice.
            let had_only_streams = has_only_streams();
            let has_tunnels = instance.calls().any(HostedInstance::has_tunnels);
            sleep(if has_tunnels {
                STREAM_GRACE
            } else {
                CHECK_INTERVAL
            })
            .await;
            let has_streams = instance.calls().any(HostedInstance::has_streams);
            if had_only_streams
                && has_only_streams()
                && (!has_streams || Instant::now() >= self.streams_end)
                && !self.catalog.has_eligible(self.service, None)
            {
                return;
            }
        }
    }
}
