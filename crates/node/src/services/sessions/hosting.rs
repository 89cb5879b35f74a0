//! Keeps a session's instance in the node's table while its command listens, and drains it.

use std::convert::Infallible;
use std::time::Duration;

use proxy_config::compiled::ResourceName;
use service_local::protocol::{Instance, Listen, NodeMessage};
use tokio::time::{Instant, sleep};

use super::listener_owner::{Listener, OwnSocket, OwnerCheck};
use super::peer::Peer;
use crate::services::instances::{InstanceSpec, InstanceState, LocalInstance, LocalInstances};
use crate::services::permission::LocalUser;

/// How often a command that has just started is checked. The interval grows with the wait.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How often the owner of a registered instance's socket is checked.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The user is told what the instance is waiting for after this long.
const SLOW_START: Duration = Duration::from_secs(5);

/// The instance of a session.
pub(super) struct Hosting<'a> {
    pub(super) service: &'a ResourceName,
    pub(super) user: &'a LocalUser,
    pub(super) instance: Instance,
    pub(super) instances: &'a LocalInstances,
    pub(super) peer: &'a Peer,
}

/// An instance in the node's table.
struct Hosted {
    socket: OwnSocket,
    instance: LocalInstance,
}

/// Why the store would refuse the registration of `instance`, if it would.
pub(super) fn validate(service: &ResourceName, instance: &Instance) -> Option<String> {
    if let Listen::Unix(path) = &instance.listen
        && !path.is_absolute()
    {
        return Some("the path of its socket is relative; pass an absolute one".to_owned());
    }
    let key = proxy_config::registration_key(service, "instance");
    let value = serde_json::json!({
        "address": "127.0.0.1:1",
        "labels": instance.labels,
        "weight": instance.weight,
    });
    let diagnostic = proxy_config::check_registration(key.as_bytes(), value.to_string().as_bytes());
    diagnostic.map(|diagnostic| format!("{}; {}", diagnostic.message, diagnostic.remedy))
}

impl Hosting<'_> {
    /// Hosts the instance until `stop` completes, and then drains it.
    pub(super) async fn run_until(self, stop: impl Future<Output = ()>) {
        let mut owner = OwnerCheck::new(self.user.uid, self.instance.any_process, self.peer);
        let mut hosted = None;
        tokio::select! {
            never = self.follow_listener(&mut owner, &mut hosted) => match never {},
            () = stop => {}
        }
        if let Some(hosted) = hosted {
            hosted.instance.drain().await;
        }
    }

    async fn follow_listener(
        &self,
        owner: &mut OwnerCheck<'_>,
        hosted: &mut Option<Hosted>,
    ) -> Infallible {
        let mut reported = None;
        let started = Instant::now();
        loop {
            let listener = owner.check(&self.instance.listen).await;
            let status = match self.update(hosted, listener) {
                Some(reason) => NodeMessage::Waiting { reason },
                None => NodeMessage::Registered,
            };
            let is_registered = status == NodeMessage::Registered;
            if (is_registered || started.elapsed() >= SLOW_START)
                && reported.as_ref() != Some(&status)
            {
                reported = Some(status.clone());
                self.peer.send(status).await;
            }
            let interval = if is_registered {
                MAX_CHECK_INTERVAL
            } else {
                (started.elapsed() / 10).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)
            };
            sleep(interval).await;
        }
    }

    /// Adds or removes the instance. Returns what it is waiting for, unless it is registered.
    fn update(&self, hosted: &mut Option<Hosted>, listener: Listener) -> Option<String> {
        let listen = &self.instance.listen;
        match listener {
            Listener::Foreign(uid) => {
                *hosted = None;
                return Some(format!("{listen}, which another user (uid {uid}) holds"));
            }
            Listener::OtherProcess => {
                *hosted = None;
                return Some(format!(
                    "{listen}, which a process outside the command holds; stop that process, or \
                     pass --any-process"
                ));
            }
            Listener::Own(socket) if hosted.as_ref().is_none_or(|it| it.socket != socket) => {
                *hosted = None;
                match self.instances.add(self.spec(socket.clone())) {
                    Ok(instance) => *hosted = Some(Hosted { socket, instance }),
                    Err(error) => return Some(format!("{listen}: {error}")),
                }
            }
            Listener::Absent(error) if hosted.is_none() => {
                return Some(match error {
                    Some(error) => format!("the command to listen on {listen}: {error}"),
                    None => format!("the command to listen on {listen} of 127.0.0.1 or ::1"),
                });
            }
            // An instance that has stopped listening stays listed, and fails its probe.
            Listener::Own(_) | Listener::Absent(_) => {}
        }
        let state = hosted.as_ref()?.instance.states().borrow().clone();
        match state {
            InstanceState::Registered => None,
            InstanceState::Unregistered(reason) => Some(format!("the registration: {reason}")),
            _ => Some(format!("the probe of {} to pass", self.service)),
        }
    }

    fn spec(&self, socket: OwnSocket) -> InstanceSpec {
        InstanceSpec {
            service: self.service.clone(),
            address: socket.address,
            pinned_socket: socket.pinned,
            user: self.user.clone(),
            labels: self.instance.labels.clone(),
            weight: self.instance.weight,
        }
    }
}
