//! The client of the engine's API, which it only reads.

use std::collections::HashMap;
use std::error::Error as _;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bollard::errors::Error;
use bollard::models::{
    ContainerInspectResponse, ContainerStateStatusEnum, EventMessage, HealthStatusEnum,
};
use bollard::query_parameters::{EventsOptions, InspectImageOptions};
use futures_util::{Stream, StreamExt};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use service_netns::labels::{self, Labels};

use super::health::{Condition, StopPolicy};

const REQUEST_TIMEOUT_SECONDS: u64 = 60;
/// As in both engines.
const DEFAULT_STOP_SECONDS: i64 = 10;

/// Docker or Podman.
#[derive(Clone)]
pub(super) struct Engine {
    socket: PathBuf,
    /// Replaced with each connection, because an upgrade changes the API's version.
    client: Arc<Mutex<Option<bollard::Docker>>>,
}

/// An error from a request to the engine.
#[derive(Debug, thiserror::Error)]
pub(super) enum EngineError {
    /// It affects every container.
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Response(String),
}

/// A running container.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) name: String,
    pub(super) image: String,
    pub(super) labels: Labels,
    pub(super) incarnation: Incarnation,
    pub(super) condition: Condition,
    pub(super) stop: StopPolicy,
    pub(super) network_mode: String,
    /// Where the engine has mounted its network namespace.
    pub(super) namespace_file: Option<PathBuf>,
    pub(super) resolv_conf: PathBuf,
    pub(super) dns_servers: Vec<IpAddr>,
    pub(super) mounts: Vec<Mount>,
}

/// A path of the machine that a container has mounted.
#[derive(Debug)]
pub(super) struct Mount {
    pub(super) source: PathBuf,
    pub(super) is_writable: bool,
}

/// One start of a container, whose id stays the same across restarts.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Incarnation {
    pub(super) pid: i32,
    pub(super) started_at: String,
}

/// An event of the container `id`.
pub(super) struct Event {
    pub(super) id: String,
    pub(super) action: Action,
}

pub(super) enum Action {
    Started,
    Signalled(i32),
    Changed,
    Exited,
}

/// Parses `--engine`.
pub(super) fn socket_path(text: &str) -> Result<PathBuf, String> {
    let path = text.strip_prefix("unix://").unwrap_or(text);
    if path.contains("://") {
        return Err("the engine must run on this machine; give the path of its socket".to_owned());
    }
    std::path::absolute(path).map_err(|error| error.to_string())
}

impl Engine {
    pub(super) fn new(socket: PathBuf) -> Self {
        Self {
            socket,
            client: Arc::default(),
        }
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Returns the events from now on, with `None` for each that is irrelevant.
    pub(super) async fn connect(
        &self,
    ) -> Result<impl Stream<Item = Result<Option<Event>, EngineError>> + use<>, EngineError> {
        self.check_owner()?;
        let path = self.socket.to_string_lossy();
        let version = bollard::API_DEFAULT_VERSION;
        let client = bollard::Docker::connect_with_unix(&path, REQUEST_TIMEOUT_SECONDS, version)?;
        let client = client.negotiate_version().await?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let filter = ("type".to_owned(), vec!["container".to_owned()]);
        let events = client.events(Some(EventsOptions {
            // The request is only sent when the stream is first polled.
            since: Some(now.as_secs().to_string()),
            until: None,
            filters: Some(HashMap::from([filter])),
        }));
        *self.client.lock() = Some(client);
        Ok(events.map(|message| Ok(Event::of(message?))))
    }

    /// The ids of the running containers that have any of Skein's labels.
    pub(super) async fn labelled(&self) -> Result<Vec<String>, EngineError> {
        let running = self.client()?.list_containers(None).await?.into_iter();
        let ids = running.filter_map(|it| it.id.filter(|_| !labels::select(it.labels).is_empty()));
        Ok(ids.collect())
    }

    /// Returns `None` unless the container runs.
    pub(super) async fn inspect(&self, id: &str) -> Result<Option<Container>, EngineError> {
        match self.client()?.inspect_container(id, None).await {
            Ok(response) => Ok(Container::of(response)),
            Err(Error::DockerResponseServerError {
                status_code: 404, ..
            }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) async fn image_labels(&self, image: &str) -> Result<Labels, EngineError> {
        let options = None::<InspectImageOptions>;
        let image = self.client()?.inspect_image(image, options).await?;
        Ok(labels::select(image.config.and_then(|it| it.labels)))
    }

    /// The engine names the processes whose networks are changed, and their identities.
    fn check_owner(&self) -> Result<(), EngineError> {
        let problem = match self.socket.metadata().map(|file| file.uid()) {
            Ok(0) => return Ok(()),
            Ok(uid) => format!("it belongs to uid {uid}, and rootless engines are not supported"),
            Err(error) => error.to_string(),
        };
        Err(EngineError::Unreachable(problem))
    }

    fn client(&self) -> Result<bollard::Docker, EngineError> {
        self.check_owner()?;
        let client = self.client.lock().clone();
        client.ok_or_else(|| EngineError::Unreachable("not connected".to_owned()))
    }
}

impl From<Error> for EngineError {
    fn from(error: Error) -> Self {
        match error {
            Error::DockerResponseServerError { .. }
            | Error::JsonDataError { .. }
            | Error::JsonSerdeError { .. }
            | Error::RequestTimeoutError => Self::Response(error.to_string()),
            _ => {
                let cause = std::iter::successors(error.source(), |&it| it.source()).last();
                Self::Unreachable(cause.unwrap_or(&error).to_string())
            }
        }
    }
}

impl Container {
    fn of(response: ContainerInspectResponse) -> Option<Self> {
        let (state, config) = (response.state?, response.config?);
        let host = response.host_config.unwrap_or_default();
        let condition = match (state.status?, state.health.and_then(|it| it.status)) {
            (ContainerStateStatusEnum::PAUSED, _) => Condition::Paused,
            // Podman does not report since when it is stopping one, so that serves while it listens.
            (ContainerStateStatusEnum::RUNNING | ContainerStateStatusEnum::STOPPING, health) => {
                match health {
                    Some(HealthStatusEnum::STARTING) => Condition::Starting,
                    Some(HealthStatusEnum::UNHEALTHY) => Condition::Unhealthy,
                    _ => Condition::Healthy,
                }
            }
            _ => return None,
        };
        let stop_seconds = config.stop_timeout.unwrap_or(DEFAULT_STOP_SECONDS);
        let stop_signal = config.stop_signal.as_deref().and_then(signal_number);
        let namespace_file = response.network_settings.and_then(|it| it.sandbox_key);
        let dns_servers = host.dns.iter().flatten().filter_map(|it| it.parse().ok());
        let mounts = response.mounts.into_iter().flatten().map(|it| Mount {
            source: it.source.unwrap_or_default().into(),
            is_writable: it.rw != Some(false),
        });
        Some(Self {
            name: response.name?.trim_start_matches('/').to_owned(),
            image: response.image.unwrap_or_default(),
            labels: labels::select(config.labels),
            incarnation: Incarnation {
                pid: i32::try_from(state.pid?).ok().filter(|pid| *pid > 0)?,
                started_at: state.started_at.unwrap_or_default(),
            },
            condition,
            stop: StopPolicy {
                signal: stop_signal.unwrap_or(Signal::SIGTERM as i32),
                // A negative timeout is unlimited.
                timeout: Duration::from_secs(
                    u32::try_from(stop_seconds).unwrap_or(u32::MAX).into(),
                ),
            },
            dns_servers: dns_servers.collect(),
            mounts: mounts.collect(),
            network_mode: host.network_mode.unwrap_or_default(),
            namespace_file: namespace_file.filter(|it| !it.is_empty()).map(Into::into),
            resolv_conf: response.resolv_conf_path.unwrap_or_default().into(),
        })
    }
}

impl Event {
    fn of(message: EventMessage) -> Option<Self> {
        let actor = message.actor?;
        let signal = actor.attributes.as_ref().and_then(|it| it.get("signal"));
        let signal = signal.and_then(|it| signal_number(it));
        // Docker appends details, as in `health_status: healthy`.
        let action = match message.action?.split(':').next()? {
            "start" => Action::Started,
            "kill" => signal.map_or(Action::Changed, Action::Signalled),
            "health_status" | "pause" | "unpause" | "restart" | "restore" => Action::Changed,
            "die" | "died" | "destroy" | "remove" => Action::Exited,
            _ => return None,
        };
        Some(Self {
            id: actor.id?,
            action,
        })
    }
}

/// Accepts the forms of `STOPSIGNAL`.
fn signal_number(text: &str) -> Option<i32> {
    const SIGRTMIN: i32 = 34;
    let text = text.to_ascii_uppercase();
    let name = text.trim_start_matches("SIG");
    if let Some(offset) = name.strip_prefix("RTMIN+") {
        return SIGRTMIN.checked_add(offset.parse().ok()?);
    }
    let by_name = || Some(format!("SIG{name}").parse::<Signal>().ok()? as i32);
    name.parse().ok().or_else(by_name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_local_engine_is_accepted() {
        assert_eq!(socket_path("unix:///a.sock"), Ok("/a.sock".into()));
        for bad in ["", "unix://", "tcp://m1:2375", "ssh://m1"] {
            assert!(socket_path(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn signals_have_numbers_or_names() {
        let numbers = ["3", "SIGQUIT", "quit", "SIGRTMIN+3", ""].map(signal_number);
        assert_eq!(numbers, [Some(3), Some(3), Some(3), Some(37), None]);
    }

    #[test]
    fn the_status_takes_precedence_over_the_health_check() {
        for (status, health, expected) in [
            ("running", "", Some(Condition::Healthy)),
            ("running", "starting", Some(Condition::Starting)),
            ("running", "unhealthy", Some(Condition::Unhealthy)),
            ("paused", "healthy", Some(Condition::Paused)),
            ("stopping", "healthy", Some(Condition::Healthy)),
            ("restarting", "healthy", None),
            ("exited", "healthy", None),
        ] {
            let state = json!({"Status": status, "Pid": 7, "Health": {"Status": health}});
            let response = json!({"Name": "/a", "Config": {}, "State": state});
            let container = Container::of(serde_json::from_value(response).unwrap());
            assert_eq!(container.map(|it| it.condition), expected, "{status}");
        }
    }
}
