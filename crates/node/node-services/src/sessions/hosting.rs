//! Keeps a session's instance in the node's table while its command listens, and drains it.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use proxy_config::Address;
use proxy_config::compiled::{self, ProbeMode, ResourceName};
use service_local::protocol::{Instance, Listen, NodeMessage};
use tokio::time::{Instant, sleep};

use super::drain::{self, Drain};
use super::hazards::{self, HIDDEN_REMEDY};
use super::listener_owner::{Listener, OwnSocket, OwnerCheck};
use super::peer::Peer;
use super::request::{Offer, offers};
use super::trial::Trial;
use super::warnings::{Origin, Warnings, one_line};
use crate::catalog::Catalog;
use crate::instances::{
    InstanceSpec, InstanceState, LocalInstance, LocalInstances, OfferedPort, Workload,
};
use crate::permission::LocalUser;
use crate::settings::{Condition, Subscription};

/// How often a command that has just started is checked. The interval grows with the wait.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How often the owner of a registered instance's socket is checked.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The user is told what the instance is waiting for after this long.
const SLOW_START: Duration = Duration::from_secs(5);
/// How long a healthy instance waits for a response from the store before it starts without one.
const REGISTRATION_WAIT: Duration = Duration::from_secs(3);
/// How often the calls to a new release are judged.
const TRIAL_INTERVAL: Duration = Duration::from_millis(200);

/// The instance of a session.
pub(super) struct Hosting<'a> {
    pub(super) service: &'a ResourceName,
    pub(super) user: &'a LocalUser,
    pub(super) instance: &'a Instance,
    pub(super) workload: Option<Workload>,
    pub(super) instances: &'a LocalInstances,
    pub(super) catalog: &'a Catalog,
    pub(super) warnings: &'a Warnings,
    pub(super) peer: &'a Peer,
    pub(super) settings: Option<&'a Subscription>,
}

/// An instance in the node's table.
struct Hosted {
    /// That of its main port.
    socket: OwnSocket,
    instance: LocalInstance,
    /// When its probe first passed.
    passed_at: Option<Instant>,
}

impl Hosted {
    fn state(&self) -> InstanceState {
        self.instance.states().borrow().clone()
    }

    fn is_store_unavailable(&self) -> bool {
        match self.state() {
            InstanceState::Starting => self
                .passed_at
                .is_some_and(|it| it.elapsed() >= REGISTRATION_WAIT),
            state => matches!(state, InstanceState::StoreUnavailable(_)),
        }
    }
}

/// An offered port, and what listens on it.
struct WatchedPort<'a> {
    hosting: &'a Hosting<'a>,
    offer: Offer,
    owner: OwnerCheck<'a>,
    listener: Listener,
    has_listened: bool,
    /// What the holder was last sent about an open port.
    exposure: Option<NodeMessage>,
}

impl Hosting<'_> {
    /// Hosts the instance, and starts over each time that the holder has restarted its command.
    pub(super) async fn run(self) -> Infallible {
        let mut trial = Trial::new();
        loop {
            let resumes = self.peer.reported.borrow().resumes;
            let mut resumed = pin!(self.peer.until(|it| it.resumes != resumes));
            tokio::select! {
                biased;
                () = &mut resumed => {}
                () = self.host_and_drain(&mut trial) => resumed.await,
            }
            trial = trial.next();
        }
    }

    /// Hosts the instance until the holder asks for a drain, and then drains it.
    async fn host_and_drain(&self, trial: &mut Trial) {
        let ports = offers(self.instance).into_iter();
        let mut ports: Vec<_> = ports.map(|offer| WatchedPort::new(self, offer)).collect();
        let mut hosted = None;
        tokio::select! {
            biased;
            () = self.peer.until(|it| it.wants_drain) => {}
            never = self.follow(&mut ports, &mut hosted, trial) => match never {},
        }
        self.report(Condition::default(), &mut None).await;
        let mut drain = Drain::begin(self.service, self.catalog, self.instance.drain_timeout);
        let mut has_waited = false;
        while hosted.iter().any(|it| drain.keeps_serving(&it.instance)) {
            has_waited = true;
            sleep(drain::CHECK_INTERVAL).await;
            for port in &mut ports {
                port.check().await;
            }
            // Nothing waits for the instance to be ready any more.
            let _ = self.update(&mut hosted, &ports, false);
        }
        if has_waited {
            drain.end_stream_time();
        }
        let Some(Hosted { instance, .. }) = &hosted else {
            return self.peer.send(NodeMessage::Drained).await;
        };
        if trial.has_hung() {
            instance.withdraw().await;
        } else {
            drain.withdraw(instance).await;
        }
        self.peer.send(NodeMessage::Drained).await;
        Drain::close_streams(instance).await;
    }

    /// Returns whether the command is a new release that awaits its verdict.
    fn judge(&self, trial: &mut Trial, hosted: Option<&Hosted>) -> bool {
        let Some(settings) = self.settings else {
            return false;
        };
        trial.is_service_up = hosted.is_some_and(|it| it.instance.passes_probe())
            || self.catalog.has_eligible(self.service, None);
        let is_listed =
            |it: &&Hosted| it.state() != InstanceState::Starting || it.is_store_unavailable();
        hosted
            .filter(is_listed)
            .is_some_and(|it| trial.advance(&it.instance, settings))
    }

    async fn follow(
        &self,
        ports: &mut [WatchedPort<'_>],
        hosted: &mut Option<Hosted>,
        trial: &mut Trial,
    ) -> Infallible {
        let source = self.warnings.source(Origin::Node);
        let (mut reports, mut sent) = (self.peer.reported.clone(), None);
        let (mut waiting_since, mut reported) = (None, None);
        loop {
            for port in &mut *ports {
                port.check().await;
                port.report_exposure().await;
            }
            let status = self.update(hosted, ports, trial.wanted_calls > 0);
            let is_pending = hosted
                .iter()
                .all(|it| it.state() != InstanceState::Registered);
            let condition = Condition {
                instance: hosted.as_ref().map(|it| it.instance.id()),
                is_healthy: hosted.iter().any(|it| it.instance.passes_probe()),
                is_registered: status.is_ok() && !is_pending,
            };
            self.report(condition, &mut reported).await;
            let is_complete = status.is_ok() && ports.iter().all(|it| it.socket().is_ok());
            waiting_since = (!is_complete).then(|| waiting_since.unwrap_or_else(Instant::now));
            let waited = waiting_since.map(|it| it.elapsed());
            let is_slow = waited >= Some(SLOW_START);
            for warning in source.set(&self.problems(ports, hosted.as_ref(), is_slow)) {
                self.peer.warn(warning);
            }
            let is_due = status.is_ok() || is_slow;
            let message = match status {
                Ok(()) => NodeMessage::Ready { is_pending },
                Err(reason) => NodeMessage::Waiting { reason },
            };
            if is_due && sent.as_ref() != Some(&message) {
                sent = Some(message.clone());
                self.peer.send(message).await;
            }
            let mut interval = waited.map_or(MAX_CHECK_INTERVAL, |waited| waited / 10);
            if self.judge(trial, hosted.as_ref()) {
                interval = interval.min(TRIAL_INTERVAL);
            }
            tokio::select! {
                () = sleep(interval.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)) => {}
                Ok(()) = reports.changed() => {}
            }
        }
    }

    /// Reports what has changed since `last`, if the session takes Settings.
    async fn report(&self, condition: Condition, last: &mut Option<Condition>) {
        let Some(settings) = self.settings.filter(|_| last.as_ref() != Some(&condition)) else {
            return;
        };
        let is_healthy = condition.is_healthy;
        settings.set_condition(condition.clone());
        if last.replace(condition).map(|it| it.is_healthy) != Some(is_healthy) {
            self.peer
                .send(NodeMessage::InstanceHealth { is_healthy })
                .await;
        }
    }

    /// Adds, updates or removes the instance. Fails with what it is waiting for.
    fn update(
        &self,
        slot: &mut Option<Hosted>,
        ports: &[WatchedPort<'_>],
        wants_calls: bool,
    ) -> Result<(), String> {
        let main = &ports[0];
        let failed = |error| format!("{}: {error}", main.offer.listen);
        let readiness = main.socket().and_then(|_| self.health());
        let spec = |socket: &OwnSocket| InstanceSpec {
            wants_calls,
            ..self.spec(socket, ports, readiness.is_ok())
        };
        let kept = slot
            .take()
            .filter(|Hosted { socket, .. }| match &main.listener {
                Listener::Own(now) => now.address == socket.address && now.pinned == socket.pinned,
                // An instance that has stopped listening stays listed, as unhealthy.
                Listener::Absent(_) => true,
                Listener::Foreign(_) | Listener::OtherProcess | Listener::Hidden => false,
            });
        let hosted = slot.insert(match kept {
            Some(kept) => kept,
            None => {
                let socket = main.socket()?.clone();
                let instance = self.instances.add(spec(&socket)).map_err(failed)?;
                Hosted {
                    socket,
                    instance,
                    passed_at: None,
                }
            }
        });
        let socket = main.socket().unwrap_or(&hosted.socket);
        hosted.instance.update(spec(socket)).map_err(failed)?;
        let passes_probe = hosted.instance.passes_probe();
        hosted.passed_at = hosted.passed_at.or_else(|| passes_probe.then(Instant::now));
        let is_store_unavailable = hosted.is_store_unavailable();
        hosted.instance.inherit(is_store_unavailable);
        readiness?;
        match hosted.state() {
            InstanceState::Registered => Ok(()),
            InstanceState::Unregistered(reason) => Err(format!("the registration: {reason}")),
            // The holder reports readiness to its service manager, which must not need the store.
            _ if is_store_unavailable && passes_probe => Ok(()),
            _ => Err(format!("the probe of {} to pass", self.service)),
        }
    }

    fn health(&self) -> Result<(), String> {
        match &self.peer.reported.borrow().health {
            None if self.instance.reports_health => Err("the first health check".to_owned()),
            Some(Err(problem)) => Err(format!("the health check to pass: {}", one_line(problem))),
            None if self.is_unwatched() => Err(
                "a probe, since the Service's `tcp: false` cannot check an --address; pass \
                 --probe-command"
                    .to_owned(),
            ),
            None | Some(Ok(())) => Ok(()),
        }
    }

    /// Whether the node neither sees the instance's listener nor connects to it.
    fn is_unwatched(&self) -> bool {
        let mode = self
            .catalog
            .config()
            .services
            .get(self.service)
            .map(|it| it.probe_mode);
        matches!(self.instance.listen, Listen::Address(_)) && mode == Some(ProbeMode::Passive)
    }

    fn spec(&self, socket: &OwnSocket, ports: &[WatchedPort<'_>], is_ready: bool) -> InstanceSpec {
        let wildcard = |socket: &OwnSocket| {
            socket
                .exposed
                .map(|it| it.ip())
                .filter(|it| it.is_unspecified())
        };
        let other_ports = ports[1..].iter().filter_map(|port| {
            let socket = port.socket().ok()?;
            Some(OfferedPort {
                name: port.offer.name.clone(),
                address: socket.address.clone(),
                bound: wildcard(socket),
                owner: socket.owner,
            })
        });
        let declared_ports = ports.iter().filter_map(|port| match port.offer.listen {
            Listen::Port(number) => Some(compiled::Offer {
                name: port.offer.name.clone(),
                number,
            }),
            Listen::Unix(_) | Listen::Address(_) => None,
        });
        InstanceSpec {
            name: self.instance.name.as_deref().map(Into::into),
            labels: self.instance.labels.clone(),
            weight: self.instance.weight,
            pinned_socket: socket.pinned.clone(),
            port_name: ports[0].offer.name.clone(),
            other_ports: other_ports.collect(),
            declared_ports: declared_ports.collect(),
            bound: wildcard(socket),
            workload: self.workload.clone(),
            port_owner: socket.owner,
            is_ready,
            skips_default_probe: self.workload.is_some() || self.instance.reports_health,
            ..InstanceSpec::new(
                self.service.clone(),
                socket.address.clone(),
                self.user.clone(),
            )
        }
    }

    fn problems(
        &self,
        ports: &[WatchedPort<'_>],
        hosted: Option<&Hosted>,
        is_slow: bool,
    ) -> Vec<String> {
        let service = self.service;
        let mut problems: Vec<_> = ports.iter().flat_map(|it| it.hazards(is_slow)).collect();
        for port in hosted.iter().flat_map(|it| it.instance.unused_ports()) {
            problems.push(format!(
                "an instance of {service} offers {port}, to which no port of the Service leads; \
                 add it to the Service's `ports`"
            ));
        }
        if hosted.is_some_and(Hosted::is_store_unavailable) {
            problems.push(format!(
                "the store is unavailable; until it returns, a new instance of {service} gets calls \
                 only in place of one that was registered on this node"
            ));
        }
        if is_slow && ports[0].socket().is_ok() {
            let missing = ports.iter().filter_map(|it| it.socket().err());
            problems
                .extend(missing.map(|it| format!("an instance of {service} is waiting for {it}")));
        }
        problems
    }
}

impl<'a> WatchedPort<'a> {
    fn new(hosting: &'a Hosting<'a>, offer: Offer) -> Self {
        Self {
            hosting,
            offer,
            owner: OwnerCheck::new(hosting.user.uid, hosting.instance.any_process, hosting.peer),
            listener: Listener::Absent(None),
            has_listened: false,
            exposure: None,
        }
    }

    async fn check(&mut self) {
        self.listener = match self.offer.listen {
            Listen::Port(port) if self.hosting.workload.is_some() => {
                // The address to dial comes with each socket, so the instance outlasts its changes.
                let address = Address::Ip(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
                match self.hosting.peer.reported.borrow().address_of(port) {
                    Some(_) => Listener::Own(OwnSocket::at(address)),
                    None => Listener::Absent(None),
                }
            }
            _ => self.owner.check(&self.offer.listen).await,
        };
        self.has_listened |= !matches!(self.listener, Listener::Absent(_));
    }

    /// The holder decides whether to stop the command, because it knows how long that has run.
    async fn report_exposure(&mut self) {
        let Hosting {
            service,
            catalog,
            peer,
            ..
        } = self.hosting;
        let address = self.socket().ok().and_then(|it| it.exposed);
        let exposure = address.map(|address| NodeMessage::Exposed {
            address,
            is_restricted: catalog.config().policy.restricts(service),
        });
        if std::mem::replace(&mut self.exposure, exposure.clone()) != exposure
            && let Some(message) = exposure
        {
            peer.send(message).await;
        }
    }

    /// Fails with what the port is waiting for.
    fn socket(&self) -> Result<&OwnSocket, String> {
        let listen = &self.offer.listen;
        Err(match &self.listener {
            Listener::Own(socket) => return Ok(socket),
            Listener::Foreign(uid) => self.owner.describe_foreign(listen, *uid),
            Listener::OtherProcess => format!(
                "{listen}, which a process outside the command holds; stop that process, or pass \
                 --any-process"
            ),
            Listener::Hidden => format!("{listen}, whose process `skein run` may not inspect"),
            Listener::Absent(Some(error)) => format!("the command to listen on {listen}: {error}"),
            Listener::Absent(None) if self.hosting.workload.is_some() => {
                format!("the command to listen on {listen}")
            }
            Listener::Absent(None) => format!(
                "the command to listen on {listen} of 127.0.0.1 or ::1; for another address, or a \
                 port that is published by NAT, pass --address IP:PORT"
            ),
        })
    }

    /// `is_overdue` is whether the command should be listening by now.
    fn hazards(&self, is_overdue: bool) -> Vec<String> {
        let &Hosting {
            service,
            catalog,
            instance,
            ..
        } = self.hosting;
        let (&Listen::Port(port), None) = (&self.offer.listen, &self.hosting.workload) else {
            return Vec::new();
        };
        let mut found = Vec::new();
        match &self.listener {
            Listener::Own(socket) => {
                found.extend(socket.exposed.map(|it| hazards::open_port(service, it)));
                if socket.exposed.is_some_and(|it| it.ip().is_unspecified()) {
                    found.extend(hazards::blocked_name(catalog, service, port));
                }
                if socket.is_outside && !instance.reports_health {
                    found.extend(hazards::blind_probe(catalog, service, port));
                }
            }
            Listener::Hidden => found.push(format!(
                "`skein run` may not inspect the process of {service} that could hold port {port}; \
                 pass --any-process, {HIDDEN_REMEDY}"
            )),
            Listener::Absent(None) if is_overdue => {
                found.extend(hazards::blocked_port(catalog, service, port));
                if instance.any_process {
                    found.push(format!(
                        "nothing listens on port {port} for {service}; if the port is published by \
                         NAT, pass --address IP:PORT"
                    ));
                }
            }
            _ => {}
        }
        found
    }
}

impl Drop for WatchedPort<'_> {
    /// A command that fails to bind its port usually exits at once.
    fn drop(&mut self) {
        let hosting = self.hosting;
        if !self.has_listened
            && !hosting.peer.reported.borrow().wants_drain
            && let (Listen::Port(port), None) = (&self.offer.listen, &hosting.workload)
            && let Some(warning) = hazards::blocked_port(hosting.catalog, hosting.service, *port)
        {
            hosting.warnings.add_incident(&warning);
            hosting.peer.warn(warning);
        }
    }
}
