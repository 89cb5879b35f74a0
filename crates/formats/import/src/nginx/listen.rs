//! The sockets that servers listen on, with their TLS and their trusted proxies.

use serde_json::{Value, json};

use super::access::network;
use super::context::Context;
use super::syntax::{Directive, Scope};
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::value::{unique, without_defaults};

const PARAMETERS: &str = "default default_server ssl http2 spdy quic http3 udp proxy_protocol ipv6only \
                          reuseport deferred bind backlog rcvbuf sndbuf fastopen so_keepalive accept_filter";
/// The first of the ranges that Cloudflare publishes, by which their list is recognized.
const CLOUDFLARE_RANGE: &str = "173.245.48.0/20";
const CERTBOT_DIRECTORY: &str = "/letsencrypt/live/";
const CERTBOT_REPLACED: &str = "certbot cannot renew through nginx any more, so the listener has `issuer: auto`: Skein orders \
    certificates for its exact names from Let's Encrypt, through port 80 or 443, and serves them once this file \
    expires; disable certbot's timer, and remove `certificates` if the node's user cannot read certbot's directory";
const CERTBOT_WILDCARD: &str = "Skein renews a wildcard only with `issuer: auto` and `acme.dns`; until you set them, keep \
    running `certbot renew --installer null`, and let the node's user read certbot's directory";
const CERTBOT_UNNAMED: &str = "certbot cannot renew through nginx any more, and Skein needs the names to renew; list them \
    in `server_name`, or renew without nginx and let the node's user read certbot's directory";

pub(super) struct Socket<'a> {
    /// `http` or `stream`.
    pub(super) parent: &'a Directive,
    /// Empty for all addresses of both families.
    address: String,
    pub(super) port: u16,
    is_udp: bool,
    listens: Vec<&'a Directive>,
    pub(super) servers: Vec<&'a Directive>,
    pub(super) default: &'a Directive,
    pub(super) is_tls: bool,
}

pub(super) fn sockets<'a>(parent: &'a Directive, cx: &mut Context<'a>) -> Vec<Socket<'a>> {
    let mut all = Vec::<Socket<'a>>::new();
    for server in parent.all("server") {
        for listen in server
            .all("listen")
            .chain(server.get("listen").is_none().then_some(server))
        {
            let is_known = |it: &String| {
                PARAMETERS
                    .split(' ')
                    .any(|name| it.split('=').next() == Some(name))
            };
            let Some((address, port)) =
                bind(listen.arg(0)).filter(|_| listen.args.iter().skip(1).all(is_known))
            else {
                cx.report(
                    listen,
                    Routing,
                    "not an IP address and a port with known parameters; nothing listens here",
                );
                continue;
            };
            if cx.spend(all.len()).is_err() {
                return Vec::new();
            }
            let is_udp = listen.has("udp");
            let index = all
                .iter()
                .position(|it| it.port == port && it.address == address && it.is_udp == is_udp)
                .unwrap_or(all.len());
            if index == all.len() {
                all.push(Socket {
                    parent,
                    address,
                    port,
                    is_udp,
                    listens: Vec::new(),
                    servers: Vec::new(),
                    default: server,
                    is_tls: false,
                });
            }
            let socket = &mut all[index];
            if listen.has("default_server") || listen.has("default") {
                socket.default = server;
            }
            socket.is_tls |=
                listen.has("ssl") || listen.has("quic") || socket.scope(server).is_on("ssl");
            socket.listens.push(listen);
            if !socket
                .servers
                .last()
                .is_some_and(|it| std::ptr::eq(*it, server))
            {
                socket.servers.push(server);
            }
        }
    }
    without_overlaps(all, cx)
}

/// Skein cannot bind an address beside the wildcard of the same port.
fn without_overlaps<'a>(all: Vec<Socket<'a>>, cx: &mut Context<'a>) -> Vec<Socket<'a>> {
    let (mut kept, specific): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|it| it.address.is_empty());
    let places =
        |socket: &Socket<'a>| Vec::from_iter(socket.servers.iter().map(|it| it.at.clone()));
    for socket in specific {
        match kept.iter().find(|it| it.address.is_empty() && (it.port, it.is_udp) == (socket.port, socket.is_udp)) {
None => kept.push(socket),
Some(wildcard) if places(wildcard) == places(&socket) => {}
Some(_) => cx.report(socket.default, Security, "other servers listen on all addresses of this port, and get the requests for this address too; give each an address"),
}
    }
    kept
}

fn bind(text: &str) -> Option<(String, u16)> {
    let (address, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((address, port)) => (address, port.parse().ok()?),
        None => text.parse().map_or((text, 80), |port| ("", port)),
    };
    let address = match address {
        "" | "*" | "0.0.0.0" | "[::]" => "",
        "localhost" => "127.0.0.1",
        _ => address
            .trim_matches(['[', ']'])
            .parse::<std::net::IpAddr>()
            .ok()
            .and(Some(address))?,
    };
    Some((address.to_owned(), port))
}

impl<'a> Socket<'a> {
    pub(super) fn scope(&self, server: &'a Directive) -> Scope<'a> {
        Scope(vec![self.parent, server])
    }

    fn scopes(&self) -> impl Iterator<Item = Scope<'a>> {
        [&self.default]
            .into_iter()
            .chain(&self.servers)
            .map(|it| self.scope(it))
    }

    pub(super) fn has(&self, parameter: &str) -> bool {
        self.listens.iter().any(|it| it.has(parameter))
    }

    pub(super) fn rejects_all_handshakes(&self) -> bool {
        self.is_tls && self.scopes().all(|it| it.is_on("ssl_reject_handshake"))
    }

    pub(super) fn is_dual_stack(&self) -> bool {
        matches!(&*self.address, "" | "[::]")
    }

    pub(super) fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    /// The fields that the listeners of `http` and `stream` share.
    pub(super) fn listener(&self, protocol: &str, cx: &mut Context<'a>) -> Value {
        let label = if protocol == "http" {
            self.scheme()
        } else {
            protocol
        };
        let mut listener = json!({
            "kind": "Listener",
            "name": cx.output.name("Listener", "default", &format!("{label}-{}", self.port)),
            "bind": format!("{}:{}", self.address, self.port),
            "protocol": protocol,
            "tls": self.is_tls.then(|| self.tls(cx)),
            "proxy_protocol": self.has("proxy_protocol").then(|| json!({"mode": "required"})),
        });
        self.trust(&mut listener, cx);
        listener
    }

    fn tls(&self, cx: &mut Context<'a>) -> Value {
        let (mut certificates, default) = (Vec::new(), self.scope(self.default));
        let renews = self.replaces_certbot(cx);
        for scope in self.scopes() {
            for (chain, key) in scope
                .all("ssl_certificate")
                .into_iter()
                .zip(scope.all("ssl_certificate_key"))
            {
                if [chain, key].iter().any(|it| it.arg(0).contains(['$', ':'])) {
                    cx.report(
                        chain,
                        Routing,
                        "only certificates in fixed files are converted",
                    );
                    continue;
                }
                let pair = (chain.arg(0), key.arg(0));
                if cx.spend(certificates.len()).is_ok() && !certificates.contains(&pair) {
                    certificates.push(pair);
                }
            }
        }
        let protocols = default.get("ssl_protocols");
        if let Some(old) = protocols.filter(|it| it.has("TLSv1") || it.has("TLSv1.1")) {
            cx.report(old, Behavior, "clients need at least TLS 1.2");
        }
        if let Some(verify) = default.unless_off("ssl_verify_client") {
            cx.report(
                verify,
                Behavior,
                "a client that is refused gets a failed handshake instead of a 400",
            );
        }
        let wanted = client_certificate(&default, cx);
        let is_shared = self
            .scopes()
            .all(|it| client_certificate(&it, cx) == wanted);
        let files = |(chain, key)| json!({"certificate_chain": cx.loader.absolute(chain), "private_key": cx.loader.absolute(key)});
        without_defaults(json!({
            "certificates": Vec::from_iter(certificates.into_iter().map(files)),
            "issuer": renews.then_some("auto"),
            "minimum_version": protocols.filter(|it| it.args == ["TLSv1.3"]).map(|_| "TLSv1_3"),
            "strict_sni": default.is_on("ssl_reject_handshake"),
            "client_certificate": wanted.filter(|_| is_shared),
        }))
    }

    /// Reports what becomes of certbot's certificates, and returns whether Skein renews any.
    fn replaces_certbot(&self, cx: &mut Context<'a>) -> bool {
        let mut renews = false;
        for &server in &self.servers {
            let mut chains = self.scope(server).all("ssl_certificate").into_iter();
            let Some(chain) = chains.find(|it| it.arg(0).contains(CERTBOT_DIRECTORY)) else {
                continue;
            };
            let names = || server.all("server_name").flat_map(|it| &it.args);
            let is_exact = |name: &String| name.contains('.') && !name.contains(['*', '~', '$']);
            let has_exact = self.parent.name == "http" && names().any(is_exact);
            if has_exact {
                renews = true;
                cx.report(chain, Behavior, CERTBOT_REPLACED);
            }
            // certbot proves a wildcard through DNS, which needs none of Skein's ports.
            if names().any(|it| it.starts_with(['*', '.'])) {
                cx.report(chain, Behavior, CERTBOT_WILDCARD);
            } else if !has_exact {
                // A catch-all that only turns clients away borrows the certificate of a site.
                let serves = server
                    .get("location")
                    .or_else(|| server.get("root"))
                    .is_some()
                    || self.servers.len() == 1;
                cx.report(
                    chain,
                    if serves { Routing } else { Behavior },
                    CERTBOT_UNNAMED,
                );
            }
        }
        renews
    }

    /// A listener has one setting for all its hosts, so it takes that of the first which has any.
    fn trust(&self, listener: &mut Value, cx: &mut Context<'a>) {
        let settings = |scope: &Scope<'a>| {
            let sources = Vec::from_iter(scope.all("set_real_ip_from").iter().map(|it| it.arg(0)));
            (
                sources,
                scope
                    .text("real_ip_header")
                    .unwrap_or("x-real-ip")
                    .to_ascii_lowercase(),
            )
        };
        let Some((at, scope)) = self
            .scopes()
            .find_map(|it| Some((it.get("set_real_ip_from")?, it)))
        else {
            if self.has("proxy_protocol") {
                cx.report(self.default, Security, "Skein takes the client's address from any PROXY header; list the senders in `set_real_ip_from`");
            }
            return;
        };
        let (sources, header) = settings(&scope);
        if self
            .scopes()
            .any(|it| settings(&it) != settings(&scope) && it.get("location").is_some())
        {
            return cx.report(at, Security, "the servers of this port trust different proxies, so none is trusted; move this to `http`");
        }
        let networks = sources
            .iter()
            .filter(|it| **it != "unix:")
            .map(|it| network(it).map(|it| it.to_string()));
        let networks = match cx
            .spend(sources.len().pow(2))
            .and_then(|()| networks.collect::<Result<Vec<_>, _>>())
        {
            Ok(networks) => unique(networks),
            Err(error) => {
                return cx.report(at, Security, &format!("{error}, so no proxy is trusted"));
            }
        };
        if self.has("proxy_protocol") {
            listener["proxy_protocol"]["trusted_sources"] = json!(networks);
        }
        if header == "cf-connecting-ip" {
            let impact = if sources.contains(&CLOUDFLARE_RANGE) {
                Behavior
            } else {
                Security
            };
            cx.report(at, impact, "the client is the last entry of X-Forwarded-For, which equals CF-Connecting-IP only if the peer is Cloudflare");
        }
        match &*header {
            _ if self.parent.name == "stream" => {}
            "proxy_protocol" => {}
            "x-forwarded-for" | "cf-connecting-ip" => {
                cx.report(at, Behavior, "redirects and checks take their scheme from a trusted proxy's X-Forwarded-Proto");
                listener["trusted_proxies"] = json!(networks);
                listener["trusted_hops"] = json!((header != "x-forwarded-for" || !scope.is_on("real_ip_recursive")).then_some(1));
            }
            _ => cx.report(at, Security, "Skein reads the client's address only from X-Forwarded-For, so no proxy is trusted; change `real_ip_header`"),
        }
    }
}

fn client_certificate(scope: &Scope<'_>, cx: &Context<'_>) -> Option<Value> {
    let mode = match scope.text("ssl_verify_client")? {
        "on" => "required",
        "optional" => "optional",
        _ => return None,
    };
    let file = scope
        .text("ssl_client_certificate")
        .or_else(|| scope.text("ssl_trusted_certificate"))?;
    Some(json!({"trusted_ca": cx.loader.absolute(file), "mode": mode}))
}
