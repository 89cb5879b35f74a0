//! The directory with a command's files, which are replaced all together.
//!
//! It has the layout of a Kubernetes volume, which config libraries know how to watch. Each entry
//! is a link to `..data/NAME`, and `..data` is a link to the current generation. The directory
//! itself stays, so it can be mounted and watched.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::Gid;
use proxy_config::settings::is_valid_file_name;
use rustix::fs::{Mode, OFlags};
use service_local::protocol::SettingBytes;
use service_settings::offer::Values;

const CURRENT: &str = "..data";
/// The prefix of generations, and of links that are being made.
const INTERNAL_PREFIX: &str = "..skein-";
const TEMPORARY_PREFIX: &str = "skein-settings-";
/// How long a reader can go on opening the files of a generation that was replaced.
const READER_GRACE: Duration = Duration::from_secs(2);
/// Another process can take a new directory for a stale one before it is locked.
const CREATE_ATTEMPTS: usize = 3;

/// Who reads the files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readers {
    /// This user. The files are removed when the [`Directory`] is dropped.
    Command,
    /// Any user who gets past the parent directories. The files stay.
    Containers,
}

/// A directory that this process has locked. Entries that it did not make are left alone.
pub(crate) struct Directory {
    path: PathBuf,
    lock: File,
    readers: Readers,
    group: Option<Gid>,
    is_created: bool,
    files: Values,
}

impl Directory {
    /// Creates a directory, in memory if possible, and removes those of killed processes.
    pub(crate) fn temporary() -> Option<Self> {
        let variable = |name| std::env::split_paths(&std::env::var_os(name)?).next();
        let parents = [
            variable("RUNTIME_DIRECTORY"),
            Some("/dev/shm".into()),
            variable("XDG_RUNTIME_DIR"),
            Some(std::env::temp_dir()),
        ];
        let mut parents = parents.iter().flatten().filter(|it| it.is_absolute());
        parents.find_map(|parent| Self::create_in(parent))
    }

    fn create_in(parent: &Path) -> Option<Self> {
        let status = fs::metadata(parent).ok()?;
        // Without the sticky bit, another user could replace the directory.
        let is_open = status.mode() & 0o022 != 0 && status.mode() & 0o1000 == 0;
        if is_open || (rustix::process::geteuid().is_root() && status.uid() != 0) {
            return None;
        }
        for stale in entries(parent).filter(|it| has_prefix(it, TEMPORARY_PREFIX)) {
            if let Ok(_lock) = lock(&stale) {
                clear(&stale);
                let _ = fs::remove_dir(&stale);
            }
        }
        let create = |_| Self::open(&parent.join(unique(TEMPORARY_PREFIX)), Readers::Command).ok();
        (0..CREATE_ATTEMPTS).find_map(create)
    }

    /// Creates the directory, or takes it over with the files that an earlier process left.
    pub(crate) fn open(path: &Path, readers: Readers) -> io::Result<Self> {
        // A final slash would make the kernel follow a link.
        let path: PathBuf = std::path::absolute(path)?.components().collect();
        let is_created = create_private(&path)?;
        let lock = lock(&path)?;
        // Its links would be taken for this process's own, and removed.
        if generation(&path).is_none() && path.join(CURRENT).symlink_metadata().is_ok() {
            return Err(io::Error::other(
                "another program keeps a volume there; choose an empty directory",
            ));
        }
        if readers == Readers::Containers {
            lock.set_permissions(Permissions::from_mode(0o755))?;
        }
        let (current, mut files) = (generation(&path), BTreeMap::new());
        if let Some(current) = &current {
            read_tree(current, "", &mut files)?;
        }
        let is_stale =
            |it: &PathBuf| has_prefix(it, INTERNAL_PREFIX) && Some(it) != current.as_ref();
        entries(&path)
            .filter(is_stale)
            .for_each(|it| drop(fs::remove_dir_all(it)));
        Ok(Self {
            path,
            lock,
            readers,
            group: None,
            is_created,
            files: files.into(),
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn files(&self) -> &Values {
        &self.files
    }

    /// Lets `group` enter the directory, and read the files that are written from now on.
    pub(crate) fn share_with(&mut self, group: Gid) -> io::Result<()> {
        fchown(&self.lock, None, Some(group.as_raw()))?;
        let mode = self.lock.metadata()?.mode() | 0o050;
        self.lock.set_permissions(Permissions::from_mode(mode))?;
        self.group = Some(group);
        Ok(())
    }

    /// Like [`Self::rewrite`], but a running command keeps its edits if no file has changed.
    pub(crate) fn write(&mut self, files: &Values) -> io::Result<()> {
        if self.files == *files && files.keys().all(|it| self.path.join(it).exists()) {
            return Ok(());
        }
        self.rewrite(files)
    }

    /// Replaces all files, including those that the command has edited, or none.
    pub(crate) fn rewrite(&mut self, files: &Values) -> io::Result<()> {
        files
            .keys()
            .try_for_each(|it| check_name(it))
            .map_err(io::Error::other)?;
        if self.files.is_empty() && files.is_empty() {
            return Ok(());
        }
        // systemd-logind, for one, removes a user's files from /dev/shm at logout.
        if !is_at(&self.lock, &self.path) {
            self.is_created = create_private(&self.path)?;
            self.lock = lock(&self.path)?;
            if let Some(group) = self.group {
                self.share_with(group)?;
            }
        }
        let (old, new) = (generation(&self.path), unique(INTERNAL_PREFIX));
        let result = self.publish(&new, files);
        if result.is_ok() {
            self.files = files.clone();
            tokio::spawn(async move {
                tokio::time::sleep(READER_GRACE).await;
                old.map(fs::remove_dir_all)
            });
        } else {
            let _ = fs::remove_dir_all(self.path.join(new));
        }
        for dangling in entries(&self.path).filter(|it| is_entry_link(it) && !it.exists()) {
            let _ = fs::remove_file(dangling);
        }
        result
    }

    fn publish(&self, generation: &str, files: &Values) -> io::Result<()> {
        self.write_tree(&self.path.join(generation), files)?;
        let names: BTreeSet<_> = files.keys().filter_map(|it| it.split('/').next()).collect();
        let target = |name| Path::new(CURRENT).join(name);
        let edited = edited_files(&self.path);
        // The link of a new file dangles until the swap.
        for name in names
            .iter()
            .filter(|it| !is_entry_link(&self.path.join(it)) && !edited.contains(**it))
        {
            symlink(target(name), self.path.join(name))
                .map_err(|error| io::Error::other(format!("{name}: {error}")))?;
        }
        for name in &edited {
            self.replace_link(name, &Path::new(CURRENT).join(name))?;
        }
        self.replace_link(CURRENT, Path::new(generation))?;
        for name in &names {
            // This only gives an event to watchers that filter by name.
            let _ = self.replace_link(name, &target(name));
        }
        Ok(())
    }

    fn write_tree(&self, root: &Path, files: &Values) -> io::Result<()> {
        create_private(root)?;
        for (name, content) in files.iter() {
            for (end, _) in name.match_indices('/') {
                let parent = root.join(&name[..end]);
                if create_private(&parent)? {
                    self.grant(&File::open(parent)?, 0o755)?;
                }
            }
            let mut file = File::create_new(root.join(name))?;
            file.write_all(&content.0)?;
            self.grant(&file, 0o444)?;
        }
        self.grant(&File::open(root)?, 0o755)
    }

    /// Gives the readers, and no other user, their part of `mode`.
    fn grant(&self, file: &File, mode: u32) -> io::Result<()> {
        let mask = match (self.readers, self.group) {
            (Readers::Containers, _) => 0o777,
            (Readers::Command, None) => 0o700,
            (Readers::Command, Some(group)) => {
                fchown(file, None, Some(group.as_raw()))?;
                0o750
            }
        };
        file.set_permissions(Permissions::from_mode(mode & mask))
    }

    fn replace_link(&self, name: &str, target: &Path) -> io::Result<()> {
        let link = self.path.join(unique(INTERNAL_PREFIX));
        symlink(target, &link)?;
        fs::rename(link, self.path.join(name))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.readers == Readers::Command && is_at(&self.lock, &self.path) {
            clear(&self.path);
            if self.is_created {
                let _ = fs::remove_dir(&self.path);
            }
        }
    }
}

/// The node has checked the name too, but it has fewer privileges than a holder.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    match is_valid_file_name(name) && !name.starts_with("..") {
        true => Ok(()),
        false => Err(format!("{name:?} is not a valid file name")),
    }
}

/// Returns whether the directory is new.
pub(crate) fn create_private(path: &Path) -> io::Result<bool> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        result => result.map(|()| true),
    }
}

/// The entries of a directory, or none if it cannot be read.
pub(crate) fn entries(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(path)
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path())
}

/// The lock also keeps systemd-tmpfiles from removing old files.
fn lock(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let status = directory.metadata()?;
    if status.uid() != rustix::process::geteuid().as_raw() || status.mode() & 0o022 != 0 {
        return Err(io::Error::other(
            "it must belong to this user, and be writable by no other",
        ));
    }
    if directory.try_lock().is_err() || !is_at(&directory, path) {
        return Err(io::Error::other("another process keeps its settings there"));
    }
    Ok(directory)
}

fn is_at(directory: &File, path: &Path) -> bool {
    let both = directory.metadata().ok().zip(path.symlink_metadata().ok());
    both.is_some_and(|(a, b)| (a.dev(), a.ino()) == (b.dev(), b.ino()))
}

fn generation(directory: &Path) -> Option<PathBuf> {
    let target = fs::read_link(directory.join(CURRENT)).ok()?;
    Some(directory.join(target.file_name()?)).filter(|it| has_prefix(it, INTERNAL_PREFIX))
}

fn read_tree(
    path: &Path,
    prefix: &str,
    files: &mut BTreeMap<String, SettingBytes>,
) -> io::Result<()> {
    for entry in entries(path) {
        let name = format!(
            "{prefix}{}",
            entry.file_name().unwrap_or_default().display()
        );
        let status = entry.symlink_metadata()?;
        if status.is_dir() {
            read_tree(&entry, &format!("{name}/"), files)?;
        } else if status.is_file() {
            files.insert(name, SettingBytes(fs::read(entry)?));
        }
    }
    Ok(())
}

/// The delivered files whose links have become plain files, as after `sed -i`. The current
/// generation has their names, even if the process that wrote it was killed.
fn edited_files(directory: &Path) -> BTreeSet<String> {
    let delivered = generation(directory)
        .into_iter()
        .flat_map(|it| entries(&it));
    let names = delivered.filter_map(|it| Some(it.file_name()?.to_str()?.to_owned()));
    let is_plain = |name: &String| {
        directory
            .join(name)
            .symlink_metadata()
            .is_ok_and(|it| it.is_file())
    };
    names.filter(is_plain).collect()
}

fn clear(directory: &Path) {
    for name in edited_files(directory) {
        let _ = fs::remove_file(directory.join(name));
    }
    if generation(directory).is_some() {
        let _ = fs::remove_file(directory.join(CURRENT));
    }
    for own in entries(directory).filter(|it| has_prefix(it, INTERNAL_PREFIX) || is_entry_link(it))
    {
        let _ = fs::remove_dir_all(own);
    }
}

fn is_entry_link(path: &Path) -> bool {
    fs::read_link(path).is_ok_and(|target| target.starts_with(CURRENT))
}

fn has_prefix(path: &Path, prefix: &str) -> bool {
    path.file_name()
        .is_some_and(|it| it.as_encoded_bytes().starts_with(prefix.as_bytes()))
}

fn unique(prefix: &str) -> String {
    format!("{prefix}{:016x}", rand::random::<u64>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(names: &[&str], content: &str) -> Values {
        let file = |name: &&str| ((*name).to_owned(), SettingBytes(content.into()));
        Values::new(names.iter().map(file).collect())
    }

    #[tokio::test]
    async fn all_files_change_or_none_and_other_files_stay() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("settings");
        let read = |name| fs::read_to_string(path.join(name)).unwrap();
        let mut directory = Directory::open(&path, Readers::Command).unwrap();
        fs::write(path.join("mine"), "mine").unwrap();
        directory.write(&files(&["a", "b/c", "gone"], "1")).unwrap();
        let resolved = path.join(CURRENT).canonicalize().unwrap();
        for bad in ["../x", "b/../../x", "..data", "", "a/b", "mine"] {
            assert!(directory.write(&files(&["a", bad], "2")).is_err(), "{bad}");
            assert_eq!(read("a") + &read("b/c"), "11");
        }
        directory.write(&files(&["a/d", "b"], "2")).unwrap();
        assert_eq!(read("a/d") + &read("b"), "22");
        assert!(!path.join("gone").is_symlink() && resolved.join("gone").exists());
        assert_eq!(resolved.metadata().unwrap().mode() & 0o077, 0);
        drop(directory);
        assert_eq!(Vec::from_iter(entries(&path)), [path.join("mine")]);
    }

    #[tokio::test]
    async fn edited_files_are_replaced_and_removed() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("settings");
        let read = |name: &str| fs::read_to_string(path.join(name)).unwrap();
        let edit = |names: &[&str]| {
            for name in names {
                fs::write(path.join("sed"), "edited").unwrap();
                fs::rename(path.join("sed"), path.join(name)).unwrap();
            }
        };
        // These readers leave the files behind, as a killed process does.
        let mut directory = Directory::open(&path, Readers::Containers).unwrap();
        let first = files(&["a", "b/c", "gone"], "1");
        directory.write(&first).unwrap();
        edit(&["a", "b/c", "mine"]);
        directory.rewrite(&first).unwrap();
        assert_eq!(read("a") + &read("b/c"), "11");
        edit(&["a", "gone"]);
        directory.write(&files(&["a"], "2")).unwrap();
        assert_eq!(read("a"), "2");
        edit(&["a"]);
        // A child that another test has just forked would keep the lock.
        directory.lock.unlock().unwrap();
        drop(Directory::open(&path, Readers::Command).unwrap());
        assert_eq!(Vec::from_iter(entries(&path)), [path.join("mine")]);
    }

    #[tokio::test]
    async fn a_group_can_read_even_a_directory_that_was_made_again() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("settings");
        let group = match rustix::process::geteuid().is_root() {
            true => Gid::from_raw(33),
            false => Gid::effective(),
        };
        let mut directory = Directory::open(&path, Readers::Command).unwrap();
        directory.share_with(group).unwrap();
        fs::remove_dir(&path).unwrap();
        directory.write(&files(&["a/b"], "1")).unwrap();
        for (name, mode) in [("", 0o750), (CURRENT, 0o750), ("a", 0o750), ("a/b", 0o440)] {
            let status = path.join(name).metadata().unwrap();
            assert_eq!(
                (status.gid(), status.mode() & 0o777),
                (group.as_raw(), mode)
            );
        }
    }

    #[test]
    fn the_volume_of_another_program_is_left_alone() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("volume");
        create_private(&path).unwrap();
        symlink("..2026_01_01", path.join(CURRENT)).unwrap();
        symlink("..data/a", path.join("a")).unwrap();
        assert!(Directory::open(&path, Readers::Command).is_err());
        assert_eq!(entries(&path).count(), 2);
    }

    #[tokio::test]
    async fn only_abandoned_directories_are_taken() {
        let outer = tempfile::tempdir().unwrap();
        let parent = outer.path().join("shared");
        create_private(&parent).unwrap();
        let mut live = Directory::create_in(&parent).unwrap();
        let (stale, link) = (parent.join(unique(TEMPORARY_PREFIX)), parent.join("link"));
        create_private(&stale).unwrap();
        create_private(&stale.join(unique(INTERNAL_PREFIX))).unwrap();
        symlink(&stale, &link).unwrap();
        for refused in [live.path(), &link, &link.join("")] {
            assert!(Directory::open(refused, Readers::Command).is_err());
        }
        Directory::create_in(&parent).unwrap();
        assert!(!stale.exists());

        fs::remove_dir(live.path()).unwrap();
        live.write(&files(&["a"], "1")).unwrap();
        drop(live);
        assert_eq!(Vec::from_iter(entries(&parent)), [link]);
    }
}
