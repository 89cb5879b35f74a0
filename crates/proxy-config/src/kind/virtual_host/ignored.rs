//! Fields that have no effect where they stand, but that version 0.1 accepted.
//!
//! New writes are refused for them. A stored resource is never checked for them: it has to keep
//! loading after an upgrade.

use crate::diagnostic::Diagnostic;
use crate::resource::{Resource, Spec};

impl Resource {
    /// An error for each field that would be ignored. For resources that are about to be written.
    pub fn ignored_fields(&self) -> Vec<Diagnostic> {
        let Spec::VirtualHost(host) = &self.spec else {
            return Vec::new();
        };
        let mut errors = Vec::new();
        let routes = host.routes.iter().enumerate();
        for (index, route) in routes.filter(|(_, route)| route.to.is_none()) {
            for (field, is_set) in [
                ("grpc_timeout_max", route.grpc_timeout_max.is_some()),
                ("headers.request", route.headers.request.is_some()),
            ] {
                if is_set {
                    let path = format!("routes[{index}].{field}");
                    let text = "nothing is sent upstream; leave it out, or give `to`";
                    let error = Diagnostic::new(self.id().to_string(), path, text);
                    errors.push(error.at(self.location.clone()));
                }
            }
        }
        errors
    }
}
