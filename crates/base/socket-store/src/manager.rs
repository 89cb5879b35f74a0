//! The service manager's side of the store: sd_notify(3) and sd_listen_fds(3).

use std::os::fd::BorrowedFd;
use std::{env, io};

use listenfd::ListenFd;
use sd_notify::NotifyState;
use socket2::Socket;

/// Linux passes at most 253 descriptors in one message.
const SOCKETS_PER_MESSAGE: usize = 128;

/// Holds copies of sockets for the next process. Several may have the same name.
pub(crate) trait Manager {
    fn store(&mut self, name: &str, sockets: &[BorrowedFd<'_>]) -> io::Result<()>;

    /// Closes the copies with this name, asynchronously.
    fn remove(&mut self, name: &str) -> io::Result<()>;
}

/// A socket from the previous process, with the name that it was stored under.
pub(crate) struct Inherited {
    pub(crate) name: String,
    pub(crate) socket: Socket,
}

pub(crate) struct Systemd(());

impl Systemd {
    /// `FDSTORE` is the store's capacity. Without a store, this process's own copies would queue
    /// connections during the drain that no later process accepts.
    pub(crate) fn detect() -> Option<Self> {
        let capacity: u32 = env::var("FDSTORE").ok()?.parse().ok()?;
        (capacity > 0 && env::var_os("NOTIFY_SOCKET").is_some()).then_some(Self(()))
    }
}

impl Manager for Systemd {
    fn store(&mut self, name: &str, sockets: &[BorrowedFd<'_>]) -> io::Result<()> {
        let message = [NotifyState::FdStore, NotifyState::FdName(name)];
        let mut chunks = sockets.chunks(SOCKETS_PER_MESSAGE);
        chunks.try_for_each(|chunk| sd_notify::notify_with_fds(&message, chunk))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        sd_notify::notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)])
    }
}

/// The TCP and UDP sockets that were passed to this process.
pub(crate) fn inherited() -> Vec<Inherited> {
    let names = env::var("LISTEN_FDNAMES").unwrap_or_default();
    let mut passed = ListenFd::from_env();
    let named = names.split(':').take(passed.len()).enumerate();
    let sockets = named.filter_map(|(index, name)| {
        let socket = match passed.take_tcp_listener(index) {
            Ok(listener) => Socket::from(listener?),
            Err(_) => Socket::from(passed.take_udp_socket(index).ok()??),
        };
        let name = name.to_owned();
        Some(Inherited { name, socket })
    });
    sockets.collect()
}
