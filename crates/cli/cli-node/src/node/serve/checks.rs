//! The checks that `skein serve` makes before it creates or changes anything.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cli_base::error::CommandError;
use cli_base::output::Output;
use model::HostPort;
use node_base::net::routes::is_local_ip;
use proxy_config::Bind;

use super::site::Site;
use super::target::Target;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn run(
    site: &Site,
    data_dir: &Path,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let data_dir = resolved(data_dir);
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
        ErrorKind::AddrInUse => {
            "if `skein serve` has the port, add this site to it as `skein serve --help` describes; \
             otherwise stop the process that uses it (`ss -ltnp`), or "
        }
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
    if binds.any(|bind| addresses.iter().any(|it| bind.accepts(*it, is_local_ip))) {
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

fn check_root(root: &Path, data_dir: &Path) -> Result<(), CommandError> {
    if root.starts_with(data_dir) {
        return Err(CommandError::usage(format!(
            "{} is part of the data directory, which is never served; use another --data-dir",
            root.display()
        )));
    }
    Ok(())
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
