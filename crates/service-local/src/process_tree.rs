//! Finds a socket among the descendants of this process, through `/proc`.

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};
use std::{fs, io};

use rustix::fs::{Dir, Mode, OFlags};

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

    /// Whether a descendant holds the socket with this inode number. Processes that this user may
    /// not inspect are skipped.
    pub fn holds_socket(&mut self, inode: u32) -> bool {
        let link = format!("socket:[{inode}]");
        if let Some(last) = &mut self.last_match {
            let first = last.descriptor.saturating_sub(NEARBY_DESCRIPTORS);
            let mut nearby = first..=last.descriptor.saturating_add(NEARBY_DESCRIPTORS);
            if let Some(found) = nearby.find(|it| links_to(&last.directory, *it, &link)) {
                last.descriptor = found;
                return true;
            }
        }
        let mut unvisited = children(self.root);
        while let Some(pid) = unvisited.pop() {
            if is_supervisor(pid) {
                continue;
            }
            if let Some(found) = search(pid, &link) {
                self.last_match = Some(found);
                return true;
            }
            unvisited.extend(children(pid));
        }
        false
    }
}

/// The kernel lists each child under the thread that started it.
fn children(pid: u32) -> Vec<u32> {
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

fn search(pid: u32, link: &str) -> Option<Match> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::open(format!("/proc/{pid}/fd"), flags, Mode::empty()).ok()?;
    let descriptor = Dir::read_from(&directory)
        .ok()?
        .map_while(Result::ok)
        .filter_map(|entry| entry.file_name().to_str().ok()?.parse().ok())
        .find(|descriptor| links_to(&directory, *descriptor, link))?;
    Some(Match {
        directory,
        descriptor,
    })
}

/// Reads the link instead of following it, which could block on a network file system.
fn links_to(directory: impl AsFd, descriptor: u32, link: &str) -> bool {
    let mut target = [0_u8; 32];
    rustix::fs::readlinkat_raw(directory, descriptor.to_string(), &mut target[..])
        .is_ok_and(|length| target[..length] == *link.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;
    use std::process::{Child, Command, Stdio};

    use super::*;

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
