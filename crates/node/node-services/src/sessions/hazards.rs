//! The problems of an instance that shares the machine's network, as `problem; remedy`.

use std::net::SocketAddr;

use proxy_config::compiled::{ProbeMode, ResourceName};

use crate::catalog::Catalog;

/// What to do about a process that `skein run` may not inspect.
pub(super) const HIDDEN_REMEDY: &str = "run `skein run` as root with CAP_SYS_PTRACE (in Docker, --cap-add SYS_PTRACE), or use --isolate";

/// The command also listens at `address`, which is not loopback.
pub(crate) fn open_port(service: &ResourceName, address: SocketAddr) -> String {
    format!(
        "{service} listens on {address}, where other machines can reach it without TLS or policy; \
         use `skein run --isolate`, or make it listen on 127.0.0.1"
    )
}

/// The command listens on `port` of all addresses, so no Service's address can have that port.
pub(super) fn blocked_name(catalog: &Catalog, service: &ResourceName, port: u16) -> Option<String> {
    let config = catalog.config();
    let blocked = config
        .services
        .values()
        .filter(|it| it.ports.contains(&port));
    let host = blocked.min_by_key(|it| it.name == *service)?.host();
    Some(format!(
        "{service} holds port {port} on all addresses, so this machine's DNS has no address for \
         {host}; use `skein run --isolate`, or make it listen on 127.0.0.1"
    ))
}

/// The command does not listen on `port`, which may be because a Service's address has it.
pub(super) fn blocked_port(catalog: &Catalog, service: &ResourceName, port: u16) -> Option<String> {
    let (config, listeners) = (catalog.config(), catalog.listeners.borrow().clone());
    let mut users = config
        .services
        .values()
        .filter(|it| it.ports.contains(&port));
    let (host, ip) = users.find_map(|it| Some((it.host(), listeners.address_of(&it.name)?)))?;
    Some(format!(
        "{service} cannot listen on port {port} of all addresses, because the node holds \
         {ip}:{port} for {host}; use `skein run --isolate`, or make it listen on 127.0.0.1"
    ))
}

/// A process outside the command holds `port`, and only the Service's probe checks the instance.
pub(super) fn blind_probe(catalog: &Catalog, service: &ResourceName, port: u16) -> Option<String> {
    let config = catalog.config();
    (config.services.get(service)?.probe_mode != ProbeMode::Active).then(|| {
        format!(
            "another process holds port {port} of {service}, and if it is a forwarder, the probe \
             passes while the application is down; pass --address or --probe-command, or set the \
             Service's `probe`"
        )
    })
}
