//! Selects one config resource on the command line.

use std::str::FromStr;

use cli_base::client::options::duration;
use cli_base::client::session::Session;
use cli_base::error::CommandError;
use control_api::v1;
use proxy_config::{DEFAULT_NAMESPACE, Kind, ParseKindError, ResourceId};

/// A resource given as `Cluster api`, or as `Cluster/api` like in error messages.
#[derive(Debug, clap::Args)]
pub(crate) struct Selector {
    /// Resource kind (Listener, VirtualHost, Cluster, Service, Authorization, Segment, Secret,
    /// Settings, Plugin, Defaults, KeyPolicy or RolloutPolicy; case-insensitive), or KIND/NAME
    pub(crate) kind: Label,
    /// Resource name
    pub(crate) name: Option<String>,
}

impl Selector {
    pub(crate) fn reference(self, session: &Session) -> Result<v1::ResourceRef, CommandError> {
        let Label { kind, path } = self.kind;
        if let (Some(_), Some(name)) = (&path, &self.name)
            && duration(name).is_ok()
        {
            return Err(CommandError::usage(format!(
                "`{name}` was read as a second name; to wait that long, write --wait={name}"
            )));
        }
        let Some(path) = self.name.xor(path) else {
            return Err(CommandError::usage(format!(
                "expected exactly one name, as in `{kind} api` or `{kind}/api`; run `skein \
                 config list {kind}` to see all"
            )));
        };
        let (namespace, name) = match path.split_once('/') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, &*path),
        };
        let requested = session.namespace();
        if let (Some(namespace), Some(requested)) = (namespace, requested)
            && namespace != requested
        {
            return Err(CommandError::usage(format!(
                "{kind}/{path} conflicts with `--namespace {requested}`; specify the namespace \
                 only once"
            )));
        }
        Ok(v1::ResourceRef {
            kind: kind.to_string(),
            namespace: namespace
                .or(requested)
                .unwrap_or(DEFAULT_NAMESPACE)
                .to_owned(),
            name: name.to_owned(),
        })
    }
}

/// Identifies a resource in a request.
pub(crate) fn reference_to(id: &ResourceId) -> v1::ResourceRef {
    v1::ResourceRef {
        kind: id.kind.to_string(),
        namespace: id.name.namespace.to_string(),
        name: id.name.name.to_string(),
    }
}

/// `Cluster`, `Cluster/api` or `Cluster/team/api`.
#[derive(Debug, Clone)]
pub(crate) struct Label {
    pub(crate) kind: Kind,
    /// `name` or `namespace/name`.
    pub(crate) path: Option<String>,
}

impl FromStr for Label {
    type Err = ParseKindError;

    fn from_str(text: &str) -> Result<Self, ParseKindError> {
        let (kind, path) = match text.split_once('/') {
            Some((kind, path)) => (kind, Some(path.to_owned())),
            None => (text, None),
        };
        Ok(Self {
            kind: kind.parse()?,
            path,
        })
    }
}
