//! One session of `skein run`, from its request to the end of its last connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use proxy_config::compiled::ResourceName;
use proxy_server::{Identified, ServiceListeners};
use service_local::Channel;
use service_local::protocol::{Instance, NodeMessage, Open, Refusal, RefusalKind, RunMessage};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::callers::CallerTable;
use super::hosting::{self, Hosting};
use super::peer::Peer;
use crate::base::blocking;
use crate::base::state::active_config::ActiveConfig;
use crate::services::certificates::{CertificateKeeper, Hold};
use crate::services::instances::LocalInstances;
use crate::services::permission::{self, LocalUser};

/// How long a client may take to send its request.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a Service that was just applied may take to reach this node.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(2);

/// What a session uses.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) active: watch::Receiver<Arc<ActiveConfig>>,
    pub(super) listeners: watch::Receiver<Arc<ServiceListeners>>,
    pub(super) certificates: CertificateKeeper,
    pub(super) instances: LocalInstances,
    pub(super) callers: Arc<CallerTable>,
}

/// A user's claim to a service's identity.
struct Grant {
    service: ResourceName,
    user: LocalUser,
    hold: Hold,
    /// Each connection that has the identity holds a receiver.
    revoked: watch::Sender<bool>,
}

impl Session {
    /// Serves the client, whose user the kernel has reported as `uid`.
    pub(super) async fn serve(mut self, mut channel: Channel, uid: u32) {
        let Ok(Ok(RunMessage::Open(open))) = timeout(OPEN_TIMEOUT, channel.receive()).await else {
            return;
        };
        let grant = self.grant(&open, uid).await;
        let (peer, driver) = Peer::new();
        let drain = Notify::new();
        let refusal = tokio::select! {
            _ = driver.run(&mut channel, &drain) => None,
            refusal = grant.hold.refused() => Some(refused(&refusal)),
            refusal = self.run(&grant, open.instance, &peer, &drain) => Some(refusal),
        };
        if let Some(refusal) = refusal {
            tracing::debug!(service = %grant.service, uid, %refusal, "refused `skein run`");
            let _ = channel.send(&NodeMessage::Refused(refusal));
        }
        channel.close();
        // The command's connections can outlive the session, but not the permission.
        tokio::select! {
            () = grant.revoked.closed() => {}
            _ = grant.hold.refused() => drop(grant.revoked.send_replace(true)),
        }
    }

    async fn grant(&mut self, open: &Open, uid: u32) -> Grant {
        let service = ResourceName {
            namespace: open.namespace.as_str().into(),
            name: open.service.as_str().into(),
        };
        let exists = |it: &Arc<ActiveConfig>| it.compiled.config.services.get(&service).is_some();
        drop(timeout(CONFIG_TIMEOUT, self.active.wait_for(exists)).await);
        let user = blocking::run(move || LocalUser::of(uid)).await;
        Grant {
            hold: self.certificates.hold(service.clone(), user.clone()),
            service,
            user,
            revoked: watch::Sender::new(false),
        }
    }

    /// Accepts the session and hosts its instance. Returns only to refuse it.
    async fn run(
        &self,
        grant: &Grant,
        instance: Option<Instance>,
        peer: &Peer,
        drain: &Notify,
    ) -> Refusal {
        let Grant { service, hold, .. } = grant;
        let certificate = || match hold.problem() {
            Some(problem) => format!("the certificate of {service}: {problem}"),
            None => format!("the certificate of {service}"),
        };
        if let Err(refusal) = peer.report_if_slow(hold.usable(), certificate).await {
            return refused(&refusal);
        }
        if let Some(problem) = (instance.as_ref()).and_then(|it| hosting::validate(service, it)) {
            return Refusal::new(RefusalKind::Denied, format!("invalid instance: {problem}"));
        }
        let Some(proxy) = self.proxy_port(peer).await else {
            return Refusal::new(RefusalKind::Unavailable, "the node is shutting down");
        };
        peer.send(NodeMessage::Accepted { proxy }).await;
        let identity = Identified {
            service: service.clone(),
            revoked: grant.revoked.subscribe(),
        };
        let _membership = (self.callers).add_session(grant.user.uid, identity, peer.clone());
        if let Some(instance) = instance {
            let hosting = Hosting {
                service,
                user: &grant.user,
                instance,
                instances: &self.instances,
                peer,
            };
            hosting.run_until(drain.notified()).await;
        }
        peer.send(NodeMessage::Drained).await;
        std::future::pending().await
    }

    /// Waits until the proxy port is open. Until then, another user could be listening on it.
    async fn proxy_port(&self, peer: &Peer) -> Option<SocketAddr> {
        let mut listeners = self.listeners.clone();
        let open = async {
            let listeners = listeners.wait_for(|it| it.proxy_port.is_some()).await;
            listeners.ok()?.proxy_port
        };
        let reason = || match self.listeners.borrow().errors.first() {
            Some(error) => format!("the node's proxy port: {error}"),
            None => "the node's proxy port".to_owned(),
        };
        peer.report_if_slow(open, reason).await
    }
}

fn refused(refusal: &permission::Refusal) -> Refusal {
    let kind = match refusal {
        permission::Refusal::UnknownService { .. } => RefusalKind::NotFound,
        permission::Refusal::NoCa => RefusalKind::Unavailable,
        _ => RefusalKind::Denied,
    };
    Refusal::new(kind, refusal.to_string())
}
