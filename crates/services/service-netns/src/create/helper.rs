//! Starts this program again as a helper process, whose standard input is a socket to the holder.

use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Returns the holder's end of the socket. The helper inherits this thread's blocked signals, and
/// has its own process group, so that it outlives a signal to the holder's.
pub fn spawn(name: &str, arguments: &[String]) -> io::Result<UnixStream> {
    let (own, helpers) = UnixStream::pair()?;
    Command::new("/proc/self/exe")
        .arg0(name)
        .args(arguments)
        .process_group(0)
        .stdin(OwnedFd::from(helpers))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok(own)
}

/// Names this process, which `top` would show as `exe`.
pub fn set_name(name: &str) -> io::Result<()> {
    Ok(rustix::thread::set_name(&CString::new(name)?)?)
}
