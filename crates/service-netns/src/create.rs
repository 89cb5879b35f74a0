//! Creates the namespace of `skein run --isolate`, and gives up the privileges that this takes.
//!
//! The holder's main thread stays in the machine's network and sees the machine's files. The
//! namespace's thread starts the command, which inherits that thread's network, mounts and
//! capabilities.

mod helper;
mod mounts;
mod name_files;
mod peer_users;
mod privileges;
mod reaper;

use std::ffi::OsString;
use std::fmt::Display;
use std::{fs, io};

use rustix::process::{DumpableBehavior, set_dumpable_behavior};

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
pub fn confine(namespace: &Namespace, domain: String, is_command_root: bool) -> io::Result<()> {
    namespace.run(move || {
        // Low ports protect nothing in a private network. /proc/sys may be read-only.
        let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
        mounts::set_up(&domain, is_command_root)
            .map_err(failed_to("set up the command's mounts"))?;
        privileges::give_up().map_err(failed_to("drop the command's capabilities"))
    })??;
    privileges::give_up().map_err(failed_to("drop capabilities"))?;
    // Otherwise the command could use the machine's network by tracing this process.
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Runs one of the holder's helper processes. Returns `None` for any other command line.
pub fn run_helper(arguments: &[OsString]) -> Option<io::Result<()>> {
    match arguments {
        [name] if name == peer_users::PROGRAM_NAME => Some(peer_users::run()),
        [name, network] if name == reaper::PROGRAM_NAME => {
            Some(reaper::run(network.to_str()?.parse().ok()?))
        }
        _ => None,
    }
}

fn failed_to<E: Display>(action: &str) -> impl Fn(E) -> io::Error {
    move |error| io::Error::other(format!("failed to {action}: {error}"))
}
