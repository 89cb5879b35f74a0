//! One connection to the service socket, from its request to the end of its last call.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use node_base::blocking;
use node_base::state::active_config::ActiveConfig;
use proxy_config::compiled::ResourceName;
use proxy_server::{Identified, WORKLOAD_KEYS_ADDRESS};
use service_local::Channel;
use service_local::protocol::{Keys, Listen, NodeMessage, Open, Refusal, RefusalKind, RunMessage};
use tokio::sync::watch;
use tokio::time::timeout;

use super::callers::{CallerTable, Opening};
use super::hosting::Hosting;
use super::keys_port::KeysPort;
use super::peer::Peer;
use super::request;
use super::resumption::{Key, Workloads};
use super::settings_feed::SettingsFeed;
use super::socket_reserve::SocketReserve;
use super::warnings::Origin;
use super::workload::WorkloadFeed;
use crate::catalog::Catalog;
use crate::certificates::{CertificateKeeper, Hold};
use crate::instances::{LocalInstances, Workload};
use crate::keys::followers::Listing;
use crate::keys::url::SERVICE_PATH;
use crate::permission::{self, LocalUser};
use crate::settings::{LocalSettings, Member, Subscription};

/// How long a client may take to send its request.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a Service that was just applied may take to reach this node.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `skein run` is kept after its command's exit, for warnings about its last connections.
const CLOSE_DELAY: Duration = Duration::from_millis(50);

/// What a session uses.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) catalog: Catalog,
    pub(super) certificates: CertificateKeeper,
    pub(super) instances: LocalInstances,
    pub(super) callers: Arc<CallerTable>,
    pub(super) workloads: Arc<Workloads>,
    pub(super) keys: Arc<KeysPort>,
    pub(super) settings: LocalSettings,
}

/// The process at the other end of a session, as the kernel reports it.
#[derive(Clone, Copy)]
pub(super) struct Client {
    pub(super) uid: u32,
    /// 0 if it is outside the node's PID namespace.
    pub(super) pid: u32,
}

/// A user's claim to a service's identity.
struct Grant {
    open: Open,
    service: ResourceName,
    user: LocalUser,
    pid: u32,
    /// Names a holder whose pid is hidden.
    nonce: u32,
    hold: Hold,
    /// Each connection that has the identity holds a receiver.
    revoked: watch::Sender<bool>,
}

impl Grant {
    fn identity(&self) -> Identified {
        Identified {
            service: self.service.clone(),
            revoked: self.revoked.subscribe(),
        }
    }

    fn member(&self) -> Member {
        Member::new(&self.open, self.pid, self.nonce, std::time::Instant::now())
    }

    /// Waits for the certificate.
    async fn usable(&self, peer: &Peer) -> Result<(), Refusal> {
        let Self { service, hold, .. } = self;
        let certificate = || match hold.problem() {
            Some(problem) => format!("the certificate of {service}: {problem}"),
            None => format!("the certificate of {service}"),
        };
        let usable = peer.report_if_slow(hold.usable(), certificate).await;
        usable.map_err(|refusal| refused(&refusal))
    }

    async fn revoke_when_refused(&self) -> Refusal {
        let refusal = self.hold.refused().await;
        self.revoked.send_replace(true);
        refused(&refusal)
    }

    /// Runs `work` while the user may run the Service. After that, the connections are cut before
    /// `work` is dropped, which would serve those that are queued.
    async fn while_permitted<T>(
        &self,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        tokio::select! {
            biased;
            refusal = self.revoke_when_refused() => Err(refusal),
            result = work => result,
        }
    }
}

impl Session {
    pub(super) async fn serve(self, mut channel: Channel, client: Client) {
        let (opening, uid) = (self.callers.opening(), client.uid);
        let Ok(Ok(request)) = timeout(OPEN_TIMEOUT, channel.receive()).await else {
            return;
        };
        match request {
            RunMessage::Open(open) => {
                Box::pin(self.open(channel, client, open, opening)).await;
            }
            RunMessage::Reclaim { id } => {
                let descriptors = self.workloads.descriptors(&Key { uid, id });
                let _ = descriptors.and_then(|it| channel.send_with(&NodeMessage::Reclaimed, it));
                channel.close();
            }
            RunMessage::Problems { problems } => {
                drop(opening);
                self.follow_problems(channel, uid, &problems).await;
            }
            _ => {}
        }
    }

    async fn follow_problems(&self, mut channel: Channel, uid: u32, first: &[String]) {
        if uid != 0 && uid != rustix::process::geteuid().as_raw() {
            let message = "only root and the node's user may report problems";
            return close(channel, Some(Refusal::new(RefusalKind::Denied, message)));
        }
        let source = self.callers.warnings.source(Origin::Watcher);
        source.set(first);
        while let Ok(message) = channel.receive().await {
            if let RunMessage::Problems { problems } = message {
                source.set(&problems);
            }
        }
        if self.workloads.has_containers() {
            self.callers.warnings.add_missing_watcher();
        }
    }

    async fn open(&self, mut channel: Channel, client: Client, open: Open, opening: Opening) {
        if let Some(session) = self
            .workloads
            .resumable(client.uid, &open, channel.descriptors())
        {
            // If it is just ending, the holder finds its connection closed, and tries again.
            return drop(session.try_send(channel));
        }
        let grant = self.grant(open, client).await;
        let valid = request::validate(&grant.service, &grant.open, channel.descriptors());
        let valid = valid.map_err(|problem| Refusal::new(RefusalKind::Denied, problem));
        if let Err(refusal) = grant.while_permitted(async { valid }).await {
            return close(channel, Some(refusal));
        }
        if grant.open.workload.is_some() {
            drop(opening);
            let descriptors = channel.take_descriptors();
            let serving = Box::pin(self.serve_workload(&mut channel, &grant, descriptors));
            let result = grant.while_permitted(serving).await;
            close(channel, result.err());
        } else {
            Box::pin(self.serve_command(channel, &grant, opening)).await;
        }
        // The command's connections can outlive the session, but not the permission.
        tokio::select! {
            () = grant.revoked.closed() => {}
            _ = grant.revoke_when_refused() => {}
        }
    }

    async fn grant(&self, open: Open, Client { uid, pid }: Client) -> Grant {
        let service = ResourceName {
            namespace: open.namespace.as_str().into(),
            name: open.service.as_str().into(),
        };
        let exists = |it: &Arc<ActiveConfig>| it.compiled.config.services.get(&service).is_some();
        drop(timeout(CONFIG_TIMEOUT, self.catalog.active.clone().wait_for(exists)).await);
        let user = blocking::run(move || LocalUser::of(uid)).await;
        Grant {
            hold: self.certificates.hold(service.clone(), user.clone()),
            open,
            service,
            user,
            pid,
            nonce: rand::random(),
            revoked: watch::Sender::new(false),
        }
    }

    /// Serves a command that shares the machine's network.
    async fn serve_command(&self, mut channel: Channel, grant: &Grant, opening: Opening) {
        let (peer, mut driver) = Peer::new();
        let mut membership = None;
        let work = async {
            grant.usable(&peer).await?;
            let _listing = self.list_follower(grant);
            let stopping = || Refusal::new(RefusalKind::Unavailable, "the node is shutting down");
            let proxy = self.proxy_port(&peer).await.ok_or_else(stopping)?;
            self.announce_keys(grant, &peer).await;
            let settings = self.settings_feed(grant, &peer).await;
            peer.send(NodeMessage::Accepted { proxy }).await;
            membership = Some(self.callers.add_session(
                grant.user.uid,
                grant.identity(),
                peer.clone(),
            ));
            drop(opening);
            match self.host(grant, &peer, None, settings).await {}
        };
        let refusal = tokio::select! {
            _ = driver.run(&mut channel) => None,
            result = grant.while_permitted::<Infallible>(Box::pin(work)) => result.err(),
        };
        if refusal.is_none() {
            drop(timeout(CLOSE_DELAY, driver.run(&mut channel)).await);
        }
        drop(driver);
        close(channel, refusal);
        if let Some(membership) = membership {
            tokio::select! {
                () = membership.expire() => {}
                _ = grant.revoke_when_refused() => {}
            }
        }
    }

    async fn serve_workload(
        &self,
        channel: &mut Channel,
        grant: &Grant,
        descriptors: Vec<OwnedFd>,
    ) -> Result<(), Refusal> {
        let unavailable = |cause: String| {
            let message = format!("the node cannot serve the workload's listener: {cause}");
            Refusal::new(RefusalKind::Unavailable, message)
        };
        let listener = descriptors.first().and_then(|it| it.try_clone().ok());
        let missing =
            || unavailable("it did not arrive; check the node's limit of open files".into());
        let listener = listener.ok_or_else(missing)?;
        let resumption = self
            .workloads
            .insert(grant.user.uid, &grant.open, descriptors);
        let resumption = resumption.expect("the request has a workload");
        let (peer, mut driver) = Peer::new();
        let lookups = driver.lookups();
        let work = async {
            grant.usable(&peer).await?;
            let _listing = self.list_follower(grant);
            let calls = self
                .catalog
                .proxy
                .serve_workload(listener, grant.identity());
            let _calls = calls
                .await
                .map_err(|error| unavailable(error.to_string()))?;
            let feed = WorkloadFeed {
                service: &grant.service,
                catalog: &self.catalog,
                peer: &peer,
            };
            self.announce_keys(grant, &peer).await;
            let settings = self.settings_feed(grant, &peer).await;
            let egress = feed.accept().await;
            let (sockets, refill) = SocketReserve::new(&peer);
            tokio::select! {
                () = feed.serve_lookups(lookups) => Ok(()),
                () = feed.follow_egress(egress) => Ok(()),
                never = refill => match never {},
                never = self.host(grant, &peer, Some(sockets), settings) => match never {},
            }
        };
        tokio::select! {
            () = resumption.drive(&mut driver, channel) => Ok(()),
            result = work => result,
        }
    }

    async fn settings_feed<'a>(
        &self,
        grant: &'a Grant,
        peer: &'a Peer,
    ) -> Option<SettingsFeed<'a>> {
        let Grant {
            open,
            service,
            hold,
            ..
        } = grant;
        let member = open.takes_settings.then(|| grant.member())?;
        Some(SettingsFeed::start(&self.settings, service, member, hold, peer).await)
    }

    /// Serves a session that has been accepted.
    async fn host(
        &self,
        grant: &Grant,
        peer: &Peer,
        sockets: Option<Arc<SocketReserve>>,
        settings: Option<SettingsFeed<'_>>,
    ) -> Infallible {
        let (source, mut reported) = (
            self.callers.warnings.source(Origin::Node),
            peer.reported.clone(),
        );
        let list_problems = async {
            while reported.changed().await.is_ok() {
                source.set(&reported.borrow().problems);
            }
        };
        let follow_settings = async {
            if let Some(feed) = &settings {
                feed.follow().await;
            }
        };
        let subscription = settings.as_ref().map(|it| &it.subscription);
        let hosting = self.host_instance(grant, peer, sockets, subscription);
        tokio::join!(list_problems, follow_settings, hosting);
        std::future::pending().await
    }

    async fn host_instance(
        &self,
        grant: &Grant,
        peer: &Peer,
        sockets: Option<Arc<SocketReserve>>,
        settings: Option<&Subscription>,
    ) {
        if let Some(instance) = &grant.open.instance {
            // A Unix socket is reached through the file system, also in a workload.
            let sockets = sockets.filter(|_| matches!(instance.listen, Listen::Port(_)));
            let workload = grant.open.workload.as_ref().zip(sockets);
            let hosting = Hosting {
                service: &grant.service,
                user: &grant.user,
                instance,
                workload: workload.map(|(workload, sockets)| Workload {
                    id: format!("{} {}", grant.user.uid, workload.id).into(),
                    sockets,
                }),
                instances: &self.instances,
                catalog: &self.catalog,
                warnings: &self.callers.warnings,
                peer,
                settings,
            };
            hosting.run().await;
        } else {
            peer.send(NodeMessage::Drained).await;
        }
    }

    fn list_follower(&self, grant: &Grant) -> Listing {
        self.callers
            .followers
            .add(grant.identity(), grant.member().id)
    }

    /// Reports where the service's keys are, if it has any, once the node holds that address.
    async fn announce_keys(&self, grant: &Grant, peer: &Peer) {
        let Grant { service, open, .. } = grant;
        let home = (self.catalog.config().services.get(service)).and_then(|it| it.keys.clone());
        let Some(home) = home else {
            return;
        };
        let mut address = self.keys.address.subscribe();
        let bound = async {
            let address = address.wait_for(|it| matches!(it, Some(Ok(_)))).await;
            address.ok()?.clone()?.ok()
        };
        let reason = || match self.keys.problem() {
            Some(problem) => format!("the node: {problem}"),
            None => "the node's keys port".to_owned(),
        };
        let endpoint = match open.workload {
            Some(_) => Some(WORKLOAD_KEYS_ADDRESS),
            None => peer.report_if_slow(bound, reason).await,
        };
        if let Some(endpoint) = endpoint {
            let keys = Keys {
                endpoint,
                prefix: home.prefix,
                path: Some(SERVICE_PATH.to_owned()),
            };
            peer.send(NodeMessage::Keys(keys)).await;
        }
    }

    /// Waits until the proxy port is open. Until then, another user could be listening on it.
    async fn proxy_port(&self, peer: &Peer) -> Option<SocketAddr> {
        let mut listeners = self.catalog.listeners.clone();
        let open = async {
            let listeners = listeners.wait_for(|it| it.proxy_port.is_some()).await;
            listeners.ok()?.proxy_port
        };
        let reason = || match self.catalog.listeners.borrow().errors.first() {
            Some(error) => format!("the node's proxy port: {error}"),
            None => "the node's proxy port".to_owned(),
        };
        peer.report_if_slow(open, reason).await
    }
}

/// Closes a connection, after the reason if it is refused.
pub(super) fn close(mut channel: Channel, refusal: Option<Refusal>) {
    if let Some(refusal) = refusal {
        tracing::debug!(%refusal, "refused a session");
        let _ = channel.send(&NodeMessage::Refused(refusal));
    }
    channel.close();
}

fn refused(refusal: &permission::Refusal) -> Refusal {
    let kind = match refusal {
        permission::Refusal::UnknownService { .. } => RefusalKind::NotFound,
        permission::Refusal::NoCa => RefusalKind::Unavailable,
        _ => RefusalKind::Denied,
    };
    Refusal::new(kind, refusal.to_string())
}
