//! The plugin's config: text such as `tag=blue auth_cluster=auth`.
//!
//! The host passes the config as bytes, so a plugin chooses its own format. Most parse JSON with
//! `serde_json`; this one avoids the dependency to keep its module small.

/// The settings of one filter.
#[derive(Default)]
pub(crate) struct Config {
    /// The value of the response header `x-showcase`.
    pub(crate) tag: String,
    /// The cluster that authorizes requests for `/private`. Without one, they are denied.
    pub(crate) auth_cluster: Option<String>,
}

impl Config {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        let mut config = Self::default();
        for setting in String::from_utf8_lossy(text).split_ascii_whitespace() {
            match setting.split_once('=') {
                Some(("tag", tag)) => config.tag = tag.to_owned(),
                Some(("auth_cluster", name)) => config.auth_cluster = Some(name.to_owned()),
                _ => {
                    return Err(format!(
                        "unknown setting `{setting}`; write tag=TEXT or auth_cluster=NAME"
                    ));
                }
            }
        }
        if config.tag.is_empty() {
            return Err("`tag` is required; add tag=TEXT".to_owned());
        }
        Ok(config)
    }
}
