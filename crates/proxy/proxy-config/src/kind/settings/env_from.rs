//! Secrets whose values all become variables.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::SettingsSpec;
use super::names::{VARIABLE_NAME_REMEDY, is_valid_variable_name};
use crate::kind::Spec;
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::secret::{SecretSpec, dependency_on, variable_problem};
use crate::policy::tls::SecretLookup;
use crate::value::name::Name;
use crate::value::secret::SecretValueSource;

/// A Secret whose keys are the names of variables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EnvFromSpec {
    /// The name of the Secret, in the same namespace.
    pub secret: Name,
}

impl EnvFromSpec {
    pub(super) fn dependency(&self, index: usize, namespace: &Arc<str>) -> Dependency<'_> {
        let dependency = dependency_on(&self.secret, format!("env_from[{index}]"), namespace);
        dependency.require(|_, secret| {
            let Spec::Secret(SecretSpec { values, .. }) = &secret.spec else {
                return None;
            };
            let id = secret.id();
            if values.is_empty() {
                return Some(format!("{id} has no values; use a Secret with `values`"));
            }
            values
                .iter()
                .find_map(|(key, value)| match is_valid_variable_name(key) {
                    true => variable_problem(value).map(|it| format!("`{key}` of {id} {it}")),
                    false => Some(format!(
                        "`{key}` of {id} is not a variable name; {VARIABLE_NAME_REMEDY}"
                    )),
                })
        })
    }
}

/// The variables of `env_from` that `env` does not replace; `None` if a Secret is missing.
pub(super) fn variables(
    spec: &SettingsSpec,
    context: &CompileContext<'_>,
) -> Option<BTreeMap<String, SecretValueSource>> {
    let mut variables = BTreeMap::new();
    for EnvFromSpec { secret } in &spec.env_from {
        let name = secret.within(context.resource.namespace());
        let source = context.outputs.get::<SecretSpec>(&name)?;
        for key in source
            .values
            .keys()
            .filter(|it| !spec.env.contains_key(*it))
        {
            variables.insert(key.clone(), context.value(secret, key)?);
        }
    }
    Some(variables)
}
