//! The namespaces whose traffic, events and certificates a caller may see.

use std::collections::BTreeMap;

use mesh_report::scope::Scope;
use model::CONFIG_PREFIX;
use proxy_config::analysis::domains;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Image, KeyRange};
use store_server::{auth_error, caller_of};
use tonic::{Request, Status};

use crate::cache::ConfigCache;
use crate::history::Access;

/// Returns the caller if it is a team, which may read only a part of the config. Fails if it may
/// read none, or if `is_allowed` refuses the request of a team.
pub fn team<T>(
    image: &Image,
    request: &Request<T>,
    is_allowed: impl FnOnce(&Access<'_>) -> bool,
) -> Result<Option<Caller>, Status> {
    let (caller, config) = (caller_of(request), KeyRange::prefix(CONFIG_PREFIX));
    let Err(denial) = image.auth().check_read(&caller, &config) else {
        return Ok(None);
    };
    let access = Access::new(image, &caller);
    if access.check_reader().is_ok() && is_allowed(&access) {
        return Ok(Some(caller));
    }
    Err(Proposed::No.mark(auth_error(denial)))
}

/// What `team` may read in `image`. Takes time proportional to the config.
pub fn of(team: &Caller, image: &Image, config: &ConfigCache) -> Scope {
    let (access, config) = (
        Access::new(image, team),
        config.at_least(image).checked.clone(),
    );
    let (mut scope, mut readable) = (Scope::default(), BTreeMap::new());
    for resource in config.resources().resources() {
        let namespace = &**resource.namespace();
        let is_readable = readable.entry(namespace);
        if *is_readable.or_insert_with(|| access.may_read_namespace(namespace)) {
            scope.namespaces.insert(namespace.to_owned());
            let domains = domains(resource).iter().map(|it| it.domain.to_string());
            scope.domains.extend(domains);
        }
    }
    scope
}
