//! The `Settings` kind: the environment variables and files of a Service's instances.

mod budget;
pub(crate) mod checker;
pub(crate) mod compiled;
mod content;
pub(crate) mod env_from;
pub(crate) mod format;
pub(crate) mod lines;
pub(crate) mod names;
pub(crate) mod on_change;
mod schema;
mod stack;
pub(crate) mod template;
pub(crate) mod value;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind, Spec};
use crate::kind::context::CompileContext;
use crate::kind::dependency::{Claim, ClaimKey, Dependency};
use crate::kind::resource::{Metadata, Resource, ResourceId};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::name::{Name, ResourceName};
use crate::value::selector::NodeSelector;
use crate::value::units::Time;
use compiled::{MeshSettings, SettingValue};
use env_from::EnvFromSpec;
use names::{VARIABLE_NAME_REMEDY, is_valid_file_name, is_valid_variable_name};
use on_change::OnChange;
use value::{FileSchema, SettingSpec};

/// The size of the names and values that one instance receives, including those from Secrets.
pub const SETTINGS_BYTES_MAX: usize = 1 << 20;
/// The number of variables of one Settings, including those that overrides add.
pub const VARIABLES_MAX: usize = 1000;
/// The number of files of one Settings, including those that overrides add.
pub const FILES_MAX: usize = 256;
const OVERRIDES_MAX: usize = 256;
const ENV_FROM_MAX: usize = 32;
/// The number of references in all templates of one Settings. A node decrypts a value for each.
const TEMPLATE_REFERENCES_MAX: usize = 4096;
/// The size of a name and its value. Linux starts no program that has a variable of 128 KiB.
const VARIABLE_BYTES_MAX: usize = 131_000;

/// The environment variables and files that the instances of a Service receive from `skein run` or
/// `skein docker`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SettingsSpec {
    /// The Service, in the same namespace. A Service has at most one Settings.
    ///
    /// Default: the name of this resource.
    // Parsing fills in the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Name>,
    /// Environment variables; at most 1000. Numbers and booleans are passed as they are written.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, SettingSpec>,
    /// Secrets whose values all become variables; at most 32. A later Secret wins over an earlier
    /// one, and `env` over all.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub env_from: Vec<EnvFromSpec>,
    /// Files, by their path below `$SKEIN_SETTINGS_DIR`; at most 256. They are delivered byte for
    /// byte. One whose name ends in `.json`, `.yaml`, `.yml` or `.toml` must parse, unless it comes
    /// from a Secret or is a template.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, SettingSpec>,
    /// The JSON Schema that a file must satisfy, by the file's path. It also applies to the file's
    /// overrides, and to each document of a YAML file.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub schemas: BTreeMap<String, FileSchema>,
    /// Files that are not parsed despite their names, such as templates or JSON with comments.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unchecked: Vec<String>,
    /// Variables and files that differ on some nodes; at most 256. A later override wins.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<OverrideSpec>,
    /// What a change does to running instances.
    ///
    /// Default: `restart`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_change: OnChange,
    /// How long an instance may take to become healthy with new settings, 1s to 1h.
    ///
    /// Default: `60s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_timeout: Option<Time>,
    /// How long it must then stay healthy before the next instance restarts; at most 1h.
    ///
    /// Default: `5s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_healthy_time: Option<Time>,
    /// Whether an instance that has been healthy with these settings returns to the previous ones
    /// if it keeps exiting. It never returns to a Secret value that they have replaced.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fall_back: Option<bool>,
}

/// Variables and files that are added or replaced on some nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OverrideSpec {
    /// The nodes.
    pub nodes: NodeSelector,
    /// Environment variables.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, SettingSpec>,
    /// Files. Each replaces the whole file of the same path.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, SettingSpec>,
}

/// One variable or file, of the resource itself or of an override.
pub(crate) struct Entry<'a> {
    override_index: Option<usize>,
    pub(crate) is_file: bool,
    pub(crate) name: &'a str,
    value: &'a SettingSpec,
}

impl Entry<'_> {
    pub(crate) fn is_template(&self) -> bool {
        matches!(self.value, SettingSpec::Template { .. })
    }

    pub(crate) fn path(&self) -> String {
        let field = if self.is_file { "files" } else { "env" };
        match self.override_index {
            Some(index) => format!("overrides[{index}].{field}.{}", self.name),
            None => format!("{field}.{}", self.name),
        }
    }

    fn validate(&self, files: &BTreeSet<&str>, at: Validator<'_>) {
        let text = match self.value {
            SettingSpec::Template { template } => &*template.text,
            other => other.text().unwrap_or_default(),
        };
        at.reject_if(
            text.contains("PRIVATE KEY-----"),
            "this contains a private key and is not secret; put it into a Secret's `values`, and \
             write `{ secret: NAME, key: KEY }`",
        );
        if !self.is_file {
            at.reject_if(
                !is_valid_variable_name(self.name),
                format_args!("invalid variable name; {VARIABLE_NAME_REMEDY}"),
            );
            at.reject_if(
                text.contains('\0'),
                "a variable cannot hold a NUL character; use a file",
            );
        } else if !is_valid_file_name(self.name) {
            at.reject(
                "invalid file name; use a relative path of at most 255 bytes, such as \
                 conf.d/app.toml, without `\\`, control characters, or a part that is `.` or \
                 starts with `..`",
            );
        } else if let Some(parent) = names::parents(self.name).find(|it| files.contains(it)) {
            at.reject(format_args!(
                "`{parent}` is both a file and a directory; rename one of them"
            ));
        }
    }
}

impl ResourceKind for SettingsSpec {
    const KIND: Kind = Kind::Settings;
    type Compiled = MeshSettings;

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        let Self {
            service: _,
            env: _,
            env_from,
            files: _,
            // These two are checked with the content of the files.
            schemas: _,
            unchecked: _,
            overrides,
            on_change: _,
            start_timeout,
            min_healthy_time,
            fall_back: _,
        } = self;
        at.field("nodes").reject_if(
            metadata.nodes.is_some(),
            "Settings apply wherever their Service runs; use `overrides` for some nodes",
        );
        let variables = self.entries().filter(|it| !it.is_file);
        let variables: BTreeSet<_> = variables.map(|it| it.name).collect();
        let files = self.file_names();
        at.field("env")
            .max_entries(variables.len(), VARIABLES_MAX, "move some into a file");
        at.field("files")
            .max_entries(files.len(), FILES_MAX, "merge some files");
        at.field("overrides")
            .max_entries(overrides.len(), OVERRIDES_MAX, "select nodes by label");
        at.field("env_from")
            .max_entries(env_from.len(), ENV_FROM_MAX, "merge some Secrets");
        let templates = self.entries().filter(Entry::is_template);
        at.reject_if(
            templates.flat_map(|it| it.value.secrets()).count() > TEMPLATE_REFERENCES_MAX,
            format_args!(
                "the templates have more than {TEMPLATE_REFERENCES_MAX} references; put whole \
                 files into a Secret"
            ),
        );
        for entry in self.entries() {
            entry.validate(&files, at.field(&entry.path()));
        }
        at.field("start_timeout").reject_if(
            start_timeout.is_some_and(|it| !(1000..=3_600_000).contains(&it.0.as_millis())),
            "out of range; set 1s to 1h",
        );
        at.field("min_healthy_time").reject_if(
            min_healthy_time.is_some_and(|it| it.0 > Duration::from_secs(3600)),
            "out of range; set 0s to 1h",
        );
    }

    fn references(&self, namespace: &Arc<str>) -> Vec<Dependency<'_>> {
        let service = self.service.iter().map(|name| Dependency {
            target: ResourceId {
                kind: Kind::Service,
                name: name.within(namespace),
            },
            written: name,
            path: "service".to_owned(),
            is_namespace_local: true,
            rules: Vec::new(),
        });
        let mut all: Vec<_> = service.collect();
        for entry in self.entries() {
            for secret in entry.value.secrets() {
                all.push(match entry.is_file {
                    true => secret.dependency(entry.path(), namespace),
                    false => secret.variable_dependency(entry.path(), namespace),
                });
            }
        }
        let sources = self.env_from.iter().enumerate();
        all.extend(sources.map(|(index, it)| it.dependency(index, namespace)));
        all
    }

    fn claims(&self) -> Vec<Claim<'_>> {
        let claims = self.service.iter().map(|name| Claim {
            key: ClaimKey::SettingsOf(name.clone()),
            path: "service".to_owned(),
            conflict: Box::new(move |own, other| {
                (own.namespace() == other.namespace()).then(|| {
                    format!(
                        "the Service `{name}` already has {}; merge the two",
                        other.id()
                    )
                })
            }),
        });
        claims.collect()
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<MeshSettings> {
        MeshSettings::new(self, context)
    }

    /// Checks the sizes, which depend on Secrets. Each name counts with its largest value, so the
    /// limit holds for any combination of overrides.
    fn verify(&self, context: &CompileContext<'_>, at: Validator<'_>) {
        let imported = env_from::variables(self, context).unwrap_or_default();
        let mut largest = BTreeMap::new();
        for (name, secret) in &imported {
            let size = name.len() + secret.len();
            at.field("env_from").reject_if(
                size > VARIABLE_BYTES_MAX,
                format_args!(
                    "`{name}` exceeds the limit of {VARIABLE_BYTES_MAX} bytes; use a file"
                ),
            );
            largest.insert((false, name.as_str()), size);
        }
        for entry in self.entries() {
            let value = SettingValue::new(entry.value, context);
            let size = entry.name.len() + value.map_or(0, |it| it.max_len());
            if !entry.is_file && size > VARIABLE_BYTES_MAX {
                at.field(&entry.path()).reject(format_args!(
                    "the variable exceeds the limit of {VARIABLE_BYTES_MAX} bytes; use a file"
                ));
            }
            let known = largest.entry((entry.is_file, entry.name)).or_insert(0);
            *known = size.max(*known);
        }
        at.field("env_from").reject_if(
            largest.keys().filter(|(is_file, _)| !is_file).count() > VARIABLES_MAX,
            format_args!("there are more than {VARIABLES_MAX} variables; move some into a file"),
        );
        let size: usize = largest.values().sum();
        at.reject_if(
            size > SETTINGS_BYTES_MAX,
            format_args!(
                "the variables and files have {size} bytes with their Secrets, more than the limit \
                 of {} KiB; ship large files with the application",
                SETTINGS_BYTES_MAX >> 10
            ),
        );
    }
}

impl SettingsSpec {
    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let overrides = self.overrides.iter().enumerate();
        let overrides = overrides.map(|(index, it)| (Some(index), &it.env, &it.files));
        let layers = [(None, &self.env, &self.files)]
            .into_iter()
            .chain(overrides);
        layers.flat_map(|(override_index, env, files)| {
            let (env, files) = (
                env.iter().map(|it| (false, it)),
                files.iter().map(|it| (true, it)),
            );
            env.chain(files).map(move |(is_file, (name, value))| Entry {
                override_index,
                is_file,
                name,
                value,
            })
        })
    }

    fn file_names(&self) -> BTreeSet<&str> {
        let files = self.entries().filter(|it| it.is_file);
        files.map(|it| it.name).collect()
    }
}

impl Resource {
    /// The Service that this Settings is for; `None` for any other kind.
    pub fn settings_service(&self) -> Option<ResourceName> {
        match &self.spec {
            Spec::Settings(spec) => Some(spec.service.as_ref()?.within(self.namespace())),
            _ => None,
        }
    }
}
