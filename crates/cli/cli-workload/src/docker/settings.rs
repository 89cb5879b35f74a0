//! The Settings of one incarnation of a container: its files and its signal.

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use service_local::protocol::Open;

use super::engine::{Container, Incarnation};
use super::process::Process;
use super::volumes::Volumes;
use crate::run::session::{Event, Session};
use crate::run::settings::directory::Directory;
use crate::run::settings::{First, Follower, Subject, Taken, Target};

/// Delivers the Settings to a container that has mounted their directory.
pub(super) struct Delivery<'a> {
    incarnation: &'a Incarnation,
    process: &'a Process,
    is_instance: bool,
    directory: Rc<RefCell<Directory>>,
    record_path: PathBuf,
    /// What it has read, unless it waits for its files.
    taken: Option<Taken>,
    first: First,
    /// Set from the node's first Settings on.
    follower: Option<Follower>,
    /// The engine is stopping it.
    pub(super) is_stopping: bool,
}

/// What the next process of `skein docker` must know.
#[derive(Serialize, Deserialize)]
struct Record {
    started_at: String,
    taken: Taken,
}

impl<'a> Delivery<'a> {
    /// Returns `None` if the container has mounted none of the directories.
    pub(super) fn new(
        volumes: &Volumes,
        container: &'a Container,
        process: &'a Process,
        open: &Open,
    ) -> Result<Option<Self>, String> {
        let Some(directory) = volumes.mounted(&container.mounts, open)? else {
            return Ok(None);
        };
        let incarnation = &container.incarnation;
        let record_path = volumes.record_of(incarnation.pid);
        let record = fs::read(&record_path).unwrap_or_default();
        let taken = match serde_json::from_slice::<Record>(&record) {
            Ok(record) if record.started_at == incarnation.started_at => Some(record.taken),
            _ if process.awaits_ready_marker() => None,
            _ => Some(Taken::new(None, directory.borrow().files())),
        };
        Ok(Some(Self {
            incarnation,
            process,
            is_instance: open.instance.is_some(),
            directory,
            record_path,
            taken,
            first: First::default(),
            follower: None,
            is_stopping: false,
        }))
    }

    pub(super) fn observe(&mut self, event: &Event) {
        if self.follower.is_none() {
            self.first.observe(event);
        }
        match (&mut self.follower, event) {
            (Some(follower), _) => follower.observe(event),
            (None, Event::Settings(_)) => {
                let target = Target {
                    refusal: None,
                    subject: Subject {
                        is_instance: self.is_instance,
                        is_container: true,
                        ..Subject::default()
                    },
                    directory: Some(self.directory.clone()),
                    allowed_variables: None,
                    is_one_off: false,
                    stop_time: Duration::ZERO,
                };
                self.follower = Some(Follower::new(
                    target,
                    std::mem::take(&mut self.first),
                    self.taken.take(),
                ));
            }
            (None, _) => {}
        }
    }

    /// Does what is due, and reports the state.
    pub(super) fn advance(&mut self, session: &mut Session) {
        let Some(follower) = &mut self.follower else {
            return;
        };
        follower.advance(self.process);
        if self.taken.as_ref() != Some(follower.taken()) {
            let record = Record {
                started_at: self.incarnation.started_at.clone(),
                taken: self.taken.insert(follower.taken().clone()).clone(),
            };
            let bytes = serde_json::to_vec(&record).expect("it has only strings and numbers");
            if let Err(error) = fs::write(&self.record_path, bytes) {
                tracing::warn!(%error, "failed to record the version of the settings");
            }
        }
        report(follower, session);
    }

    /// Waits until [`Self::advance`] is due without an event.
    pub(super) async fn due(delivery: Option<&Self>) {
        match delivery.and_then(|it| it.follower.as_ref()) {
            Some(follower) => follower.due().await,
            None => std::future::pending().await,
        }
    }

    /// If the exit is blamed on a version, the engine's next start finds the files of an earlier one.
    pub(super) fn exited(self, session: &mut Session) {
        let Some(mut follower) = self.follower else {
            return;
        };
        if self.is_stopping {
            follower.withdraw_failure(session);
        } else {
            if follower.exited(true, "the container exited".to_owned())
                && let Err(error) = follower.prepare_start()
            {
                tracing::warn!("{error}");
            }
            report(&mut follower, session);
        }
    }
}

fn report(follower: &mut Follower, session: &mut Session) {
    match follower.report(session) {
        Some(news) if follower.failure().is_some() => tracing::warn!("{news}"),
        Some(news) => tracing::info!("{news}"),
        None => {}
    }
}
