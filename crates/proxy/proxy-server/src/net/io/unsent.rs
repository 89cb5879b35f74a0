//! Detects bytes that the kernel has not yet sent because the peer's window is full.
//!
//! With `TCP_NOTSENT_LOWAT` set to 1, a socket is writable only when everything has been sent
//! (tcp(7)). A socket that has been shut down never reports unsent bytes.

use std::io;
use std::task::{Context, Poll, ready};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;

/// Whether the socket has unsent bytes. False if it is broken.
pub(super) fn has_unsent(socket: &TcpStream) -> bool {
    let has_unsent = watch_unsent(socket);
    // Restore the system default, because the option delays writes.
    let _ = SockRef::from(socket).set_tcp_notsent_lowat(0);
    has_unsent
}

/// Like [`has_unsent`], but leaves the option set, so that the socket becomes writable once
/// everything is sent.
fn watch_unsent(socket: &TcpStream) -> bool {
    SockRef::from(socket).set_tcp_notsent_lowat(1).is_ok() && is_blocked(socket)
}

/// Whether the kernel reports the socket as not writable.
pub(super) fn is_blocked(socket: &TcpStream) -> bool {
    let mut writable = [PollFd::new(socket, PollFlags::OUT)];
    poll(&mut writable, Some(&Timespec::default())) == Ok(0)
}

/// Ready once the socket has no unsent bytes.
pub(super) fn poll_sent(socket: &TcpStream, cx: &mut Context<'_>) -> Poll<()> {
    // Tokio's cached readiness predates the option, so ask the kernel.
    let check = || match watch_unsent(socket) {
        true => Err(io::ErrorKind::WouldBlock.into()),
        false => Ok(()),
    };
    while ready!(socket.poll_write_ready(cx)).is_ok() {
        if socket.try_io(Interest::WRITABLE, check).is_ok() {
            break;
        }
    }
    Poll::Ready(())
}
