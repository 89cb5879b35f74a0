//! Passes a workload's session on to its next holder, so that `skein docker` can restart.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use service_local::Channel;
use service_local::protocol::{Open, Workload};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::peer::Driver;

/// How long a resumable workload is served without a holder.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// The workloads that have a session.
#[derive(Default)]
pub(super) struct Workloads(Mutex<BTreeMap<Key, Entry>>);

/// Names a workload. One user's ids mean nothing to another.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) uid: u32,
    pub(super) id: String,
}

struct Entry {
    open: Open,
    descriptors: Vec<OwnedFd>,
    /// Dropping it ends the session.
    successors: mpsc::Sender<Channel>,
}

/// Keeps a session in the table until it is dropped or replaced.
pub(super) struct Resumption<'a> {
    table: &'a Workloads,
    /// How long it waits for the next holder, if it is resumable.
    timeout: Option<Duration>,
    successors: mpsc::Receiver<Channel>,
}

impl Workloads {
    /// Copies of the descriptors with which the workload was opened; none if it has no session.
    pub(super) fn descriptors(&self, key: &Key) -> io::Result<Vec<OwnedFd>> {
        let table = self.lock();
        let descriptors = table.get(key).into_iter().flat_map(|it| &it.descriptors);
        descriptors.map(OwnedFd::try_clone).collect()
    }

    /// Whether any workload outlives its holder, as only containers do.
    pub(super) fn has_containers(&self) -> bool {
        let is_resumable = |it: &Entry| it.open.workload.as_ref().is_some_and(|it| it.is_resumable);
        self.lock().values().any(is_resumable)
    }

    /// The way to the session that was opened with the same request and descriptors, if any.
    pub(super) fn resumable(
        &self,
        uid: u32,
        open: &Open,
        descriptors: &[OwnedFd],
    ) -> Option<mpsc::Sender<Channel>> {
        let id = open
            .workload
            .as_ref()
            .filter(|it| it.is_resumable)?
            .id
            .clone();
        let inode = |socket: &OwnedFd| rustix::fs::fstat(socket).map(|it| it.st_ino);
        let table = self.lock();
        let entry = table.get(&Key { uid, id })?;
        let has_same_sockets = entry
            .descriptors
            .iter()
            .map(inode)
            .eq(descriptors.iter().map(inode));
        (entry.open == *open && has_same_sockets).then(|| entry.successors.clone())
    }

    /// Adds the session if it is a workload's, and ends any other of that workload.
    pub(super) fn insert(
        &self,
        uid: u32,
        open: &Open,
        descriptors: Vec<OwnedFd>,
    ) -> Option<Resumption<'_>> {
        let Workload { id, is_resumable } = open.workload.clone()?;
        let (sender, successors) = mpsc::channel(1);
        let entry = Entry {
            open: open.clone(),
            descriptors,
            successors: sender,
        };
        self.lock().insert(Key { uid, id }, entry);
        Some(Resumption {
            table: self,
            timeout: is_resumable.then_some(RESUME_TIMEOUT),
            successors,
        })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Entry>> {
        self.0.lock()
    }
}

impl Resumption<'_> {
    /// Drives the session until it ends. `channel` is always that of its latest holder.
    pub(super) async fn drive(mut self, driver: &mut Driver, channel: &mut Channel) {
        loop {
            let current = async {
                if driver.run(channel).await.is_err()
                    && let Some(timeout) = self.timeout
                {
                    tokio::select! {
                        never = driver.run_disconnected() => match never {},
                        () = sleep(timeout) => {}
                    }
                }
            };
            let successor = tokio::select! {
                () = current => None,
                successor = self.successors.recv() => successor,
            };
            let Some(successor) = successor else {
                return;
            };
            *channel = successor;
            if driver.resume(channel).is_err() {
                return;
            }
        }
    }
}

impl Drop for Resumption<'_> {
    fn drop(&mut self) {
        self.successors.close();
        self.table
            .lock()
            .retain(|_, entry| !entry.successors.is_closed());
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use service_local::protocol::{NodeMessage, RunMessage};
    use tokio::net::UnixStream;

    use super::*;
    use crate::sessions::peer::Peer;

    fn open(service: &str, is_resumable: bool) -> Open {
        Open {
            namespace: "default".into(),
            service: service.into(),
            instance: None,
            takes_settings: false,
            workload: Some(Workload {
                id: "a".into(),
                is_resumable,
            }),
        }
    }

    fn stored(table: &Workloads, uid: u32) -> Vec<OwnedFd> {
        table
            .descriptors(&Key {
                uid,
                id: "a".into(),
            })
            .unwrap()
    }

    fn sockets() -> Vec<OwnedFd> {
        vec![UnixDatagram::unbound().unwrap().into()]
    }

    fn pair() -> (Channel, Channel) {
        let (a, b) = UnixStream::pair().unwrap();
        (Channel::new(a), Channel::new(b))
    }

    #[tokio::test]
    async fn the_next_holder_gets_the_sockets_and_the_current_state() {
        let (table, (peer, mut driver)) = (Workloads::default(), Peer::new());
        let request = open("api", true);
        let session = table.insert(1, &request, sockets()).unwrap();
        let attached = |egress| NodeMessage::Attached {
            egress,
            short_names: Vec::new(),
        };
        let (mut channel, mut first) = pair();
        let holders = async {
            let egress = Some(Vec::new());
            for sent in [
                attached(None),
                NodeMessage::Ready { is_pending: false },
                NodeMessage::Egress { egress },
            ] {
                peer.send(sent.clone()).await;
                assert_eq!(first.receive::<NodeMessage>().await.unwrap(), sent);
            }
            drop(first);
            // More than the queue holds, so the session runs without a holder.
            for _ in 0..1000 {
                peer.send(NodeMessage::Ready { is_pending: false }).await;
            }
            let reclaimed = stored(&table, 1);
            assert!(stored(&table, 2).is_empty());
            assert!(table.resumable(2, &request, &reclaimed).is_none());
            assert!(table.resumable(1, &request, &sockets()).is_none());
            assert!(table.resumable(1, &open("web", true), &reclaimed).is_none());

            let (next, mut second) = pair();
            table
                .resumable(1, &request, &reclaimed)
                .unwrap()
                .try_send(next)
                .unwrap();
            for expected in [
                attached(Some(Vec::new())),
                NodeMessage::Ready { is_pending: false },
            ] {
                assert_eq!(second.receive::<NodeMessage>().await.unwrap(), expected);
            }
            second.send(&RunMessage::Close).unwrap();
            second.close();
        };
        tokio::join!(session.drive(&mut driver, &mut channel), holders);
        assert!(stored(&table, 1).is_empty());
    }

    #[tokio::test]
    async fn a_workload_whose_holder_does_not_return_is_removed() {
        for is_resumable in [false, true] {
            let table = Workloads::default();
            let mut session = table
                .insert(1, &open("api", is_resumable), sockets())
                .unwrap();
            assert_eq!(session.timeout.is_some(), is_resumable);
            session.timeout = session.timeout.map(|_| Duration::ZERO);
            let (mut channel, _) = pair();
            session.drive(&mut Peer::new().1, &mut channel).await;
            assert!(stored(&table, 1).is_empty());
        }
    }

    #[tokio::test]
    async fn a_different_request_replaces_the_session() {
        let table = Workloads::default();
        let old = table.insert(1, &open("api", true), sockets()).unwrap();
        let _new = table.insert(1, &open("web", true), sockets());
        let (mut channel, _holder) = pair();
        old.drive(&mut Peer::new().1, &mut channel).await;
        assert_eq!(stored(&table, 1).len(), 1);
    }
}
