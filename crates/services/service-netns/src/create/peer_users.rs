//! Finds the user of a Unix socket's peer from inside a user namespace.
//!
//! There the kernel reports all other users as `nobody`, so the holder could not distinguish its
//! node from an impostor. A helper process stays outside, and inspects the socket.

use std::io::{self, IoSlice, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;

use nix::sys::socket::{getsockopt, sockopt};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use super::helper;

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
        let sockets = [socket];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&sockets));
        let data = [IoSlice::new(&[0])];
        sendmsg(&self.0, &data, &mut control, SendFlags::NOSIGNAL)?;
        let mut uid = [0; 4];
        (&self.0).read_exact(&mut uid)?;
        Ok(u32::from_ne_bytes(uid))
    }
}

/// The helper's main function.
pub(super) fn run() -> io::Result<()> {
    helper::set_name(PROGRAM_NAME)?;
    let holder = io::stdin();
    loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut byte = [0];
        let mut data = [IoSliceMut::new(&mut byte)];
        recvmsg(&holder, &mut data, &mut control, RecvFlags::empty())?;
        let Some(RecvAncillaryMessage::ScmRights(sockets)) = control.drain().next() else {
            return Ok(());
        };
        for socket in sockets {
            let uid = getsockopt(&socket, sockopt::PeerCredentials)?.uid();
            rustix::io::write(&holder, &uid.to_ne_bytes())?;
        }
    }
}
