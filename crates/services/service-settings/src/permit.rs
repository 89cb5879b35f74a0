//! Decides which instance of a Service may restart. It does no I/O.
//!
//! A node reports the state of its instances, never an event, so any call repairs what a lost
//! response or a restart has left behind. The permit has no lease: silence counts as a failure.

use control_api::service::restart_instance::{Health, Phase};
use control_api::service::{CoordinateRequest, CoordinateResponse, RestartInstance};
use serde::{Deserialize, Serialize};

/// A node reports no more instances of one Service than this.
pub const REPORTED_MAX: usize = 2048;
/// The longest id, address or version in a request.
pub const TEXT_BYTES_MAX: usize = 200;
/// The failed versions that are remembered, for nodes that run an earlier config.
const FAILURES_MAX: usize = 4;

/// The restarts of one Service. The default is not stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permit {
    /// It lasts until its instance is up again, on any version, or has ended, or is overdue.
    restart: Option<Attempt>,
    /// At most one for each version, oldest first.
    failures: Vec<Attempt>,
}

/// The restart of one instance for one version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Attempt {
    node: String,
    instance: String,
    listen: String,
    /// The instances with the same `listen` that ran beside it, and so do not succeed it.
    siblings: Vec<String>,
    version: String,
    /// The config revision of its node.
    revision: u64,
    /// A later revision with another version. From there on, this one may be tried again.
    superseded_at: Option<u64>,
    /// The generation and the sequence number of the request.
    order: [u64; 2],
    deadline_ms: u64,
    /// Its failure then stops nothing. Otherwise one broken machine would block every fix.
    was_down: bool,
    has_failed: bool,
}

/// A request from a node that may run the Service.
pub struct Call<'a> {
    pub node: &'a str,
    pub request: &'a CoordinateRequest,
    pub now_ms: u64,
    /// The Service's instances on all nodes. It may be empty if enough of them are healthy.
    pub survey: &'a [Surveyed],
}

/// An instance, as its node reports it now.
#[derive(Debug, Clone)]
pub struct Surveyed {
    pub node: String,
    pub id: String,
    /// A worker takes no calls in the place of an instance with a port, nor the other way round.
    pub has_port: bool,
    pub is_healthy: bool,
}

impl Permit {
    /// Counts an overdue restart as failed. Every reader does so, so it need not be stored.
    pub fn expire(&mut self, now_ms: u64) {
        if let Some(overdue) = self.restart.take_if(|it| it.deadline_ms <= now_ms) {
            self.fail(overdue);
        }
    }

    /// Drops what concerns a node that may no longer run the Service.
    pub fn forget(&mut self, node: &str) {
        self.restart.take_if(|it| it.node == node);
        self.failures.retain(|it| it.node != node);
    }

    pub fn decide(&mut self, call: &Call<'_>) -> CoordinateResponse {
        let request = call.request;
        let is_delayed =
            (self.restart.iter()).any(|it| it.node == call.node && it.order > call.order());
        let mut permitted = None;
        if !is_delayed {
            for attempt in self.restart.iter_mut().chain(&mut self.failures) {
                if let Some(found) = attempt.find(call) {
                    attempt.instance.clone_from(&found.id);
                }
                if attempt.version != request.version && attempt.revision < request.config_revision
                {
                    attempt.superseded_at.get_or_insert(request.config_revision);
                }
            }
            self.follow_restart(call);
            self.follow_failures(call);
            permitted = self.grant(call);
        }
        let failure = self.failure(&request.version, request.config_revision);
        let held = call
            .instances()
            .filter(|it| it.phase() == Phase::Waiting)
            .find_map(|it| call.hold(it));
        let is_held = held.is_some() && failure.is_none() && self.restart.is_none();
        let waiting = match (failure, &self.restart) {
            (Some(failed), _) => format!(
                "{} {}; roll back or fix the Settings, or try them again with `skein restart --retry`",
                failed.subject(),
                if failed.has_failed {
                    "failed on this version"
                } else {
                    "did not come back from its restart"
                }
            ),
            (None, Some(restart)) => format!("{} is restarting", restart.subject()),
            (None, None) => held.map_or_else(String::new, |it| {
                format!(
                    "the last healthy instance is not restarted while the one on {} ({}) is \
                     unhealthy or unreachable; fix or stop that one, or use `skein restart --force`",
                    it.node, it.id
                )
            }),
        };
        CoordinateResponse {
            permitted: permitted.unwrap_or_default(),
            waiting,
            is_stopped: failure.is_some(),
            is_held,
        }
    }

    fn follow_restart(&mut self, call: &Call<'_>) {
        let Some(restart) = &mut self.restart else {
            return;
        };
        // After its node has restarted, an instance is missing until it reconnects.
        let Some(instance) = restart.find(call) else {
            return;
        };
        let was_down = restart.was_down;
        if has_failed(instance) && instance.version == restart.version && !restart.has_failed {
            // It needs time to return to the previous version.
            (restart.has_failed, restart.deadline_ms) = (true, call.deadline_ms());
            let failed = restart.clone();
            self.fail(failed);
        }
        let is_over = match instance.phase() {
            Phase::Busy => false,
            Phase::Exited | Phase::Stopped => true,
            // It has no service to restore, and a hold protects the last healthy instance.
            Phase::Failed if was_down => true,
            _ => instance.health() == Health::Up,
        };
        self.restart.take_if(|_| is_over);
    }

    fn follow_failures(&mut self, call: &Call<'_>) {
        self.failures.retain(|it| !it.is_resolved(call));
        // An instance can fail after it has released the permit.
        for instance in call.instances() {
            if instance.was_restarted
                && has_failed(instance)
                && instance.version == call.request.version
            {
                self.fail(Attempt {
                    has_failed: true,
                    ..Attempt::new(call, instance)
                });
            }
        }
    }

    /// The id of the instance that may restart.
    fn grant(&mut self, call: &Call<'_>) -> Option<String> {
        let request = call.request;
        let failure = self.failure(&request.version, request.config_revision);
        let is_down = |it: &RestartInstance| it.health() == Health::Down;
        let is_eligible = |it: &&RestartInstance| {
            let is_own = |attempt: &Attempt| attempt.find(call).is_some_and(|own| own.id == it.id);
            it.phase() == Phase::Waiting
                && it.version == request.version
                && self.restart.iter().all(is_own)
                && (it.was_restarted || failure.is_none_or(is_own))
                && call.hold(it).is_none()
                && (!request.yields || is_down(it) || self.restart.is_some())
        };
        let chosen = call
            .instances()
            .filter(is_eligible)
            .min_by_key(|it| !is_down(it))?;
        // An instance that is still starting from its last restart is not broken.
        let is_starting = self.restart.iter().any(|it| !it.was_down && !it.has_failed);
        self.restart = Some(Attempt {
            was_down: is_down(chosen) && !is_starting,
            ..Attempt::new(call, chosen)
        });
        Some(chosen.id.clone())
    }

    /// The failure that stops `version` on a node that runs the config `revision`.
    fn failure(&self, version: &str, revision: u64) -> Option<&Attempt> {
        let failure = self.failures.iter().find(|it| it.version == version);
        failure.filter(|it| it.superseded_at.is_none_or(|at| revision < at))
    }

    fn fail(&mut self, attempt: Attempt) {
        if attempt.was_down || self.failure(&attempt.version, attempt.revision).is_some() {
            return;
        }
        self.failures.retain(|it| it.version != attempt.version);
        if self.failures.len() >= FAILURES_MAX {
            self.failures.remove(0);
        }
        self.failures.push(attempt);
    }
}

impl Attempt {
    fn new(call: &Call<'_>, instance: &RestartInstance) -> Self {
        let siblings = call
            .instances()
            .filter(|it| it.listen == instance.listen && it.id != instance.id && !has_ended(it));
        Self {
            node: call.node.to_owned(),
            instance: instance.id.clone(),
            listen: instance.listen.clone(),
            siblings: siblings.map(|it| it.id.clone()).collect(),
            version: instance.version.clone(),
            revision: call.request.config_revision,
            superseded_at: None,
            order: call.order(),
            deadline_ms: call.deadline_ms(),
            was_down: false,
            has_failed: false,
        }
    }

    /// The instance, or else its successor after a deployment, a crash or a reboot.
    fn find<'a>(&self, call: &Call<'a>) -> Option<&'a RestartInstance> {
        let succeeds = |it: &RestartInstance| {
            it.listen == self.listen && !self.siblings.contains(&it.id) && !has_ended(it)
        };
        let found = call
            .instances()
            .filter(|it| call.node == self.node && (it.id == self.instance || succeeds(it)));
        found.min_by_key(|it| (has_ended(it), it.id != self.instance))
    }

    /// Whether the instance was stopped deliberately, or it or its replacement is up on the version.
    fn is_resolved(&self, call: &Call<'_>) -> bool {
        self.find(call).is_some_and(|it| match it.phase() {
            Phase::Current => it.version == self.version && it.health() == Health::Up,
            phase => phase == Phase::Stopped,
        })
    }

    fn subject(&self) -> String {
        format!("an instance on {} ({})", self.node, self.instance)
    }
}

impl<'a> Call<'a> {
    fn instances(&self) -> std::slice::Iter<'a, RestartInstance> {
        self.request.instances.iter()
    }

    /// An unhealthy instance, if `instance` is the last healthy one of its sort.
    fn hold(&self, instance: &RestartInstance) -> Option<&'a Surveyed> {
        let mut others = self.survey.iter().filter(|it| {
            it.has_port != instance.listen.is_empty()
                && (it.node != self.node || it.id != instance.id)
        });
        let is_last = instance.health() != Health::Down && !others.clone().any(|it| it.is_healthy);
        others.next().filter(|_| is_last)
    }

    fn order(&self) -> [u64; 2] {
        [self.request.generation, self.request.sequence]
    }

    fn deadline_ms(&self) -> u64 {
        self.now_ms.saturating_add(self.request.timeout_ms)
    }
}

pub fn has_failed(instance: &RestartInstance) -> bool {
    matches!(instance.phase(), Phase::Failed | Phase::Exited)
}

fn has_ended(instance: &RestartInstance) -> bool {
    matches!(instance.phase(), Phase::Exited | Phase::Stopped)
}

#[cfg(test)]
mod tests;
