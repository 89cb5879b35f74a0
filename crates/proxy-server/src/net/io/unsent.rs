//! Whether the kernel still holds bytes for a peer that has had no room for them.
//!
//! Owns the way to ask: with `TCP_NOTSENT_LOWAT` at 1, a socket is writable only when all is sent (tcp(7)).
//! A socket that was shut down never has any.

use std::io;
use std::task::{Context, Poll, ready};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;

/// Whether it does; not where the socket is broken.
pub(super) fn has_unsent(socket: &TcpStream) -> bool {
    let has_unsent = watch_unsent(socket);
    // The system's default again, for the option holds writes back.
    let _ = SockRef::from(socket).set_tcp_notsent_lowat(0);
    has_unsent
}

/// The same, and the socket becomes writable when that changes.
fn watch_unsent(socket: &TcpStream) -> bool {
    let mut writable = [PollFd::new(socket, PollFlags::OUT)];
    SockRef::from(socket).set_tcp_notsent_lowat(1).is_ok()
        && poll(&mut writable, Some(&Timespec::default())) == Ok(0)
}

/// Ready when it does not any more.
pub(super) fn poll_sent(socket: &TcpStream, cx: &mut Context<'_>) -> Poll<()> {
    // What the runtime remembers of being writable is from before the option.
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
