//! Finds the processes that read another's output, such as a `tee`.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use nix::unistd::Pid;

use super::wrapper::tree;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Pipe {
    device: u64,
    inode: u64,
}

/// The pipes between the standard streams of this process's descendants, at one moment.
#[derive(Default)]
pub(super) struct Pipes {
    inputs: BTreeMap<Pid, Pipe>,
    writers: BTreeMap<Pipe, Vec<Pid>>,
}

impl Pipes {
    pub(super) fn scan() -> Self {
        let (mut pipes, inherited) = (Self::default(), pipe_of(Pid::this(), 0));
        for pid in tree(Pid::this()) {
            if let Some(input) = pipe_of(pid, 0).filter(|it| Some(*it) != inherited) {
                pipes.inputs.insert(pid, input);
            }
            for output in [1, 2].into_iter().filter_map(|it| pipe_of(pid, it)) {
                pipes.writers.entry(output).or_default().push(pid);
            }
        }
        pipes
    }

    /// The processes whose input is a pipe, even one that has no writer left.
    pub(super) fn readers(&self) -> impl Iterator<Item = Pid> {
        self.inputs.keys().copied()
    }

    /// The processes whose output reaches `pid`, and that can stop before it. That excludes its own
    /// children, which it must stop itself, and every member of a cycle.
    pub(super) fn sources(&self, pid: Pid) -> BTreeSet<Pid> {
        let (mut sources, mut unvisited) = (BTreeSet::new(), vec![pid]);
        while let Some(reader) = unvisited.pop() {
            let writers = self.inputs.get(&reader).and_then(|it| self.writers.get(it));
            let writers = writers.into_iter().flatten();
            unvisited.extend(writers.filter(|it| sources.insert(**it)));
        }
        if sources.is_empty() || sources.contains(&pid) {
            return BTreeSet::new();
        }
        &sources - &BTreeSet::from_iter(tree(pid))
    }

    /// Splits `group` into those that read no other member's output, and those that do.
    pub(super) fn split(&self, group: &[Pid]) -> (Vec<Pid>, Vec<Pid>) {
        let is_first = |pid: &Pid| self.sources(*pid).iter().all(|it| !group.contains(it));
        group.iter().copied().partition(is_first)
    }
}

fn pipe_of(pid: Pid, descriptor: u8) -> Option<Pipe> {
    let file = std::fs::metadata(format!("/proc/{pid}/fd/{descriptor}")).ok()?;
    file.file_type().is_fifo().then(|| Pipe {
        device: file.dev(),
        inode: file.ino(),
    })
}
