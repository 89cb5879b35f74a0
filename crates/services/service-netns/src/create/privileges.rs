//! Obtains and drops the capabilities of the set-up. Capabilities belong to a thread.

use std::{fs, io};

use nix::sched::{CloneFlags, unshare};
use nix::unistd::{getegid, geteuid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, capability_is_in_ambient_set,
    capability_is_in_bounding_set, configure_capability_in_ambient_set,
    remove_capability_from_bounding_set, set_capabilities, set_no_new_privs,
};

const NEEDED: CapabilitySet = CapabilitySet::SYS_ADMIN
    .union(CapabilitySet::NET_ADMIN)
    .union(CapabilitySet::NET_RAW);

/// Also those that control another process or the kernel, which would lead out of the namespace.
const DROPPED: CapabilitySet = NEEDED
    .union(CapabilitySet::SYS_PTRACE)
    .union(CapabilitySet::SYS_MODULE)
    .union(CapabilitySet::SYS_RAWIO)
    .union(CapabilitySet::SYS_BOOT)
    .union(CapabilitySet::PERFMON)
    .union(CapabilitySet::BPF);

/// Whether this thread, and the programs that it runs, can set up a namespace.
pub(super) fn are_sufficient() -> io::Result<bool> {
    let is_inherited = |it| geteuid().is_root() || capability_is_in_ambient_set(it) == Ok(true);
    Ok(capabilities(None)?.effective.contains(NEEDED) && NEEDED.iter().all(is_inherited))
}

/// Enters a user namespace, with the same user and group, and only the needed capabilities.
pub(super) fn enter_user_namespace() -> io::Result<()> {
    let (uid, gid) = (geteuid(), getegid());
    unshare(CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
    fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))?;
    let sets = CapabilitySets {
        effective: NEEDED,
        permitted: NEEDED,
        inheritable: NEEDED,
    };
    set_capabilities(None, sets)?;
    for capability in NEEDED {
        configure_capability_in_ambient_set(capability, true)?;
    }
    Ok(())
}

/// Drops every capability except the one that mounts.
pub(super) fn keep_only_mounting() -> io::Result<()> {
    set_no_new_privs(true)?;
    let sets = CapabilitySets {
        effective: CapabilitySet::SYS_ADMIN,
        permitted: CapabilitySet::SYS_ADMIN,
        inheritable: CapabilitySet::empty(),
    };
    Ok(set_capabilities(None, sets)?)
}

/// Drops the capabilities for good: no program that this thread starts regains them.
pub(super) fn give_up() -> io::Result<()> {
    let mut sets = capabilities(None)?;
    if sets.effective.contains(CapabilitySet::SETPCAP) {
        // An older kernel does not know all of them.
        let is_present = |it: &CapabilitySet| capability_is_in_bounding_set(*it) == Ok(true);
        for capability in DROPPED.iter().filter(is_present) {
            remove_capability_from_bounding_set(capability)?;
        }
    } else {
        set_no_new_privs(true)?;
    }
    sets.effective -= DROPPED;
    sets.permitted -= DROPPED;
    // This removes them from the ambient set too.
    sets.inheritable -= DROPPED;
    Ok(set_capabilities(None, sets)?)
}
