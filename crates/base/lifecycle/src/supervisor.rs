//! Notifications for a service manager such as systemd (`sd_notify`).
//!
//! These functions do nothing unless `NOTIFY_SOCKET` is set.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::time::Duration;

use sd_notify::NotifyState;

/// How far each extension moves the start timeout. It covers a pause of a busy machine.
const START_EXTENSION_USEC: u32 = 60_000_000;
const START_EXTENSION_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the start timeout from expiring until `step` completes.
pub async fn extend_start<T>(step: impl Future<Output = T>) -> T {
    let mut step = pin!(step);
    loop {
        send(NotifyState::ExtendTimeoutUsec(START_EXTENSION_USEC));
        if let Ok(output) = tokio::time::timeout(START_EXTENSION_INTERVAL, &mut step).await {
            return output;
        }
    }
}

/// Reports that start-up is complete.
pub fn ready() {
    send(NotifyState::Ready);
}

/// Reports that the process is shutting down.
pub fn stopping() {
    send(NotifyState::Stopping);
}

/// Sets the line that `systemctl status` shows.
pub fn status(text: &str) {
    // A line break would start another assignment.
    send(NotifyState::Status(&text.replace(char::is_control, " ")));
}

/// Sends watchdog keep-alives from the current runtime, if the service manager expects them. They
/// stop when the runtime stalls.
pub async fn feed_watchdog() {
    let Some(timeout) = sd_notify::watchdog_enabled() else {
        return;
    };
    let interval = (timeout / 4).max(Duration::from_millis(1));
    loop {
        send(NotifyState::Watchdog);
        tokio::time::sleep(interval).await;
    }
}

fn send(state: NotifyState<'_>) {
    if let Err(error) = try_send(state) {
        tracing::warn!(%error, "failed to notify the service manager");
    }
}

fn try_send(state: NotifyState<'_>) -> io::Result<()> {
    let socket = std::env::var("NOTIFY_SOCKET").unwrap_or_default();
    // The library takes an abstract address for a path.
    let Some(name) = socket.strip_prefix('@') else {
        return sd_notify::notify(&[state]);
    };
    let address = SocketAddr::from_abstract_name(name)?;
    UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address)?;
    Ok(())
}
