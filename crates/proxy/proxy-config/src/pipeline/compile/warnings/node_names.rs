//! Finds the upstreams of a team that have the name of a node.
//!
//! Admission cannot know where a name leads, so the node refuses the connection instead. A node's name
//! is usually that of its machine, which is reason enough for a warning.

use proxy_syntax::Diagnostic;

use super::selectors::KnownNode;
use crate::kind::resource::Resource;
use crate::pipeline::upstreams::upstreams;
use crate::policy::grant::{GrantSpec, socket_addresses};
use crate::value::address::Address;
use crate::value::dns_name::DnsName;

pub(super) fn ungranted(
    resource: &Resource,
    grant: &GrantSpec,
    nodes: &[KnownNode],
) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for upstream in upstreams(resource) {
        let Some(Address::Name(name @ DnsName::Host { port, .. })) = &upstream.address else {
            continue;
        };
        let (host, namespace) = (name.hostname(), resource.namespace());
        let connects_to_itself = |node: &KnownNode| {
            node.name.as_str().eq_ignore_ascii_case(host)
                && (resource.nodes()).is_none_or(|it| it.matches(&node.name, &node.labels))
        };
        // The name may resolve to any granted address.
        let mut granted = grant.node_upstreams.iter().flat_map(socket_addresses);
        if upstream.local_address().is_none()
            && !granted.any(|it| it.port() == *port)
            && nodes.iter().any(connects_to_itself)
        {
            let text = format!(
                "`{host}` is the name of a node, which refuses to connect to its own machine for \
                 the namespace `{namespace}`; ask an administrator to add that machine's IP \
                 address and the port {port} to `node_upstreams` in the Defaults"
            );
            warnings.push(resource.diagnostic(&upstream.path, &text));
        }
    }
    warnings
}
