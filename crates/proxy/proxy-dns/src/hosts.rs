//! The hosts file, in the format of hosts(5).

use std::collections::HashMap;
use std::net::IpAddr;

use hickory_proto::rr::Name;

use crate::settings::absolute_name;

/// The addresses of each name and alias. Names are compared without regard to case.
#[derive(Debug)]
pub(crate) struct Hosts(HashMap<Name, Vec<IpAddr>>);

impl Hosts {
    /// Skips invalid addresses and names, as glibc does.
    pub(crate) fn parse(text: &str) -> Self {
        let mut hosts: HashMap<Name, Vec<IpAddr>> = HashMap::new();
        for line in text.trim_start_matches('\u{feff}').lines() {
            let content = line.split('#').next().unwrap_or_default();
            let mut words = content.split_whitespace();
            let Some(Ok(address)) = words.next().map(str::parse::<IpAddr>) else {
                continue;
            };
            for name in words.filter_map(absolute_name) {
                hosts.entry(name).or_default().push(address);
            }
        }
        Self(hosts)
    }

    /// The addresses of a fully qualified name, in the order of the file.
    pub(crate) fn addresses(&self, name: &Name) -> &[IpAddr] {
        self.0.get(name).map(Vec::as_slice).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_aliases_and_repeated_names_and_skips_the_rest() {
        let hosts = Hosts::parse(
            "\u{feff}10.0.0.1\tAPI.test a..b my_api # old\r\n\n\
             # 10.0.0.2 api.test\n10.0.0.256 api.test\n10.0.0.3\n  ::1 api.test.",
        );
        for (name, expected) in [
            ("api.TEST", "[10.0.0.1, ::1]"),
            ("my_api", "[10.0.0.1]"),
            ("old", "[]"),
        ] {
            let found = hosts.addresses(&absolute_name(name).unwrap());
            assert_eq!(format!("{found:?}"), expected, "{name}");
        }
    }
}
