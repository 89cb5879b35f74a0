//! The settings of applications: the variables and files that a Service's instances receive.
//!
//! This module only re-exports.

pub use crate::kind::settings::compiled::{SettingValue, Settings};
pub use crate::kind::settings::env_from::EnvFromSpec;
pub use crate::kind::settings::lines::split_escaped_lines;
pub use crate::kind::settings::names::{
    is_protected_variable, is_valid_file_name, is_valid_variable_name, matches_variable,
};
pub use crate::kind::settings::on_change::{OnChange, ReloadSignal};
pub use crate::kind::settings::template::{Encoding, SettingTemplate, TemplatePart};
pub use crate::kind::settings::value::{FileSchema, SettingSpec};
pub use crate::kind::settings::{
    FILES_MAX, OverrideSpec, SETTINGS_BYTES_MAX, SettingsSpec, VARIABLES_MAX,
};
