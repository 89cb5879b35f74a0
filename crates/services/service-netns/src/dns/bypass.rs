//! Lets a container's queries for outside names bypass a holder that is down.
//!
//! The holder's heartbeats keep port 53 in the set `alive`. Once that has expired, the kernel
//! redirects only the queries for Services, which the engine could resolve to other hosts.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use proxy_config::compiled::SERVICE_DOMAIN;
use socket2::{Socket, Type};
use tokio::sync::watch;
use tokio::time::sleep;

use super::outside::OutsideResolver;
use crate::addresses::HOLDER_MARK;
use crate::namespace::Namespace;
use crate::rules::chain;
use crate::sockets;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between two loads, so that a container cannot keep its holder busy.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Further names and search domains get no rule, and so are taken for outside ones.
const NAMES_MAX: usize = 1024;
const SEARCH_DOMAINS_MAX: usize = 6;
/// The headers of UDP and DNS, which precede the question's name.
const HEADER_BYTES: usize = 20;
/// How much of a name is compared. Older kernels limit an offset to 255 bytes.
const NAME_BYTES_MAX: usize = 224;
/// The most that one expression compares.
const REGISTER_BYTES: usize = 16;

/// The names outside `skein.` that are known to be those of Services.
#[derive(Debug, Default)]
pub(crate) struct ServiceNames(watch::Sender<BTreeSet<String>>);

impl ServiceNames {
    pub(crate) fn replace(&self, names: &[String]) {
        self.0
            .send_replace(names.iter().take(NAMES_MAX).cloned().collect());
    }

    pub(crate) fn record(&self, name: String, is_service: bool) {
        if name.split('.').skip(1).all(|it| it != SERVICE_DOMAIN) {
            self.0.send_if_modified(|names| match is_service {
                true => names.len() < NAMES_MAX && names.insert(name),
                false => names.remove(&name),
            });
        }
    }

    /// Loads each change. An earlier holder's rules apply until the first one.
    pub(crate) fn load_changes(
        &self,
        namespace: Namespace,
        resolver: Arc<OutsideResolver>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mut names = self.0.subscribe();
        async move {
            while names.changed().await.is_ok() {
                let script = script(&names.borrow_and_update(), &resolver.settings().search);
                if let Err(error) = namespace.nft(script).await {
                    tracing::warn!("failed to load the names of Services: {error}");
                    names.mark_changed();
                }
                sleep(LOAD_INTERVAL).await;
            }
        }
    }
}

/// It must be made on the namespace's thread.
pub(crate) fn heartbeat_socket() -> io::Result<Socket> {
    let socket = sockets::unbound(Ipv4Addr::LOCALHOST.into(), Type::DGRAM)?;
    socket.set_mark(HOLDER_MARK)?;
    Ok(socket)
}

/// Never returns.
pub(crate) async fn send_heartbeats(socket: Socket) {
    loop {
        // It fails, because the rule that records it also drops it.
        let _ = socket.send_to(&[], &SocketAddr::from((Ipv4Addr::LOCALHOST, 53)).into());
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// A resolver that gets no response goes on to its search domains, so those forms match too.
fn script(names: &BTreeSet<String>, search: &[String]) -> String {
    let label = encode(SERVICE_DOMAIN);
    let mut rules: String = (2..NAME_BYTES_MAX).map(|at| rule(at, &label)).collect();
    let domains = search.iter().take(SEARCH_DOMAINS_MAX).map(String::as_str);
    for domain in domains.chain([""]) {
        for name in names {
            let mut bytes = [encode(name), encode(domain), vec![0]].concat();
            bytes.truncate(NAME_BYTES_MAX);
            rules += &rule(0, &bytes);
        }
    }
    chain("service_names", "", &rules)
}

/// The labels as in RFC 1035, section 3.1, without the root's.
fn encode(name: &str) -> Vec<u8> {
    let labels = name.split_terminator('.');
    labels
        .flat_map(|it| std::iter::once(it.len() as u8).chain(it.bytes()))
        .collect()
}

/// Redirects a query whose name has `bytes` at `offset`, in upper or lower case.
fn rule(offset: usize, bytes: &[u8]) -> String {
    let mut rule = String::new();
    for (index, chunk) in bytes.chunks(REGISTER_BYTES).enumerate() {
        let (mut mask, mut value) = (0_u128, 0_u128);
        for byte in chunk {
            let compared: u8 = if byte.is_ascii_alphabetic() {
                0xdf
            } else {
                0xff
            };
            mask = (mask << 8) | u128::from(compared);
            value = (value << 8) | u128::from(byte & compared);
        }
        let start = 8 * (HEADER_BYTES + offset + index * REGISTER_BYTES);
        rule += &format!("@th,{start},{} & {mask:#x} == {value:#x} ", 8 * chunk.len());
    }
    rule + "goto to_holder\n"
}
