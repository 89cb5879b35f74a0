//! Creates the namespace of `skein run --isolate`, and gives up the privileges that this takes.
//!
//! The holder's main thread stays in the machine's network and sees the machine's files. The
//! namespace's thread starts the command, which inherits that thread's network, mounts and
//! capabilities.

pub mod helper;
mod mounter;
mod mounts;
mod name_files;
mod peer_users;
mod privileges;
mod reaper;
mod watcher;

use std::ffi::OsString;
use std::fmt::Display;
use std::{fs, io};

use rustix::process::{DumpableBehavior, set_dumpable_behavior};

pub use self::mounter::Mounter;
pub use self::peer_users::PeerUsers;
pub use self::reaper::Reaper;
use crate::namespace::Namespace;

const REMEDY: &str = "--isolate needs CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_NET_RAW, as root or as \
                      ambient capabilities, or else a user who may create user namespaces";

/// A new namespace, which is not attached yet.
pub struct Created {
    /// The network namespace.
    pub namespace: Namespace,
    /// Set if this process has entered a user namespace.
    pub peer_users: Option<PeerUsers>,
}

/// Creates a network namespace. A user without the capabilities first enters a user namespace, for
/// which the process must have only one thread.
pub fn namespace() -> io::Result<Created> {
    let with_remedy = |error| io::Error::other(format!("{error}; {REMEDY}"));
    let peer_users = if privileges::are_sufficient()? {
        None
    } else if rustix::process::geteuid().is_root() {
        // In a user namespace, root's command could not switch to another user.
        return Err(with_remedy(io::Error::other("root lacks a capability")));
    } else {
        let peer_users = PeerUsers::start().map_err(failed_to("start a helper process"))?;
        privileges::enter_user_namespace()
            .map_err(failed_to("create a user namespace"))
            .map_err(with_remedy)?;
        Some(peer_users)
    };
    Ok(Created {
        namespace: Namespace::create().map_err(with_remedy)?,
        peer_users,
    })
}

/// Prepares an attached namespace for its command, and drops the set-up's capabilities in the
/// namespace's thread and in this one. The process must have no other thread.
///
/// Bare names are looked up in `domain` first.
pub fn confine(
    namespace: &Namespace,
    domain: String,
    is_command_root: bool,
) -> io::Result<Mounter> {
    let mounter = namespace.run(move || -> io::Result<Mounter> {
        // Low ports protect nothing in a private network. /proc/sys may be read-only.
        let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
        mounts::set_up(is_command_root).map_err(failed_to("set up the command's mounts"))?;
        let mounter = Mounter::start(domain).map_err(failed_to("cover the resolver's files"))?;
        privileges::give_up().map_err(failed_to("drop the command's capabilities"))?;
        Ok(mounter)
    })??;
    privileges::give_up().map_err(failed_to("drop capabilities"))?;
    // Otherwise the command could use the machine's network by tracing this process.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(mounter)
}

/// Runs one of the holder's helper processes. Returns `None` for any other command line.
pub fn run_helper(arguments: &[OsString]) -> Option<io::Result<()>> {
    match arguments {
        [name] if name == peer_users::PROGRAM_NAME => Some(peer_users::run()),
        [name, domain] if name == mounter::PROGRAM_NAME => Some(mounter::run(domain.to_str()?)),
        [name, network] if name == reaper::PROGRAM_NAME => {
            Some(reaper::run(network.to_str()?.parse().ok()?))
        }
        _ => None,
    }
}

fn failed_to<E: Display>(action: &str) -> impl Fn(E) -> io::Error {
    move |error| io::Error::other(format!("failed to {action}: {error}"))
}
