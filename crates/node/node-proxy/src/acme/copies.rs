//! Keeps a wildcard's key from agents and xDS clients that serve only a host that it once covered.

use std::cell::OnceCell;

use node_trust::records::Record;
use proxy_config::Compiled;
use proxy_config::compiled::{CertificateId, managed_certificates};

use crate::acme::plan::Needed;
use crate::acme::record::ISSUED;

/// Decides which copies of wildcard certificates one recipient gets.
pub struct CopyFilter<'a> {
    recipient: &'a Compiled,
    /// Needed only between the change that uncovers a host and its own order.
    in_use: OnceCell<Needed>,
}

impl<'a> CopyFilter<'a> {
    /// `recipient` must be compiled from the whole config.
    pub fn new(recipient: &'a Compiled) -> Self {
        Self {
            recipient,
            in_use: OnceCell::new(),
        }
    }

    /// Whether the record is a copy of a wildcard that only other nodes serve. A copy of one that
    /// was removed passes, because all its hosts would otherwise fail until their orders end.
    pub fn withholds(&self, key: &str, record: &Record) -> bool {
        let copy = ISSUED
            .split(key)
            .filter(|_| record.value["is_copy"] == true);
        let Some((issuer, host)) = copy else {
            return false;
        };
        let wildcard = CertificateId {
            issuer: issuer.into(),
            host: format!("*{}", host.trim_start_matches(|it: char| it != '.')).into(),
        };
        let in_use = || managed_certificates(self.recipient.applied());
        !self
            .recipient
            .config
            .needs_certificate(issuer, &wildcard.host)
            && self.in_use.get_or_init(in_use).contains_key(&wildcard)
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::TargetNode;
    use proxy_config::{ConfigSet, compile, parse_documents};

    use super::*;

    #[test]
    fn a_copy_goes_only_to_the_nodes_of_its_wildcard() {
        let target = TargetNode {
            node: "n1".parse().unwrap(),
            labels: Default::default(),
            proxy_ip: [127, 0, 0, 1].into(),
        };
        for (domain, node, is_copy, expected) in [
            ("*.a.test", "n2", true, true),
            ("*.a.test", "n2", false, false),
            ("*.a.test", "n1", true, false),
            ("*.b.test", "n2", true, false),
        ] {
            let yaml = format!(
                "{{kind: Listener, name: l, bind: ':443', protocol: http, tls: internal}}\n---\n\
                 {{kind: VirtualHost, name: v, domains: ['{domain}'], nodes: [{node}], \
                 routes: [respond: {{status: 200}}]}}"
            );
            let set = ConfigSet::from_iter(parse_documents("in", &yaml).unwrap());
            let compiled = compile(&set, &target, None, Default::default());
            let record = Record {
                revision: 0,
                value: serde_json::json!({"is_copy": is_copy}),
                secret: None,
            };
            let key = "certificates/issued/internal/x.a.test";
            let is_withheld = CopyFilter::new(&compiled).withholds(key, &record);
            assert_eq!(is_withheld, expected, "{domain} on {node}");
        }
    }
}
