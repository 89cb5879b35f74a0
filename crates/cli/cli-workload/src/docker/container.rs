//! The task of one container: attaches each of its incarnations, and holds the session.

use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use service_local::protocol::{NodeMessage, RunMessage, Workload};
use service_netns::labels::{self, Settings};
use service_netns::{Attachment, Namespace, Network};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::Instrument;

use super::engine::{Container, Engine, EngineError};
use super::health::{Condition, Signals};
use super::problems::{Problem, Problems};
use super::process::{Process, has_handler};
use super::settings::Delivery;
use super::volumes::Volumes;
use crate::run::session::{Event, Identity, Node, Session, SessionError};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A new container is unprotected meanwhile, so a stalled node is not awaited for long.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the node may take to accept the last calls of a container that has exited.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// What the tasks of all containers use.
#[derive(Clone)]
pub(super) struct Handles {
    pub(super) engine: Engine,
    pub(super) node: Node,
    pub(super) problems: Problems,
    pub(super) trusts_image_labels: bool,
    pub(super) volumes: Option<Rc<Volumes>>,
}

/// What the watcher has seen of a container. Each update prompts an inspection.
#[derive(Default)]
pub(super) struct Observed {
    pub(super) signals: Signals,
    /// Ends the task of a container that cannot be inspected.
    pub(super) has_exited: bool,
}

/// Why a container is not attached.
#[derive(Debug, thiserror::Error)]
enum AttachError {
    #[error("failed to inspect it or its image: {0}")]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Usually it has just exited, and the engine does not know yet.
    #[error("its process was not found; run `skein docker` beside the engine, not in a container")]
    NoProcess,
    /// It holds until the container is replaced.
    #[error("{0}")]
    Invalid(String),
}

/// Returns when the container no longer runs, or has none of Skein's labels.
pub(super) async fn run(handles: Handles, id: String, mut observed: watch::Receiver<Observed>) {
    let mut task = Task {
        problem: handles.problems.of(&id),
        name: id.clone(),
        observed: observed.clone(),
        handles,
        id,
    };
    let mut is_overdue = false;
    loop {
        observed.mark_unchanged();
        let result = Box::pin(task.run_incarnation()).await;
        // The container may have started again since its last inspection.
        let is_current = !observed.has_changed().unwrap_or(false);
        match result {
            _ if observed.borrow().has_exited => return,
            Ok(()) if is_current => return,
            Ok(()) | Err(AttachError::Engine(EngineError::Unreachable(_))) => task.problem.clear(),
            Err(AttachError::NoProcess) if !is_overdue => {}
            Err(error) => task.report(&error),
        }
        is_overdue = timeout(RETRY_INTERVAL, observed.changed()).await.is_err();
    }
}

struct Task {
    handles: Handles,
    id: String,
    name: String,
    observed: watch::Receiver<Observed>,
    problem: Problem,
}

impl Task {
    async fn run_incarnation(&mut self) -> Result<(), AttachError> {
        self.observed.mark_unchanged();
        let engine = &self.handles.engine;
        let container = engine.inspect(&self.id).await?;
        let Some(container) = container.filter(|it| !it.labels.is_empty()) else {
            return Ok(());
        };
        self.name.clone_from(&container.name);
        let process = Process::open(container.incarnation.pid)?.ok_or(AttachError::NoProcess)?;
        // The pid may have been reused before it was opened.
        let again = engine.inspect(&self.id).await?;
        if again.is_none_or(|it| it.incarnation != container.incarnation) {
            return Err(AttachError::NoProcess);
        }
        let span = tracing::info_span!("container", name = self.name);
        match self.attach(&container, &process).instrument(span).await {
            Err(error @ AttachError::Invalid(_)) => self.report(&error),
            result => result?,
        }
        process.exited().await;
        Ok(())
    }

    async fn attach(&self, container: &Container, process: &Process) -> Result<(), AttachError> {
        let Some(settings) = self.admit(container, process).await? else {
            self.problem.clear();
            return Ok(());
        };
        let id = format!("{}@{}", self.id, container.incarnation.started_at);
        let reclaimed = timeout(RECLAIM_TIMEOUT, reclaim(&self.handles.node, &id)).await;
        let network = Network::Container(service_netns::Container {
            resolv_conf: container.resolv_conf.clone(),
            dns_servers: container.dns_servers.clone(),
            open_tcp: settings.open_ports.tcp,
            open_udp: settings.open_ports.udp,
            reclaimed: reclaimed.ok().and_then(Result::ok).unwrap_or_default(),
        });
        let namespace = process.enter_network()?;
        let attached = Attachment::attach(namespace.clone(), network, settings.offered_ports).await;
        if attached.is_err() {
            service_netns::seal(&namespace).await?;
        }
        let attachment = attached?;
        let flushed = attachment.flush();
        let mut open = settings.open;
        open.workload = Some(Workload {
            id,
            is_resumable: true,
        });
        tracing::info!(
            namespace = open.namespace,
            service = open.service,
            "attached"
        );
        self.problem.clear();

        let mount_problem = self.handles.problems.of(&format!("{} mount", self.id));
        let mut delivery = self.handles.volumes.as_ref().and_then(|volumes| {
            let report = |error| {
                mount_problem.set(&format!(
                    "container {} gets no settings: {error}",
                    self.name
                ))
            };
            Delivery::new(volumes, container, process, &open)
                .map_err(report)
                .ok()?
        });
        open.takes_settings = delivery.is_some();
        let identity = Identity::Namespace(Box::new(attachment));
        let mut session = Session::new(self.handles.node.clone(), open, identity);
        tokio::select! {
            never = self.serve(&mut session, container, &namespace, &mut delivery) => match never {},
            () = process.exited() => {}
        }
        if let Some(delivery) = delivery {
            delivery.exited(&mut session);
        }
        session.set_health(Condition::Stopping.problem().map(str::to_owned));
        let finish = async move {
            tokio::select! {
                () = async { loop { session.next().await; } } => {}
                result = timeout(FLUSH_TIMEOUT, flushed) => if result.is_err() {
                    tracing::warn!("the node has not accepted the container's last calls");
                },
            }
            session.close();
            tracing::info!("exited");
        };
        // The next incarnation is unprotected until this returns.
        tokio::task::spawn_local(finish.in_current_span());
        Ok(())
    }

    /// Returns `None` if there is nothing to attach. Invalid labels close the container's ports.
    async fn admit(
        &self,
        container: &Container,
        process: &Process,
    ) -> Result<Option<Settings>, AttachError> {
        let image = match self.handles.engine.image_labels(&container.image).await {
            Err(EngineError::Response(_)) if self.handles.trusts_image_labels => {
                labels::Labels::new()
            }
            Err(error @ EngineError::Response(_)) => {
                // The error may last, as when the image is gone.
                let is_labelled = container.labels.values().any(|it| !it.is_empty());
                if is_labelled && self.owns_network(container, process).await? {
                    service_netns::seal(&process.enter_network()?).await?;
                }
                return Err(error.into());
            }
            result => result?,
        };
        let labels = labels::without_cleared(&container.labels, &image);
        if labels.is_empty() || !self.owns_network(container, process).await? {
            return Ok(None);
        }
        let inherited = labels::inherited(&labels, &image);
        let error = if inherited.is_empty() || self.handles.trusts_image_labels {
            match Settings::parse(&labels, &container.name) {
                Ok(settings) => return Ok(Some(settings)),
                Err(error) => error,
            }
        } else {
            let error = format!(
                "its image sets {inherited:?}; set labels only on the container, or pass \
                 --trust-image-labels"
            );
            // The container's owner has not asked for protection.
            if inherited.len() == labels.len() {
                return Err(AttachError::Invalid(error));
            }
            error
        };
        service_netns::seal(&process.enter_network()?).await?;
        Err(AttachError::Invalid(format!(
            "{error}. Its ports are closed"
        )))
    }

    /// Returns `false` if it shares the network of a container with the same labels, as in a pod.
    async fn owns_network(
        &self,
        container: &Container,
        process: &Process,
    ) -> Result<bool, AttachError> {
        let mode = &container.network_mode;
        let error = if mode == "host" || process.is_on_machine_network()? {
            "it uses the machine's network; remove `network_mode: host`".to_owned()
        } else if let Some(owner) = mode.strip_prefix("container:") {
            let owner = match self.handles.engine.inspect(owner).await? {
                Some(owner) if owner.labels == container.labels => return Ok(false),
                Some(owner) => owner.name,
                None => owner.to_owned(),
            };
            format!("it shares the network and the identity of {owner}; move its labels there")
        } else if let Some(path) = mode.strip_prefix("ns:") {
            format!("it uses the network namespace {path}; give it one of its own")
        } else {
            return match &container.namespace_file {
                Some(file) if !process.matches(file)? => Err(AttachError::NoProcess),
                _ => Ok(true),
            };
        };
        Err(AttachError::Invalid(error))
    }

    /// Serves the session, and passes the container's condition on. No request to the engine
    /// delays the session.
    async fn serve(
        &self,
        session: &mut Session,
        container: &Container,
        namespace: &Namespace,
        delivery: &mut Option<Delivery<'_>>,
    ) -> Infallible {
        let (sender, mut condition) = watch::channel(container.condition);
        let mut inspections = pin!(self.follow_condition(container, sender));
        let mut observed = self.observed.clone();
        let (mut reported, mut marker) = (None, None);
        loop {
            let now = Instant::now();
            let phase = container
                .stop
                .phase(&observed.borrow().signals, now, |signal| {
                    has_handler(container.incarnation.pid, signal)
                });
            let current = match phase {
                Some(phase) if phase.is_draining => Condition::Stopping,
                _ => *condition.borrow(),
            };
            if reported.replace(current) != Some(current) {
                tracing::info!(
                    "{}",
                    current.problem().unwrap_or("the container is running")
                );
                session.set_health(current.problem().map(str::to_owned));
            }
            if let Some(delivery) = delivery {
                delivery.is_stopping |= phase.is_some();
                delivery.advance(session);
            }
            tokio::select! {
                () = Delivery::due(delivery.as_ref()) => {}
                event = session.next() => {
                    if let Some(delivery) = delivery {
                        delivery.observe(&event);
                    }
                    if marker.is_none() && matches!(event, Event::Accepted(_)) {
                        marker = mark_ready(namespace);
                    }
                    self.log(event);
                }
                never = &mut inspections => return never,
                Ok(()) = condition.changed() => {}
                Ok(()) = observed.changed() => {}
                () = sleep_until(phase.map_or(now, |it| it.end)), if phase.is_some() => {}
            }
        }
    }

    async fn follow_condition(
        &self,
        container: &Container,
        condition: watch::Sender<Condition>,
    ) -> Infallible {
        let mut observed = self.observed.clone();
        while observed.changed().await.is_ok() {
            match self.handles.engine.inspect(&self.id).await {
                Ok(latest) => {
                    let same = latest.filter(|it| it.incarnation == container.incarnation);
                    condition.send_replace(same.map_or(Condition::Stopping, |it| it.condition));
                }
                // The next listing prompts another inspection.
                Err(error) => tracing::warn!(%error, "failed to inspect the container"),
            }
        }
        // The process is stopping, which must not close the session.
        std::future::pending().await
    }

    fn log(&self, event: Event) {
        match event {
            Event::Accepted(_) => {
                self.problem.clear();
                tracing::info!("accepted by the node");
            }
            Event::Waiting(reason) => tracing::info!("waiting for {reason}"),
            Event::Ready { is_pending: false } => tracing::info!("registered"),
            Event::Ready { is_pending: true } => tracing::info!("waiting for the store"),
            Event::Warning(message) => tracing::warn!("{message}"),
            Event::Failed(error @ SessionError::Refused(_)) => {
                self.report(&error);
            }
            _ => {}
        }
    }

    fn report(&self, error: &dyn std::error::Error) {
        let name = &self.name;
        self.problem
            .set(&format!("container {name} is not in the mesh: {error}"));
    }
}

/// Binds the socket that an entry point can wait for. Unlike a rule or a route, it ends with the
/// incarnation: Podman restarts a container in its old network namespace.
fn mark_ready(namespace: &Namespace) -> Option<UnixDatagram> {
    let bind = || -> io::Result<UnixDatagram> {
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name("skein-ready")?)?;
        socket.shutdown(std::net::Shutdown::Read)?;
        Ok(socket)
    };
    let warn = |error: io::Error| tracing::warn!(%error, "failed to bind @skein-ready");
    namespace.run(bind).flatten().map_err(warn).ok()
}

/// The sockets that an earlier process of `skein docker` made for the workload, if there are any.
async fn reclaim(node: &Node, id: &str) -> Result<Vec<OwnedFd>, SessionError> {
    let mut channel = node.connect().await?;
    channel.send(&RunMessage::Reclaim { id: id.to_owned() })?;
    while !matches!(channel.receive().await?, NodeMessage::Reclaimed) {}
    Ok(channel.take_descriptors())
}
