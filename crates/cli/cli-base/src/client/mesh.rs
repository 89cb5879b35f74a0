//! Identifies the mesh of a session: by name in prompts, and by flags in suggested commands.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use model::shell;

use crate::client::identity::Identity;
use crate::client::options::{Options, variable};

/// The mesh that a command addresses.
#[derive(Debug, Clone, Default)]
pub struct SelectedMesh {
    /// Its login or trust domain, and its first endpoint.
    pub name: String,
    /// The flags that select it again, each after a space. They hold no password.
    pub flags: String,
}

impl SelectedMesh {
    pub(super) fn new(
        options: &Options,
        identity: Option<&Identity>,
        endpoints: &[String],
    ) -> Self {
        let mut flags = String::new();
        // Even the current login is named, because another one may be current later.
        let context = identity.and_then(|it| Some(it.context.as_ref()?.to_string()));
        if let Some(name) = &context {
            flags += &shell::flag("context", name.as_bytes());
        }
        if !options.endpoints.is_empty() {
            let given = Vec::from_iter(options.endpoints.iter().map(|it| without_user(it)));
            flags += &shell::flag("endpoints", given.join(",").as_bytes());
        }
        let data_dir = options.data_dir.clone().or_else(|| {
            let is_used = identity.is_some() && context.is_none();
            variable("SKEIN_DATA_DIR")
                .filter(|_| is_used)
                .map(PathBuf::from)
        });
        for (name, path) in [
            ("data-dir", &data_dir),
            ("cacert", &options.cacert),
            ("cert", &options.cert),
            ("key", &options.key),
            ("password-file", &options.password_file),
        ] {
            if let Some(path) = path {
                flags += &shell::flag(name, path.as_os_str().as_bytes());
            }
        }
        let user = options.user.as_deref().and_then(|it| it.split(':').next());
        if let Some(user) = user.filter(|it| !it.is_empty()) {
            flags += &shell::flag("user", user.as_bytes());
        }
        let endpoint = without_user(endpoints.first().map_or("", String::as_str));
        let trust_domain = || Some(identity?.credentials().trust.trust_domain.to_string());
        let name = match context.or_else(trust_domain) {
            Some(name) => format!("{name} at {endpoint}"),
            None => endpoint,
        };
        Self { name, flags }
    }
}

/// The client ignores a URL's `USER:PASSWORD@`.
fn without_user(endpoint: &str) -> String {
    let start = endpoint.find("://").map_or(0, |index| index + 3);
    let (scheme, address) = endpoint.split_at(start);
    format!("{scheme}{}", address.rsplit('@').next().unwrap_or(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    #[test]
    fn the_flags_are_quoted_and_hold_no_password() {
        for (given, expected) in [
            ("--endpoints|a:1,b:2|-o|json", " --endpoints a:1,b:2"),
            ("--endpoints|http://u:s3@a:1", " --endpoints http://a:1"),
            ("--user|ann:s3:cret", " --user ann"),
            ("--user|ann|--password|s3cret", " --user ann"),
            ("--user|a|--password-file|-", " --password-file=- --user a"),
            ("--cacert|my $ca.pem", " --cacert 'my $ca.pem'"),
        ] {
            let line = ["skein"].into_iter().chain(given.split('|'));
            let Line { options } = clap::Parser::try_parse_from(line).unwrap();
            assert_eq!(SelectedMesh::new(&options, None, &[]).flags, expected);
        }
    }
}
