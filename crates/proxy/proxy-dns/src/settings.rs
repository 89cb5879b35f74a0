//! The resolver's settings, read from `/etc/resolv.conf` as glibc reads them (resolv.conf(5)).
//!
//! A line or an option that is not understood is skipped; it never invalidates the rest of the
//! file.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use hickory_proto::rr::Name;
use resolv_conf::{Config, ScopedIp};

pub(crate) const PORT: u16 = 53;
/// glibc's limits. Further servers are never queried, and larger values are clamped.
const SERVERS_MAX: usize = 3;
const NDOTS_MAX: u32 = 15;
const TIMEOUT_SECONDS_MAX: u32 = 30;
const ATTEMPTS_MAX: u32 = 5;

/// The name servers, search list and options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Settings {
    /// In query order; never empty.
    pub(crate) servers: Vec<SocketAddr>,
    pub(crate) search: Vec<Name>,
    /// A name with at least this many dots is tried as it is before the search list.
    pub(crate) ndots: usize,
    /// How long one server gets for one attempt.
    pub(crate) timeout: Duration,
    /// The number of passes over the list of servers.
    pub(crate) attempts: u32,
    /// Each lookup starts at the next server.
    pub(crate) rotate: bool,
    pub(crate) edns: bool,
    /// `use-vc`.
    pub(crate) tcp_only: bool,
    pub(crate) no_aaaa: bool,
    /// A name without dots is only tried with the search list.
    pub(crate) no_tld_query: bool,
}

/// A fully qualified name that a configured name may stand for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) name: Name,
    /// A domain of the search list was appended.
    pub(crate) is_searched: bool,
}

impl Settings {
    /// The system's settings. Without a readable file, the server on localhost is used.
    pub(crate) fn from_system() -> Self {
        let file = std::fs::read("/etc/resolv.conf").unwrap_or_default();
        let mut text = String::from_utf8_lossy(&file).into_owned();
        for (variable, keyword) in [("LOCALDOMAIN", "search"), ("RES_OPTIONS", "options")] {
            if let Ok(value) = std::env::var(variable) {
                text += &format!("\n{keyword} {value}");
            }
        }
        let host_domain = Config::new().get_system_domain();
        Self::parse(&text, host_domain.as_deref())
    }

    /// The default settings with these servers, and no search list.
    pub(crate) fn with_servers(servers: Vec<SocketAddr>) -> Self {
        Self {
            servers,
            edns: true,
            ..Self::parse("", None)
        }
    }

    /// `host_domain`, the host name after its first dot, is the default search list.
    pub(crate) fn parse(text: &str, host_domain: Option<&str>) -> Self {
        let lines: Vec<String> = text.lines().map(normalize_line).collect();
        let (config, errors) = Config::parse_with_errors(lines.join("\n").as_bytes());
        for error in errors {
            tracing::debug!(%error, "skipped a part of resolv.conf");
        }
        let servers = config.nameservers.iter().take(SERVERS_MAX);
        let mut servers: Vec<SocketAddr> = servers.map(socket_address).collect();
        if servers.is_empty() {
            servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        let domains = config.get_last_search_or_domain();
        let mut domains: Vec<&str> = domains.map(String::as_str).collect();
        if domains.is_empty() {
            domains.extend(host_domain);
        }
        Self {
            servers,
            search: domains.into_iter().filter_map(absolute_name).collect(),
            ndots: config.ndots.min(NDOTS_MAX) as usize,
            timeout: Duration::from_secs(config.timeout.clamp(1, TIMEOUT_SECONDS_MAX).into()),
            attempts: config.attempts.clamp(1, ATTEMPTS_MAX),
            rotate: config.rotate,
            edns: config.edns0,
            tcp_only: config.use_vc,
            no_aaaa: config.no_aaaa,
            no_tld_query: config.no_tld_query,
        }
    }

    /// How long the server at `index` gets. glibc gives the third one a third more.
    pub(crate) fn timeout_of(&self, index: usize) -> Duration {
        match index {
            2 => self.timeout * 4 / 3,
            _ => self.timeout,
        }
    }

    /// The names to try for `text`, in order. `name` is `text` taken as fully qualified.
    pub(crate) fn candidates(&self, text: &str, name: &Name) -> Vec<Candidate> {
        let as_is = Candidate {
            name: name.clone(),
            is_searched: false,
        };
        if text.ends_with('.') {
            return vec![as_is];
        }
        let mut candidates: Vec<Candidate> = Vec::new();
        let searched = self.search.iter().filter_map(|domain| {
            let name = name.clone().append_domain(domain).ok()?;
            let is_searched = true;
            Some(Candidate { name, is_searched })
        });
        let dots = text.matches('.').count();
        let is_top_level = dots == 0 && self.no_tld_query && !self.search.is_empty();
        let (first, last) = match dots >= self.ndots {
            true => (Some(as_is), None),
            false => (None, (!is_top_level).then_some(as_is)),
        };
        for candidate in first.into_iter().chain(searched).chain(last) {
            if candidates.iter().all(|known| known.name != candidate.name) {
                candidates.push(candidate);
            }
        }
        candidates
    }
}

/// `text` as a fully qualified name. Its labels are taken as they are, since real zones have
/// underscores and other characters that host names may not have.
pub(crate) fn absolute_name(text: &str) -> Option<Name> {
    match text.strip_suffix('.').unwrap_or(text) {
        "" => Some(Name::root()),
        text => Name::from_labels(text.split('.').map(str::as_bytes)).ok(),
    }
}

/// Rewrites what glibc accepts and the `resolv-conf` crate does not.
fn normalize_line(line: &str) -> String {
    let content = line.split(['#', ';']).next().unwrap_or_default();
    let words: Vec<&str> = content.split_whitespace().collect();
    match words.as_slice() {
        // An empty list does not replace an earlier one.
        ["search"] => String::new(),
        ["nameserver", address, ..] => match address.split_once('%') {
            Some((address, scope)) => format!("nameserver {address}%{}", interface_index(scope)),
            None => format!("nameserver {address}"),
        },
        // What follows an option's name or number is ignored, such as a comma.
        ["options", options @ ..] => {
            let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, ':' | '-');
            let options = options.iter().filter_map(|option| {
                let option = option.split(|c| !is_part(c)).next()?;
                Some(match option.contains(':') {
                    true => option.trim_end_matches(|c: char| !c.is_ascii_digit()),
                    false => option,
                })
            });
            format!("options {}", options.collect::<Vec<_>>().join(" "))
        }
        _ => content.to_owned(),
    }
}

/// The index of the interface that scopes a link-local address; 0 if there is no such interface.
fn interface_index(scope: &str) -> u32 {
    let of_name = || {
        let name = Some(scope).filter(|name| !name.contains('/'))?;
        let index = std::fs::read_to_string(format!("/sys/class/net/{name}/ifindex")).ok()?;
        index.trim().parse().ok()
    };
    scope.parse().ok().or_else(of_name).unwrap_or(0)
}

fn socket_address(server: &ScopedIp) -> SocketAddr {
    match server {
        ScopedIp::V4(ip) => (*ip, PORT).into(),
        ScopedIp::V6(ip, scope) => {
            let scope = scope.as_ref().and_then(|index| index.parse().ok());
            SocketAddrV6::new(*ip, PORT, 0, scope.unwrap_or(0)).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(file: &str, text: &str) -> String {
        let settings = Settings::parse(file, Some("host.test"));
        let candidates = settings.candidates(text, &absolute_name(text).unwrap());
        let names: Vec<_> = candidates
            .iter()
            .map(|candidate| candidate.name.to_ascii())
            .collect();
        names.join(" ")
    }

    #[test]
    fn names_are_tried_in_glibcs_order() {
        for (file, text, expected) in [
            ("search a b", "x", "x.a. x.b. x."),
            ("search a b", "x.y", "x.y. x.y.a. x.y.b."),
            ("search a b", "x.y.", "x.y."),
            ("search a\noptions ndots:5", "x.y", "x.y.a. x.y."),
            ("search a\noptions ndots:0", "x", "x. x.a."),
            ("search a\noptions no-tld-query", "x", "x.a."),
            ("search a\ndomain b", "x", "x.b. x."),
            ("domain b\nsearch a a.\nsearch", "x", "x.a. x."),
            ("search . a", "x", "x. x.a."),
            ("search bad..name my_zone # b", "x", "x.my_zone. x."),
            ("", "x", "x.host.test. x."),
        ] {
            assert_eq!(candidates(file, text), expected, "{file}");
        }
    }

    #[test]
    fn a_sloppy_file_keeps_what_is_usable() {
        let file = "; comment\r\nnameserver nonsense\r\nnameserver 192.0.2.1 # first\r\nlookup x\n\
                    nameserver\tfe80::1%7\nnameserver fe80::2%no-such.0\nnameserver 192.0.2.4\n\
                    options unknown ndots:99, timeout:2s attempts:0 rotate, edns0 use-vc no-aaaa";
        let settings = Settings::parse(file, None);
        let servers: Vec<_> = settings.servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["192.0.2.1:53", "[fe80::1%7]:53", "[fe80::2]:53"]);
        assert_eq!(
            (
                settings.ndots,
                settings.timeout.as_secs(),
                settings.attempts
            ),
            (15, 2, 1)
        );
        assert!(settings.rotate && settings.edns && settings.tcp_only && settings.no_aaaa);
    }

    #[test]
    fn a_file_without_servers_keeps_its_other_settings() {
        let settings = Settings::parse("search a", None);
        assert_eq!(settings.servers, ["127.0.0.1:53".parse().unwrap()]);
        assert_eq!(
            (
                settings.search.len(),
                settings.timeout.as_secs(),
                settings.attempts
            ),
            (1, 5, 2)
        );
    }
}
