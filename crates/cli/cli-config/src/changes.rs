//! The effect of a config change on each resource, as a line, a YAML diff or JSON.

use std::io::{self, Write};

use bytes::Bytes;
use cli_base::error::{CommandError, DiagnosticLine};
use cli_base::output::TextWriter;
use control_api::v1;
use line_diff::changed_lines;
use proxy_config::ResourceId;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::manifest;

/// The effect of a change on one resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    Created,
    Changed,
    Unchanged,
    Deleted,
    /// A Secret that the caller may not write, and that can differ only in its values.
    #[serde(rename = "not_compared")]
    NotCompared,
}

impl From<v1::Action> for Action {
    fn from(action: v1::Action) -> Self {
        match action {
            v1::Action::Created => Self::Created,
            v1::Action::Changed => Self::Changed,
            v1::Action::Deleted => Self::Deleted,
            v1::Action::Unchanged => Self::Unchanged,
            v1::Action::Unspecified => Self::NotCompared,
        }
    }
}

impl Action {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Changed => "changed",
            Self::Unchanged => "unchanged",
            Self::Deleted => "deleted",
            Self::NotCompared => "not compared",
        }
    }
}

/// The change to one resource.
#[derive(Debug, Serialize)]
pub(crate) struct Change {
    kind: String,
    namespace: String,
    name: String,
    action: Action,
    before: Option<Version>,
    after: Option<Version>,
}

/// A resource as valid JSON. Most reports show only its name, so it is decoded on demand.
#[derive(Debug)]
struct Version(Bytes);

/// The number of resources per action.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Summary {
    created: usize,
    changed: usize,
    unchanged: usize,
    pub(crate) deleted: usize,
    #[serde(skip_serializing_if = "is_zero")]
    not_compared: usize,
}

impl Version {
    fn new(json: Bytes) -> Result<Self, CommandError> {
        manifest::decode::<IgnoredAny>(&json).map(|_| Self(json))
    }

    /// The default if the resource does not have the fields of `T`.
    fn decode<T: DeserializeOwned + Default>(&self) -> T {
        manifest::decode(&self.0).unwrap_or_default()
    }
}

impl Serialize for Version {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.decode::<Value>().serialize(serializer)
    }
}

impl Change {
    /// The resource before and after, as far as it exists. `T` selects the fields.
    pub(crate) fn versions<T: DeserializeOwned + Default>(&self) -> impl Iterator<Item = T> {
        self.before.iter().chain(&self.after).map(Version::decode)
    }

    /// Compares two versions in canonical JSON; `None` means that the resource does not exist.
    pub(crate) fn between(
        resource: v1::ResourceRef,
        before: Option<&[u8]>,
        after: Option<&[u8]>,
    ) -> Result<Self, CommandError> {
        let action = match (before, after) {
            (None, _) => Action::Created,
            (Some(_), None) => Action::Deleted,
            (Some(before), Some(after)) if before == after => Action::Unchanged,
            (Some(_), Some(_)) => Action::Changed,
        };
        let version = |json: &[u8]| Version::new(Bytes::copy_from_slice(json));
        Ok(Self {
            before: before.map(version).transpose()?,
            after: after.map(version).transpose()?,
            kind: resource.kind,
            namespace: resource.namespace,
            name: resource.name,
            action,
        })
    }

    /// Converts a change reported by the leader.
    fn from_proto(change: v1::Change) -> Result<Self, CommandError> {
        let present = |json: Bytes| (!json.is_empty()).then(|| Version::new(json)).transpose();
        let action = change.action().into();
        let resource = change.resource.unwrap_or_default();
        Ok(Self {
            before: present(change.before)?,
            after: present(change.after)?,
            kind: resource.kind,
            namespace: resource.namespace,
            name: resource.name,
            action,
        })
    }

    /// Converts all changes of a response.
    pub(crate) fn all_from_proto(changes: Vec<v1::Change>) -> Result<Vec<Self>, CommandError> {
        changes.into_iter().map(Self::from_proto).collect()
    }

    /// Whether the resource is created, changed or deleted.
    pub(crate) fn has_effect(&self) -> bool {
        !matches!(self.action, Action::Unchanged | Action::NotCompared)
    }

    /// Whether it deletes this resource.
    pub(crate) fn deletes(&self, id: &ResourceId) -> bool {
        self.action == Action::Deleted
            && self.kind == id.kind.as_str()
            && (&*self.namespace, &*self.name) == (&*id.name.namespace, &*id.name.name)
    }

    /// The namespace on which it can have an effect; `None` for all.
    pub(crate) fn scope(&self) -> Option<&str> {
        (!["Defaults", "Plugin"].contains(&&*self.kind)).then_some(&self.namespace)
    }

    fn label(&self) -> String {
        manifest::label(&self.kind, &self.namespace, &self.name)
    }

    /// Writes the action and the resource on one line.
    pub(crate) fn write_line(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{:9}  {}", self.action.as_str(), self.label())
    }

    /// Writes that line, followed by a diff of the resource's YAML.
    pub(crate) fn write_diff(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        self.write_line(out)?;
        let by_line = |version: &Version| {
            let mut value: Value = version.decode();
            proxy_config::settings::split_escaped_lines(&mut value);
            manifest::yaml(&value)
        };
        let yaml = |version: &Option<Version>| version.as_ref().map(by_line).unwrap_or_default();
        for line in changed_lines(&yaml(&self.before), &yaml(&self.after)) {
            out.diff_line("    ", &line)?;
        }
        Ok(())
    }
}

impl Summary {
    /// Counts `changes`.
    pub(crate) fn count(changes: &[Change]) -> Self {
        let mut summary = Self::default();
        for change in changes {
            *match change.action {
                Action::Created => &mut summary.created,
                Action::Changed => &mut summary.changed,
                Action::Unchanged => &mut summary.unchanged,
                Action::Deleted => &mut summary.deleted,
                Action::NotCompared => &mut summary.not_compared,
            } += 1;
        }
        summary
    }

    /// Formats the nonzero counts: `1 created, 2 changed`.
    pub(crate) fn line(&self) -> String {
        let counts = [
            (self.created, Action::Created),
            (self.changed, Action::Changed),
            (self.unchanged, Action::Unchanged),
            (self.deleted, Action::Deleted),
            (self.not_compared, Action::NotCompared),
        ];
        let parts = counts.iter().filter(|(count, _)| *count > 0);
        let parts: Vec<_> = parts
            .map(|(count, action)| format!("{count} {}", action.as_str()))
            .collect();
        if parts.is_empty() {
            "nothing to change".to_owned()
        } else {
            parts.join(", ")
        }
    }
}

/// A warning for each deleted Settings whose Service remains.
pub(crate) fn deleted_settings_warnings(changes: &[Change]) -> Vec<DiagnosticLine> {
    let deleted = || changes.iter().filter(|it| it.action == Action::Deleted);
    let mut warnings = Vec::new();
    for settings in deleted().filter(|it| it.kind == "Settings") {
        let before = settings.versions::<Value>().next().unwrap_or_default();
        let service = before["service"].as_str().unwrap_or(&settings.name);
        let is_gone = deleted().any(|it| {
            it.kind == "Service" && it.namespace == settings.namespace && it.name == service
        });
        if !is_gone {
            let label = settings.label();
            warnings.push(DiagnosticLine::from_text(format!(
                "{label}: the instances of {service} lose all of these variables and files, and by \
                 default restart without them; to restore them, apply the Settings again"
            )));
        }
    }
    warnings
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn resource(namespace: &str) -> v1::ResourceRef {
        v1::ResourceRef {
            kind: "Cluster".into(),
            namespace: namespace.into(),
            name: "api".into(),
        }
    }

    const OLD: &[u8] =
        br#"{"schema":1,"kind":"Cluster","namespace":"default","name":"api","balance":"random"}"#;
    const NEW: &[u8] =
        br#"{"schema":1,"kind":"Cluster","namespace":"default","name":"api","balance":"ip_hash"}"#;

    fn diff_text(change: &Change) -> String {
        let mut out = Vec::new();
        change
            .write_diff(&mut TextWriter::new(&mut out, None))
            .unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_changed_resource_shows_its_changed_lines() {
        let change = Change::between(resource("default"), Some(OLD), Some(NEW)).unwrap();
        let expected = "changed    Cluster/api
      kind: Cluster
      name: api
    - balance: random
    + balance: ip_hash
";
        assert_eq!(diff_text(&change), expected);
        let fields = serde_json::to_value(&change).unwrap();
        assert_eq!(fields["action"], "changed");
        assert_eq!(
            (&fields["namespace"], &fields["name"]),
            (&json!("default"), &json!("api"))
        );
        assert_eq!(
            (&fields["before"]["balance"], &fields["after"]["balance"]),
            (&json!("random"), &json!("ip_hash"))
        );
    }

    #[test]
    fn the_action_follows_from_before_and_after() {
        let action = |before, after| {
            Change::between(resource("default"), before, after)
                .unwrap()
                .action
        };
        assert_eq!(action(None, Some(NEW)), Action::Created);
        assert_eq!(action(Some(OLD), Some(OLD)), Action::Unchanged);
        assert_eq!(action(Some(OLD), None), Action::Deleted);
    }

    #[test]
    fn a_change_reported_by_the_leader_renders_the_same() {
        let proto = v1::Change {
            resource: Some(resource("team")),
            action: v1::Action::Deleted.into(),
            before: OLD.into(),
            after: Bytes::new(),
        };
        let change = Change::from_proto(proto).unwrap();
        assert!(
            diff_text(&change).starts_with("deleted    Cluster/team/api\n    - kind: Cluster\n")
        );
        assert_eq!(serde_json::to_value(&change).unwrap()["after"], json!(null));
    }

    #[test]
    fn deleting_settings_gives_a_warning_unless_their_service_goes_too() {
        let deletion = |kind: &str| {
            let reference = v1::ResourceRef {
                kind: kind.into(),
                ..resource("default")
            };
            let json = r#"{"service":"api"}"#;
            Change::between(reference, Some(json.as_bytes()), None).unwrap()
        };
        let warnings = deleted_settings_warnings(&[deletion("Cluster"), deletion("Settings")]);
        assert_eq!(warnings.len(), 1);
        let text = &warnings[0].text;
        assert!(
            text.starts_with("Settings/api: the instances of api lose"),
            "{text}"
        );
        let both = [deletion("Service"), deletion("Settings")];
        assert!(deleted_settings_warnings(&both).is_empty());
    }

    #[test]
    fn the_summary_omits_zero_counts() {
        let change = |before, after| Change::between(resource("default"), before, after).unwrap();
        let changes = [
            change(None, Some(NEW)),
            change(Some(OLD), Some(NEW)),
            change(Some(OLD), Some(NEW)),
        ];
        assert_eq!(Summary::count(&changes).line(), "1 created, 2 changed");
        assert_eq!(Summary::default().line(), "nothing to change");
    }
}
