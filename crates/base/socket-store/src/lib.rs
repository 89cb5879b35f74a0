//! Keeps listening sockets open across a restart, in systemd's file descriptor store.
//!
//! While no process accepts from a stored socket, the kernel queues its connections instead of
//! refusing them. The descriptors that a process inherits belong to the whole process, so the store
//! is global. Until [`inherit`] finds a service manager, the other functions do nothing.

mod endpoint;
mod manager;
mod store;

use std::os::fd::BorrowedFd;
use std::sync::OnceLock;

use parking_lot::{Mutex, MutexGuard};

pub use endpoint::{Endpoint, Transport};
use manager::Systemd;
use socket2::Socket;
use store::Store;

static STORE: OnceLock<Mutex<Store<Systemd>>> = OnceLock::new();

/// Adopts the sockets that the previous process stored. Call it before any thread starts, because
/// it removes `LISTEN_FDS` from the environment.
pub fn inherit() {
    if let Some(systemd) = Systemd::detect() {
        STORE.get_or_init(|| Mutex::new(Store::new(systemd, manager::inherited())));
    }
}

/// Whether the service manager may hold copies of this process's sockets.
pub fn is_enabled() -> bool {
    STORE.get().is_some()
}

/// The non-blocking sockets that `owner` stored for this endpoint, in this process or an earlier
/// one. If there are none, any inherited socket that would prevent binding the endpoint is closed.
pub fn take(owner: &str, endpoint: Endpoint) -> Vec<Socket> {
    lock().map_or_else(Vec::new, |mut store| store.take(owner, endpoint))
}

/// Stores newly bound sockets. A failure is logged, because it affects only the next restart.
pub fn add(owner: &str, endpoint: Endpoint, sockets: &[BorrowedFd<'_>]) {
    if let Some(mut store) = lock() {
        store.add(owner, endpoint, sockets);
    }
}

/// Closes the stored sockets of `owner` that it no longer serves. TCP sockets stop listening at
/// once. A UDP address is free only when the service manager has closed its copy too.
pub fn retain(owner: &str, is_served: impl Fn(Endpoint) -> bool) {
    if let Some(mut store) = lock() {
        store.retain(owner, is_served);
    }
}

fn lock() -> Option<MutexGuard<'static, Store<Systemd>>> {
    Some(STORE.get()?.lock())
}
