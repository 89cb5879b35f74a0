//! Compiled Settings: their version, and the values that apply on one node.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::on_change::OnChange;
use super::template::TemplatePart;
use super::value::SettingSpec;
use super::{SettingsSpec, env_from};
use crate::kind::context::CompileContext;
use crate::value::name::ResourceName;
use crate::value::secret::SecretValueSource;
use crate::value::selector::{NodeSelector, TargetNode};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_HEALTHY_TIME: Duration = Duration::from_secs(5);

/// The settings of a Service's instances on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The name of the resource.
    pub name: ResourceName,
    /// The Service.
    pub service: ResourceName,
    /// Eight hex digits that identify the spec and the Secret values that it uses. They are the
    /// same on every node, whichever overrides apply there.
    pub version: Arc<str>,
    /// The environment variables.
    pub env: BTreeMap<String, SettingValue>,
    /// The files, by relative path.
    pub files: BTreeMap<String, SettingValue>,
    /// What a change does to running instances.
    pub on_change: OnChange,
    /// How long an instance may take to become healthy with these settings.
    pub start_timeout: Duration,
    /// How long it must then stay healthy.
    pub min_healthy_time: Duration,
    /// Whether it may return to earlier settings after that time.
    pub falls_back: bool,
}

/// The value of a variable, or the content of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingValue {
    /// The text itself.
    Text(Arc<str>),
    /// A value of a Secret, still sealed.
    Secret(SecretValueSource),
    /// Text and sealed values, to be joined.
    Template(Vec<TemplatePart<SecretValueSource>>),
}

impl SettingValue {
    pub(super) fn new(spec: &SettingSpec, context: &CompileContext<'_>) -> Option<Self> {
        Some(match spec {
            SettingSpec::Text(text) => Self::Text(text.clone()),
            SettingSpec::Secret(secret) => Self::Secret(secret.resolve(context)?),
            SettingSpec::Template { template } => {
                let parts = template.parts.iter().map(|part| match part {
                    TemplatePart::Text(text) => Some(TemplatePart::Text(text.clone())),
                    TemplatePart::Secret(secret, encoding) => {
                        Some(TemplatePart::Secret(secret.resolve(context)?, *encoding))
                    }
                });
                Self::Template(parts.collect::<Option<_>>()?)
            }
        })
    }

    /// The most bytes that the opened value can have.
    pub(super) fn max_len(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Secret(secret) => secret.len(),
            Self::Template(parts) => {
                let sizes = parts.iter().map(|part| match part {
                    TemplatePart::Text(text) => text.len(),
                    TemplatePart::Secret(secret, encoding) => encoding.max_len(secret.len()),
                });
                sizes.sum()
            }
        }
    }

    /// The text with a fingerprint in place of each secret value, to compare without a data key.
    pub fn redacted(&self) -> Cow<'_, str> {
        match self {
            Self::Text(text) => Cow::Borrowed(&**text),
            Self::Secret(secret) => Cow::Borrowed(secret.fingerprint()),
            Self::Template(parts) => {
                let texts = parts.iter().map(|part| match part {
                    TemplatePart::Text(text) => text.to_string(),
                    TemplatePart::Secret(secret, encoding) => {
                        format!("{}|{encoding:?}", secret.fingerprint())
                    }
                });
                Cow::Owned(texts.collect::<String>())
            }
        }
    }
}

/// The settings of all nodes.
#[derive(Debug)]
pub(crate) struct MeshSettings {
    base: Settings,
    overrides: Vec<Override>,
}

#[derive(Debug)]
struct Override {
    nodes: NodeSelector,
    env: BTreeMap<String, SettingValue>,
    files: BTreeMap<String, SettingValue>,
}

impl MeshSettings {
    pub(super) fn new(spec: &SettingsSpec, context: &CompileContext<'_>) -> Option<Self> {
        let overrides = spec.overrides.iter().map(|it| {
            Some(Override {
                nodes: it.nodes.clone(),
                env: resolve(&it.env, context)?,
                files: resolve(&it.files, context)?,
            })
        });
        let mut env = resolve(&spec.env, context)?;
        for (name, secret) in env_from::variables(spec, context)? {
            env.insert(name, SettingValue::Secret(secret));
        }
        Some(Self {
            overrides: overrides.collect::<Option<_>>()?,
            base: Settings {
                name: context.resource.name(),
                service: context.resource.settings_service()?,
                version: version(spec, context)?,
                env,
                files: resolve(&spec.files, context)?,
                on_change: spec.on_change,
                start_timeout: spec.start_timeout.map_or(START_TIMEOUT, |it| it.0),
                min_healthy_time: spec.min_healthy_time.map_or(MIN_HEALTHY_TIME, |it| it.0),
                falls_back: spec.fall_back.unwrap_or(true),
            },
        })
    }

    pub(crate) fn version(&self) -> &str {
        &self.base.version
    }

    pub(crate) fn for_node(&self, node: &TargetNode) -> Settings {
        let mut settings = self.base.clone();
        for selected in self.overrides.iter().filter(|it| it.nodes.selects(node)) {
            settings.env.extend(selected.env.clone());
            settings.files.extend(selected.files.clone());
        }
        settings
    }
}

fn resolve(
    values: &BTreeMap<String, SettingSpec>,
    context: &CompileContext<'_>,
) -> Option<BTreeMap<String, SettingValue>> {
    let resolved = values
        .iter()
        .map(|(name, value)| Some((name.clone(), SettingValue::new(value, context)?)));
    resolved.collect()
}

/// Nodes of different releases must agree on this digest.
fn version(spec: &SettingsSpec, context: &CompileContext<'_>) -> Option<Arc<str>> {
    let mut json = serde_json::to_value(spec).expect("every field has a JSON form");
    // Schemas that differ only in the order of their keywords are equal.
    json.sort_all_objects();
    let mut digest = Sha256::new_with_prefix(json.to_string());
    for secret in spec.entries().flat_map(|it| it.value.secrets()) {
        digest.update(secret.resolve(context)?.fingerprint());
    }
    for (name, secret) in env_from::variables(spec, context)? {
        digest.update(format!("\n{name}={}", secret.fingerprint()));
    }
    let digest = digest.finalize();
    let start = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    Some(format!("{start:08x}").into())
}
