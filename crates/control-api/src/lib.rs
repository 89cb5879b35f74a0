//! Skein's control API (`skein.v1`): applying config and inspecting the mesh.
//!
//! Contains the messages, clients and server traits generated from `proto/`, and the constants
//! that both sides share. The node implements the services, and the CLI calls them.
//!
//! Skein's Rust API is what `docs/store/from-code.md` shows, with the types that those calls need.
//! Everything else in this crate is internal, and may change in any release.

mod tolerance;

pub use importing::change;
pub use model::reason::VOTER_WARNING;
pub use tolerance::{
    LOST_LOG_WARNING, REMOVED_WARNING, failure_tolerance, has_lost_log, is_from_removed_server,
    is_working_voter, voter_problem,
};

/// Declares a module with the generated messages, clients and servers of one package.
macro_rules! package {
    ($(#[$doc:meta])* $name:ident, $file:literal) => {
        $(#[$doc])*
        // Generated code keeps its generator's style.
        #[allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
        #[allow(clippy::all, clippy::use_self, clippy::or_fun_call, clippy::too_many_lines)]
        pub mod $name {
            include!($file);
        }
    };
}

package! {
    /// Config and mesh status. The fields are documented in `proto/control.proto`.
    v1, "generated/skein.v1.rs"
}
package! {
    /// Tokens, identities and the built-in CA: `proto/identity.proto`.
    identity, "generated/skein.identity.v1.rs"
}
package! {
    /// The stream from servers to agents: `proto/agent.proto`.
    agent, "generated/skein.agent.v1.rs"
}
package! {
    /// Automatic certificates: `proto/certificate.proto`.
    certificate, "generated/skein.certificate.v1.rs"
}
package! {
    /// The keys for a complete backup: `proto/backup.proto`.
    backup, "generated/skein.backup.v1.rs"
}
/// Packages that import `skein.v1`, which generated code finds at `super::super::v1`.
mod importing {
    package! {
        /// Config history and roll-outs: `proto/change.proto`.
        change, "generated/skein.change.v1.rs"
    }
}
package! {
    /// Reports of nodes, and the views that merge them: `proto/report.proto`.
    report, "generated/skein.report.v1.rs"
}
package! {
    /// Certificates and instances of services: `proto/service.proto`.
    service, "generated/skein.service.v1.rs"
}
package! {
    /// Connections from logins to Services: `proto/forward.proto`.
    forward, "generated/skein.forward.v1.rs"
}

/// The prefix of the error message for a rejected config. The resource, path, error and remedy
/// follow.
pub const REFUSAL_PREFIX: &str = "skein: config refused: ";

/// The metadata of `Proposals.Submit` that names the accepted rows, as a JSON array of ids.
pub const ACCEPT_KEY: &str = "skein-accept";

/// The metadata of `Certificates.Renew` that makes it only retry a failed order, and only if the
/// CA's rate limits allow that. Its value is ignored.
pub const WITHIN_LIMITS_KEY: &str = "skein-within-limits";

/// The metadata of `Namespaces.Contend` that queues the caller. The request has the id of a lease,
/// which holds the position, and the response the number of callers ahead. Both are decimal. A node
/// older than 0.5 ignores it.
pub const QUEUE_KEY: &str = "skein-queue";

/// The maximum size of a request or response, in bytes. A larger request fails with `OUT_OF_RANGE`
/// before it is read. Set it on clients and servers, whose default of 4 MiB is smaller.
pub const MESSAGE_BYTES_MAX: usize = 32 << 20;

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::v1;

    #[test]
    fn ignores_unknown_fields_from_a_newer_node() {
        let response = v1::ApplyResponse {
            config_revision: 7,
            revision: 42,
            changes: Vec::new(),
        };
        let mut bytes = response.encode_to_vec();
        // Field 99, a varint, as a later version might add.
        bytes.extend([0x98, 0x06, 0x01]);
        assert_eq!(v1::ApplyResponse::decode(&bytes[..]), Ok(response));
    }

    #[test]
    fn an_unknown_state_decodes_as_unspecified() {
        let node = v1::NodeStatus {
            state: 77,
            ..Default::default()
        };
        assert_eq!(node.state(), v1::ConfigState::Unspecified);
    }
}
