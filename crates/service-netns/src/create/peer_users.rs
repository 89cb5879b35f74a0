//! Finds the user of a Unix socket's peer from inside a user namespace.
//!
//! There the kernel reports all other users as `nobody`, so the holder could not distinguish its
//! node from an impostor. A helper process stays outside, and inspects the socket.

use std::io::{self, Read};
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;

use nix::sys::socket::{getsockopt, sockopt};
use rustix::net::RecvFlags;

use super::{descriptor, helper};

pub(super) const PROGRAM_NAME: &str = "skein-peer-user";

/// The connection to the helper, which exits when this is dropped.
#[derive(Debug)]
pub struct PeerUsers(UnixStream);

impl PeerUsers {
    pub(super) fn start() -> io::Result<Self> {
        helper::spawn(PROGRAM_NAME, &[]).map(Self)
    }

    /// The uid of the socket's peer, outside the user namespace. It blocks for one round trip.
    pub fn uid(&self, socket: BorrowedFd<'_>) -> io::Result<u32> {
        descriptor::send(&self.0, socket)?;
        let mut uid = [0; 4];
        (&self.0).read_exact(&mut uid)?;
        Ok(u32::from_ne_bytes(uid))
    }
}

/// The helper's main function.
pub(super) fn run() -> io::Result<()> {
    helper::set_name(PROGRAM_NAME)?;
    let holder = io::stdin();
    while let Some(socket) = descriptor::receive(&holder, RecvFlags::empty())? {
        let uid = getsockopt(&socket, sockopt::PeerCredentials)?.uid();
        rustix::io::write(&holder, &uid.to_ne_bytes())?;
    }
    Ok(())
}
