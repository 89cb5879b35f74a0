//! One resource, as a command line names it.
//!
//! Owns the ways to write it. Never asks whether there is such a one.

use std::str::FromStr;

use control_api::v1;
use proxy_config::{DEFAULT_NAMESPACE, Kind, ParseKindError};

use crate::client::session::Session;
use crate::error::CommandError;

/// Names one resource: `Cluster api`, or as errors do, `Cluster/api`.
#[derive(Debug, clap::Args)]
pub(super) struct Selector {
    /// The kind: Listener, VirtualHost, Cluster, Secret or Defaults, in any case; or kind and name at once, as in
    /// Cluster/api
    kind: Label,
    /// The name
    name: Option<String>,
}

impl Selector {
    pub(super) fn reference(self, session: &Session) -> Result<v1::ResourceRef, CommandError> {
        let Label { kind, path } = self.kind;
        let Some(path) = self.name.xor(path) else {
            return Err(CommandError::usage(format!(
                "name one {kind}, as in `{kind} api` or `{kind}/api`; `skein config list {kind}` shows all"
            )));
        };
        let (namespace, name) = match path.split_once('/') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, &*path),
        };
        let requested = session.namespace();
        if let (Some(namespace), Some(asked)) = (namespace, requested)
            && namespace != asked
        {
            return Err(CommandError::usage(format!(
                "{kind}/{path} is not in the namespace {asked} of `--namespace`; leave one of them out"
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

/// `Cluster`, `Cluster/api` or `Cluster/team/api`.
#[derive(Debug, Clone)]
struct Label {
    kind: Kind,
    /// What follows the kind.
    path: Option<String>,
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
