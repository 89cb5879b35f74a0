//! The command's versions of the resolver's files. `None` means that the machine's will do.

use std::net::IpAddr;

use crate::addresses::WORKLOAD_ADDRESS;

const FIRST_SOURCES: [&str; 2] = ["files", "dns"];

/// Looks hosts up in DNS before any source that could end the search, and not in systemd-resolved.
pub(super) fn nsswitch(text: &str) -> Option<String> {
    let current = text.lines().rev().find_map(host_sources)?;
    // Actions such as `[NOTFOUND=return]` are dropped.
    let outside_brackets = current.split(['[', ']']).step_by(2);
    let others = outside_brackets
        .flat_map(str::split_whitespace)
        .filter(|source| *source != "resolve" && !FIRST_SOURCES.contains(source));
    let sources: Vec<&str> = FIRST_SOURCES.into_iter().chain(others).collect();
    if current.split_whitespace().eq(sources.iter().copied()) {
        return None;
    }
    let hosts = format!("hosts: {}\n", sources.join(" "));
    let kept = text.lines().filter(|line| host_sources(line).is_none());
    Some(kept.chain([&*hosts]).collect::<Vec<_>>().join("\n"))
}

/// Makes the host name an address that the command can bind, which the machine's own is not.
pub(super) fn hosts(text: &str, host_name: &str) -> Option<String> {
    let is_host_name = |word: &str| word.eq_ignore_ascii_case(host_name);
    let is_loopback = |word: &str| word.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let mut edited = format!("{WORKLOAD_ADDRESS} {host_name}\n");
    let mut addresses = Vec::new();
    for line in text.lines() {
        let mut words = without_comment(line).split_whitespace();
        let Some(address) = words.next() else {
            continue;
        };
        let (own, others): (Vec<_>, Vec<_>) = words.partition(|word| is_host_name(word));
        if !own.is_empty() {
            addresses.push(address);
        }
        if !others.is_empty() {
            edited += &format!("{address} {}\n", others.join(" "));
        }
    }
    (addresses.is_empty() || !addresses.into_iter().all(is_loopback)).then_some(edited)
}

/// Searches `domain` first, so that a bare name is a Service before it is a host of the machine's
/// domains. Without a search list, glibc uses the host name's domain.
pub(super) fn resolv_conf(text: &str, domain: &str, host_name: &str) -> Option<String> {
    fn search_list(line: &str) -> Option<&str> {
        let (keyword, list) = line.split_once([' ', '\t'])?;
        matches!(keyword, "search" | "domain").then_some(list)
    }
    let listed = text.lines().rev().find_map(search_list);
    let others = listed.or_else(|| Some(host_name.split_once('.')?.1))?;
    let search = format!("search {domain} {others}\n");
    let kept = text.lines().filter(|line| search_list(line).is_none());
    Some(kept.chain([&*search]).collect::<Vec<_>>().join("\n"))
}

fn host_sources(line: &str) -> Option<&str> {
    let (database, sources) = without_comment(line).split_once(':')?;
    (database.trim() == "hosts").then_some(sources)
}

fn without_comment(line: &str) -> &str {
    line.split_once('#').map_or(line, |(content, _)| content)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn dns_comes_before_sources_that_end_the_search() {
        let text = "hosts: files myhostname mdns4 [ NOTFOUND=return ] resolve[!UNAVAIL=return] dns \
                    # wins\r\npasswd: files sss";
        let expected = "passwd: files sss\nhosts: files dns myhostname mdns4\n";
        assert_eq!(nsswitch(text).unwrap(), expected);
        assert_eq!(nsswitch("hosts:files").unwrap(), "hosts: files dns\n");
        assert_eq!(nsswitch("# hosts: resolve\nhosts:\tfiles  dns\n"), None);
        assert_eq!(nsswitch(""), None);
    }

    #[test]
    fn the_host_name_is_an_address_inside() {
        assert_eq!(hosts("127.0.1.1 m1.example M1\r\n", "m1"), None);
        assert_eq!(
            hosts("::1 localhost # m1\n", "m1").unwrap(),
            "240.0.0.2 m1\n::1 localhost\n"
        );
        assert_eq!(
            hosts("10.0.0.1 m1.example m1\n127.0.1.1 m1", "m1").unwrap(),
            "240.0.0.2 m1\n10.0.0.1 m1.example\n"
        );
    }

    #[test]
    fn services_are_searched_first() {
        let edit = |text, host_name| resolv_conf(text, "shop.skein", host_name);
        assert_eq!(
            edit("domain a\nsearch\tb c\r\noptions rotate", "m1.d").unwrap(),
            "options rotate\nsearch shop.skein b c\n"
        );
        assert_eq!(edit("", "m1.d").unwrap(), "search shop.skein d\n");
        assert_eq!(edit("# search a\n", "m1"), None);
    }

    proptest! {
        #[test]
        fn one_edit_is_enough(text in r"(hosts:|files|dns|resolve|é|[\[\]# \r\n]){0,20}") {
            prop_assert_eq!(nsswitch(&text).and_then(|edited| nsswitch(&edited)), None);
        }
    }
}
