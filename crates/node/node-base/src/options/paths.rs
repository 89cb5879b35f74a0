//! Validates the paths that the options name, without depending on their mounts.

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use proxy_config::compiled::Files;

use super::{NodeOptions, OptionsError};

/// After this, a path is judged by its name alone. `doctor` then reports its mount.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(2);

impl NodeOptions {
    pub(super) fn validate_paths(&self) -> Result<(), OptionsError> {
        if let Some(program) = &self.acme_dns_command
            && (program.is_relative() || examine(&[program], Path::is_file) == [Some(false)])
        {
            return Err(OptionsError::AcmeDnsCommand(program.clone()));
        }
        if self.files_roots.is_empty() {
            return Ok(());
        }
        let private = self.private_paths();
        let resolved = resolve_all(&private);
        let roots = Vec::from_iter(&self.files_roots);
        for (root, resolved_root) in roots.iter().zip(resolve_all(&roots)) {
            let first_name = root.iter().nth(1);
            if root.is_relative()
                || root.file_name().is_none()
                || first_name.is_some_and(|it| it == Files::NAMESPACE_PLACEHOLDER)
                || root.starts_with(&self.data_dir)
            {
                return Err(OptionsError::FilesRoot((*root).clone()));
            }
            if let Some(index) = resolved.iter().position(|it| is_below(it, &resolved_root)) {
                return Err(OptionsError::BelowFilesRoot(private[index].clone()));
            }
        }
        Ok(())
    }

    /// The keys, the audit log and the snapshots, which no route may serve.
    fn private_paths(&self) -> Vec<&PathBuf> {
        let ports = [
            &self.client_tls,
            &self.peer_tls,
            &self.admin_tls,
            &self.xds_tls,
        ];
        (ports.into_iter().filter_map(|it| it.key.as_ref()))
            .chain(&self.gossip_key_file)
            .chain(&self.audit_log)
            .chain(self.snapshots.as_ref().map(|it| &it.dir))
            .collect()
    }
}

fn is_below(path: &Path, root: &Path) -> bool {
    let mut names = path.iter();
    root.iter().all(|own| {
        let name = names.next();
        name.is_some_and(|it| own == it || own == Files::NAMESPACE_PLACEHOLDER)
    })
}

/// The paths without symbolic links, as far as they exist and their mounts respond.
fn resolve_all(paths: &[&PathBuf]) -> Vec<PathBuf> {
    let absolute = paths
        .iter()
        .map(|it| std::path::absolute(it).unwrap_or_else(|_| (*it).clone()));
    let absolute = Vec::from_iter(absolute);
    let resolved = examine(&Vec::from_iter(&absolute), |path| {
        path.ancestors()
            .find_map(|it| Some(it.canonicalize().ok()?.join(path.strip_prefix(it).ok()?)))
    });
    let pairs = resolved.into_iter().zip(absolute);
    pairs
        .map(|(resolved, path)| resolved.flatten().unwrap_or(path))
        .collect()
}

/// Calls `call` for each path, on a thread of its own. The result is `None` if it timed out.
fn examine<T: Send + 'static>(paths: &[&PathBuf], call: fn(&Path) -> T) -> Vec<Option<T>> {
    let deadline = Instant::now() + MOUNT_TIMEOUT;
    let results = Vec::from_iter(paths.iter().map(|&path| {
        let ((sender, result), path) = (mpsc::channel(), path.clone());
        thread::spawn(move || sender.send(call(&path)));
        result
    }));
    let left = || deadline.saturating_duration_since(Instant::now());
    results
        .iter()
        .map(|it| it.recv_timeout(left()).ok())
        .collect()
}
