//! Finds a socket among the descendants of this process, through `/proc`.

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};
use std::{fs, io, thread};

use rustix::fs::{Dir, Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};

use crate::protocol::RunMessage;

/// The process name of `skein run`. An outer `skein run` does not search below a process with this
/// name, so that a socket has only the identity of the innermost one.
const SUPERVISOR_NAME: &CStr = c"skein-run";

/// How many descriptors on each side of the last match are tried before a full search.
const NEARBY_DESCRIPTORS: u32 = 8;

/// The descendants of a process.
#[derive(Debug)]
pub struct ProcessTree {
    root: u32,
    last_match: Option<Match>,
}

/// Where a socket was found. A process gets the lowest free descriptor, so its next socket is
/// usually close by, even if it has thousands.
#[derive(Debug)]
struct Match {
    /// `/proc/PID/fd`. Unlike the pid, it never comes to refer to another process.
    directory: OwnedFd,
    descriptor: u32,
    /// Set if the directory can be read only as the process's own user.
    user: Option<Credentials>,
}

/// The ids with which a process accesses files and creates sockets.
#[derive(Debug, Clone, Copy)]
struct Credentials {
    uid: u32,
    gid: u32,
}

impl ProcessTree {
    /// Makes this process the root of a tree. It adopts the descendants that lose their parent,
    /// and must reap them. Call it on the main thread.
    pub fn become_root() -> io::Result<Self> {
        let root = std::process::id();
        let children = format!("/proc/{root}/task/{root}/children");
        fs::metadata(&children).map_err(|error| {
            let remedy = "mount /proc, on a kernel with CONFIG_PROC_CHILDREN";
            io::Error::other(format!("failed to read {children}: {error}; {remedy}"))
        })?;
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        rustix::thread::set_name(SUPERVISOR_NAME)?;
        Ok(Self {
            root,
            last_match: None,
        })
    }

    /// The response to the node's request `id`: whether a descendant holds the socket with this
    /// inode number.
    pub fn respond(&mut self, id: u64, inode: u32) -> RunMessage {
        let result = self.find(&format!("socket:[{inode}]"));
        RunMessage::SocketFound {
            id,
            found: result.is_ok(),
            hidden_users: result.err().unwrap_or_default(),
        }
    }

    /// Fails with the users of the processes that could not be inspected.
    fn find(&mut self, link: &str) -> Result<(), Vec<u32>> {
        if self
            .last_match
            .as_mut()
            .is_some_and(|last| last.move_to(link))
        {
            return Ok(());
        }
        let mut hidden_users = Vec::new();
        let mut unvisited = children(self.root);
        while let Some(pid) = unvisited.pop() {
            if is_supervisor(pid) {
                continue;
            }
            match inspect(pid, link) {
                Ok(Some(found)) => {
                    self.last_match = Some(found);
                    return Ok(());
                }
                Err(user) if !hidden_users.contains(&user.uid) => hidden_users.push(user.uid),
                Ok(None) | Err(_) => {}
            }
            unvisited.extend(children(pid));
        }
        Err(hidden_users)
    }
}

impl Match {
    /// Moves to a nearby descriptor that has `link`, if there is one.
    fn move_to(&mut self, link: &str) -> bool {
        let first = self.descriptor.saturating_sub(NEARBY_DESCRIPTORS);
        let last = self.descriptor.saturating_add(NEARBY_DESCRIPTORS);
        let find = || (first..=last).find(|it| links_to(&self.directory, *it, link) == Ok(true));
        let found = self.user.map_or_else(find, |user| user.run(find).flatten());
        self.descriptor = found.unwrap_or(self.descriptor);
        found.is_some()
    }
}

impl Credentials {
    /// `None` if the process has exited.
    fn of(pid: u32) -> Option<Self> {
        let status = fs::read(format!("/proc/{pid}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
        let id = |name| field(name)?.split_whitespace().last()?.parse().ok();
        // A process that is exiting has no memory, and nothing left to inspect.
        field("VmSize:")?;
        Some(Self {
            uid: id("Uid:")?,
            gid: id("Gid:")?,
        })
    }

    /// Runs `work` on a thread with these ids, if this process is root's. Without `CAP_SYS_PTRACE`,
    /// as in a container, root can inspect a process only as that process's user.
    fn run<T: Send>(self, work: impl FnOnce() -> T + Send) -> Option<T> {
        if !geteuid().is_root() {
            return None;
        }
        // The real and saved ids stay root's, so that the user cannot signal or trace the thread.
        let work = move || {
            set_thread_res_gid(None, Gid::from_raw(self.gid), None).ok()?;
            set_thread_res_uid(None, Uid::from_raw(self.uid), None).ok()?;
            Some(work())
        };
        thread::scope(|scope| {
            let thread = thread::Builder::new().spawn_scoped(scope, work).ok()?;
            thread.join().ok()?
        })
    }
}

/// The children of a process. The kernel lists each under the thread that started it.
pub fn children(pid: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    let mut children = Vec::new();
    for thread in threads.into_iter().flatten().flatten() {
        let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        let pids = list.split_ascii_whitespace();
        children.extend(pids.filter_map(|pid| pid.parse::<u32>().ok()));
    }
    children
}

fn is_supervisor(pid: u32) -> bool {
    let name = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    name.trim_ascii_end() == SUPERVISOR_NAME.to_bytes()
}

/// Searches one process. Fails with its user if the kernel does not permit that.
fn inspect(pid: u32, link: &str) -> Result<Option<Match>, Credentials> {
    let mut result = search(pid, link, None);
    if matches!(result, Err(Errno::ACCESS))
        && let Some(user) = Credentials::of(pid)
    {
        result = user.run(|| search(pid, link, Some(user))).unwrap_or(result);
        if matches!(result, Err(Errno::ACCESS)) {
            return Err(user);
        }
    }
    Ok(result.unwrap_or_default())
}

fn search(pid: u32, link: &str, user: Option<Credentials>) -> Result<Option<Match>, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::open(format!("/proc/{pid}/fd"), flags, Mode::empty())?;
    let descriptors = Dir::read_from(&directory)?
        .map_while(Result::ok)
        .filter_map(|entry| entry.file_name().to_str().ok()?.parse().ok());
    for descriptor in descriptors {
        match links_to(&directory, descriptor, link) {
            Ok(true) => {
                return Ok(Some(Match {
                    directory,
                    descriptor,
                    user,
                }));
            }
            Err(Errno::ACCESS) => return Err(Errno::ACCESS),
            Ok(false) | Err(_) => {}
        }
    }
    Ok(None)
}

/// Reads the link instead of following it, which could block on a network file system.
fn links_to(directory: impl AsFd, descriptor: u32, link: &str) -> Result<bool, Errno> {
    let mut target = [0_u8; 32];
    let length = rustix::fs::readlinkat_raw(directory, descriptor.to_string(), &mut target[..])?;
    Ok(target[..length] == *link.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;
    use std::process::{Child, Command, Stdio};

    use super::*;

    impl ProcessTree {
        fn holds_socket(&mut self, inode: u32) -> bool {
            matches!(
                self.respond(0, inode),
                RunMessage::SocketFound { found: true, .. }
            )
        }
    }

    /// A shell below which another shell holds a socket.
    struct Family {
        root: Child,
        peer: UnixStream,
        tree: ProcessTree,
        inode: u32,
    }

    impl Family {
        fn start(prelude: &str) -> Self {
            let (mut peer, socket) = UnixStream::pair().unwrap();
            let inode = inode(&socket);
            let script = format!("({prelude} (printf . >&0; read line); :); :");
            let root = Command::new("sh")
                .args(["-c", &script])
                .stdin(Stdio::from(OwnedFd::from(socket)))
                .spawn()
                .unwrap();
            peer.read_exact(&mut [0]).unwrap();
            let tree = ProcessTree {
                root: root.id(),
                last_match: None,
            };
            Self {
                root,
                peer,
                tree,
                inode,
            }
        }

        fn stop(&mut self) {
            self.peer.shutdown(std::net::Shutdown::Both).unwrap();
            self.root.wait().unwrap();
        }
    }

    fn inode(socket: &UnixStream) -> u32 {
        let status = rustix::fs::fstat(socket).unwrap();
        status.st_ino.try_into().unwrap()
    }

    #[test]
    fn finds_only_the_sockets_of_living_descendants() {
        let mut family = Family::start("");
        assert!(family.tree.holds_socket(family.inode));
        assert!(
            family.tree.holds_socket(family.inode),
            "from the last match"
        );
        assert!(!family.tree.holds_socket(inode(&family.peer)));
        family.stop();
        assert!(!family.tree.holds_socket(family.inode));
    }

    #[test]
    fn does_not_search_below_another_supervisor() {
        let mut family = Family::start("printf skein-run >/proc/self/comm;");
        assert!(!family.tree.holds_socket(family.inode));
        family.stop();
    }
}
