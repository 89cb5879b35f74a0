//! The checks that `skein serve` makes before it creates or changes anything.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cli_base::client::identity::DEFAULT_DATA_DIR;
use cli_base::error::CommandError;
use cli_base::output::Output;
use mesh_identity::CredentialsDir;
use model::HostPort;
use node_base::net::routes::is_local_ip;
use proxy_config::Bind;

use super::site::Site;
use super::target::Target;
use crate::node::standalone::ServeRecord;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The search for other nodes' keys covers this many directories, starting with the shallowest.
const SEARCHED_DIRECTORIES_MAX: usize = 10_000;

pub(super) fn run(
    site: &Site,
    data_dir: &Path,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let data_dir = resolved(data_dir);
    check_not_published(&data_dir)?;
    check_port(site.listen, "choose another address with --listen")?;
    if let Some(bind) = site.redirect() {
        check_port(bind, "omit --domain, which needs port 80")?;
    }
    match &site.target {
        Target::Directory(root) => check_root(&resolved(root), &data_dir),
        Target::Http(address) | Target::Https(address) => check_upstream(site, address, output),
    }
}

fn check_port(bind: Bind, alternative: &str) -> Result<(), CommandError> {
    let Err(error) = TcpListener::bind(bind.resolve(Ipv4Addr::UNSPECIFIED.into())) else {
        return Ok(());
    };
    let remedy = match error.kind() {
        ErrorKind::AddrInUse => "stop the process that uses it (`ss -ltnp`), or ",
        ErrorKind::PermissionDenied => {
            "use sudo, run `sudo setcap cap_net_bind_service=+ep $(which skein)` once, or "
        }
        _ => "",
    };
    Err(CommandError::failed(format!(
        "failed to listen on {bind}: {error}; {remedy}{alternative}"
    )))
}

fn check_upstream(
    site: &Site,
    upstream: &HostPort,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let found = upstream.to_string().to_socket_addrs();
    let addresses = Vec::from_iter(found.map_err(|error| {
        CommandError::failed(format!(
            "failed to resolve {upstream}: {error}; check the name"
        ))
    })?);
    let mut binds = site.redirect().into_iter().chain([site.listen]);
    if binds.any(|bind| addresses.iter().any(|it| covers(bind, *it))) {
        return Err(CommandError::usage(format!(
            "the site would forward to itself at {upstream}; use another port for the application \
             or for --listen"
        )));
    }
    let accepts = |it: &SocketAddr| TcpStream::connect_timeout(it, CONNECT_TIMEOUT).is_ok();
    if !addresses.iter().any(accepts) {
        output.note(&format!(
            "warning: nothing accepts connections at {upstream} yet"
        ));
    }
    Ok(())
}

fn covers(bind: Bind, address: SocketAddr) -> bool {
    bind.port == address.port()
        && match bind.ip.filter(|ip| !ip.is_unspecified()) {
            Some(ip) => ip == address.ip(),
            None => address.ip().is_loopback() || is_local_ip(address.ip()),
        }
}

/// The proxy hides its own data directory and names that start with a dot, but not another node's.
fn check_root(root: &Path, data_dir: &Path) -> Result<(), CommandError> {
    if root.starts_with(data_dir) {
        return Err(CommandError::usage(format!(
            "{} is part of the data directory, which is never served; use another --data-dir",
            root.display()
        )));
    }
    let mut queue = VecDeque::from([root.to_owned()]);
    for _ in 0..SEARCHED_DIRECTORIES_MAX {
        let Some(dir) = queue.pop_front() else { break };
        let has_store = dir.join("identity").is_file() && dir.join("mesh").is_file();
        if has_store || CredentialsDir::of_node(&dir).key_file().exists() {
            return Err(CommandError::usage(format!(
                "the site would publish another node's keys in {}; move that directory, or serve \
                 one that does not contain it",
                dir.display()
            )));
        }
        let entries = dir.read_dir().into_iter().flatten().flatten();
        let children = entries
            .filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()))
            .map(|it| it.path());
        queue.extend(children.filter(|it| it != data_dir && is_visible(it, root)));
    }
    Ok(())
}

/// Refuses a data directory inside the site of a `skein serve` that was run in a directory above it.
fn check_not_published(data_dir: &Path) -> Result<(), CommandError> {
    let others = data_dir
        .ancestors()
        .map(|it| resolved(&it.join(DEFAULT_DATA_DIR)));
    for other in others.filter(|it| it != data_dir) {
        let record = ServeRecord::load(&other).ok().flatten();
        if let Some(root) = record.and_then(|it| it.files_root)
            && is_visible(data_dir, &resolved(&root))
        {
            return Err(CommandError::usage(format!(
                "the node of {} serves {}, and would publish this node's keys; use a hidden \
                 directory, such as --data-dir .skein-2",
                other.display(),
                root.display()
            )));
        }
    }
    Ok(())
}

/// Whether a site with this `root` serves `path`.
fn is_visible(path: &Path, root: &Path) -> bool {
    let below = path.strip_prefix(root);
    below.is_ok_and(|below| {
        !below
            .iter()
            .any(|name| name.as_encoded_bytes().starts_with(b"."))
    })
}

/// Resolves the links in a path whose last names may not exist yet.
fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |it: &Path| {
        let mut existing = it.canonicalize().ok()?;
        existing.extend(path.strip_prefix(it).ok()?);
        Some(existing)
    };
    let found = path.ancestors().find_map(resolve);
    found.unwrap_or(path)
}
