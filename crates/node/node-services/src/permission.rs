//! Decides whether a user on a node may run a Service. Issuance and registration both ask this.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use control_api::service as api;
use mesh_identity::{IdentityRecord, Profile, Role};
use model::NodeName;
use nix::unistd::{Uid, User};
use proxy_config::compiled::{CompiledConfig, ResourceName, Service, TargetNode, UnixUser};
use proxy_config::resource::{NodeSelector, Spec};
use proxy_config::{ConfigSet, Kind, ResourceId};
use tls::service::ServiceId;

/// A Unix user of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalUser {
    pub(crate) uid: u32,
    pub name: Option<String>,
    /// Whether the node itself runs as this user.
    pub(crate) runs_node: bool,
}

/// A node that asks to run a Service, with the labels that count for that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) name: NodeName,
    pub(crate) labels: BTreeMap<String, String>,
}

/// Why a Service may not run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("services need a mesh with the built-in CA; use `skein init` or `skein ca adopt`")]
    NoCa,
    #[error("there is no Service `{0}`; create it with `skein apply`")]
    UnknownService(ResourceName),
    #[error("the node {node} may not run the Service `{service}`; add it to the Service's `nodes`")]
    Node {
        service: ResourceName,
        node: NodeName,
    },
    #[error(
        "the Service `{service}` has Secrets or keys, which the agent {node} gets only if the \
         Service's `nodes` selects it; set that to a list of nodes, to labels, or to `all`"
    )]
    Confined {
        service: ResourceName,
        node: NodeName,
    },
    #[error(
        "the user {user} may not run the Service `{service}`; run it as {permitted}, or set the \
         Service's `user`"
    )]
    User {
        service: ResourceName,
        user: String,
        permitted: String,
    },
}

/// Checks this node against the config that it runs.
pub(crate) fn check(
    config: &CompiledConfig,
    name: &ResourceName,
    node: &Candidate,
    user: &LocalUser,
) -> Result<(), Refusal> {
    let service = check_peer(config, name, node)?;
    if service.is_confined {
        return Err(Refusal::Confined {
            service: name.clone(),
            node: node.name.clone(),
        });
    }
    check_user(name, service.user.as_ref(), user)
}

/// Checks any node against the config that this one runs. Only that node knows its user.
pub(crate) fn check_peer<'a>(
    config: &'a CompiledConfig,
    name: &ResourceName,
    node: &Candidate,
) -> Result<&'a Service, Refusal> {
    let service = config.services.get(name);
    let service = service.ok_or_else(|| Refusal::UnknownService(name.clone()))?;
    check_node(name, service.nodes.as_ref(), node)?;
    Ok(service)
}

/// Checks against the config in a server's store.
pub(crate) fn check_stored(
    config: &ConfigSet,
    name: &ResourceName,
    node: &Candidate,
    user: &LocalUser,
) -> Result<(), Refusal> {
    let id = ResourceId {
        kind: Kind::Service,
        name: name.clone(),
    };
    let resource = config.resource(&id).map(|it| (&it.metadata, &it.spec));
    let Some((metadata, Spec::Service(spec))) = resource else {
        return Err(Refusal::UnknownService(id.name));
    };
    check_node(name, metadata.nodes.as_ref(), node)?;
    check_user(name, spec.user.as_ref(), user)
}

/// The Service that `id` names, if any.
pub(crate) fn service_name(id: &ServiceId) -> Option<ResourceName> {
    match id {
        ServiceId::Service { namespace, name } => Some(ResourceName {
            namespace: Arc::clone(namespace),
            name: Arc::clone(name),
        }),
        ServiceId::Edge | ServiceId::Forward => None,
    }
}

fn check_node(
    service: &ResourceName,
    permitted: Option<&NodeSelector>,
    node: &Candidate,
) -> Result<(), Refusal> {
    if permitted.is_none_or(|nodes| nodes.matches(&node.name, &node.labels)) {
        return Ok(());
    }
    Err(Refusal::Node {
        service: service.clone(),
        node: node.name.clone(),
    })
}

/// Root is always permitted, since it can become any user.
fn check_user(
    service: &ResourceName,
    permitted: Option<&UnixUser>,
    user: &LocalUser,
) -> Result<(), Refusal> {
    let is_permitted = match permitted {
        None => user.runs_node,
        Some(UnixUser::Id(uid)) => user.uid == *uid,
        Some(UnixUser::Name(name)) => user.name.as_deref() == Some(&**name),
    };
    if is_permitted || user.uid == 0 {
        return Ok(());
    }
    Err(Refusal::User {
        service: service.clone(),
        user: user.to_string(),
        permitted: permitted.map_or_else(|| "root".to_owned(), ToString::to_string),
    })
}

impl LocalUser {
    /// Looks the user up, which can block on a directory service.
    pub fn of(uid: u32) -> Self {
        let entry = User::from_uid(Uid::from_raw(uid)).ok().flatten();
        Self {
            uid,
            name: entry.map(|entry| entry.name),
            runs_node: uid == Uid::effective().as_raw(),
        }
    }

    /// The user that may run every Service. It also stands for the config, which starts nothing but
    /// lists static instances.
    pub(crate) fn root() -> Self {
        Self {
            uid: 0,
            name: Some("root".to_owned()),
            runs_node: Uid::effective().is_root(),
        }
    }

    pub(crate) fn to_api(&self) -> api::User {
        api::User {
            uid: self.uid,
            name: self.name.clone().unwrap_or_default(),
            runs_node: self.runs_node,
        }
    }

    pub(crate) fn from_api(user: &api::User) -> Self {
        Self {
            uid: user.uid,
            name: Some(user.name.clone()).filter(|name| !name.is_empty()),
            runs_node: user.runs_node,
        }
    }
}

impl fmt::Display for LocalUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{} (uid {})", name.escape_debug(), self.uid),
            None => write!(f, "with uid {}", self.uid),
        }
    }
}

impl Candidate {
    /// The node behind a call, which has `declared` these labels.
    pub(crate) fn of_identity(
        record: &IdentityRecord,
        declared: &BTreeMap<String, String>,
    ) -> Self {
        Self::of_profile(&Profile::of(record, None), declared)
    }

    /// An agent's labels come from its token. A server is trusted, and sets its own with flags.
    pub(crate) fn of_profile(profile: &Profile, declared: &BTreeMap<String, String>) -> Self {
        Self {
            name: profile.name.clone(),
            labels: match profile.role {
                Role::Server => declared.clone(),
                _ => profile.labels.clone(),
            },
        }
    }
}

impl From<TargetNode> for Candidate {
    fn from(target: TargetNode) -> Self {
        Self {
            name: target.node,
            labels: target.labels,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_runs_as_its_user_or_as_root() {
        let service = ResourceName {
            namespace: "default".into(),
            name: "api".into(),
        };
        let user = |uid, name: &str, runs_node| {
            let name = name.to_owned();
            LocalUser::from_api(&api::User {
                uid,
                name,
                runs_node,
            })
        };
        let users = [
            LocalUser::root(),
            user(900, "skein", true),
            user(1000, "ann", false),
            user(1001, "", false),
        ];
        let permitted = |configured: Option<&str>| {
            let configured = configured.map(|it| it.parse::<UnixUser>().unwrap());
            users
                .each_ref()
                .map(|it| check_user(&service, configured.as_ref(), it).is_ok())
        };
        assert_eq!(permitted(None), [true, true, false, false]);
        assert_eq!(permitted(Some("ann")), [true, false, true, false]);
        assert_eq!(permitted(Some("1001")), [true, false, false, true]);
    }
}
