//! Chooses the forward proxy of a node, from its flags and its environment.

use cli_base::client::options::variable;
use cli_base::error::CommandError;
use proxy_client::{HttpsProxy, NoProxy};

use super::flags::Node;

/// How a node calls `https` URLs.
#[derive(Debug, Default)]
pub(super) struct Outbound {
    proxy: Option<HttpsProxy>,
    /// The variables may be meant for other programs, so an invalid one does not stop the node.
    warning: Option<String>,
}

impl Outbound {
    pub(super) fn of(flags: &Node) -> Result<Self, CommandError> {
        let read = |name: &str| {
            let value = variable(name).or_else(|| variable(&name.to_lowercase()));
            value.map(|value| value.to_string_lossy().into_owned())
        };
        Self::resolve(flags.https_proxy.as_deref(), &flags.no_proxy, read)
            .map_err(CommandError::usage)
    }

    fn resolve(
        flag: Option<&str>,
        no_proxy: &[String],
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, String> {
        let list = match no_proxy {
            [] => variable("NO_PROXY").unwrap_or_default(),
            entries => entries.join(","),
        };
        let (exempt, invalid) = NoProxy::parse(&list);
        let invalid = (!invalid.is_empty())
            .then(|| format!("{invalid:?}; write domains, IP addresses or CIDR ranges"));
        if let Some(invalid) = invalid.as_ref().filter(|_| !no_proxy.is_empty()) {
            return Err(format!("--no-proxy has invalid entries: {invalid}"));
        }
        let (source, url) = match flag {
            Some("off" | "") => return Ok(Self::default()),
            Some("env") | None => ("HTTPS_PROXY", variable("HTTPS_PROXY")),
            Some(url) => ("--https-proxy", Some(url.to_owned())),
        };
        match url.map(|url| HttpsProxy::new(&url, exempt)) {
            None => Ok(Self::default()),
            Some(Ok(proxy)) => Ok(Self {
                proxy: Some(proxy),
                warning: invalid.map(|it| format!("ignoring entries of NO_PROXY: {it}")),
            }),
            Some(Err(error)) if flag.is_some() => Err(format!("{source}: {error}")),
            Some(Err(error)) => Ok(Self {
                proxy: None,
                warning: Some(format!("ignoring {source}: {error}")),
            }),
        }
    }

    /// Applies the choice to this process.
    pub(super) fn install(self) {
        if let Some(warning) = self.warning {
            tracing::warn!("{warning}");
        }
        if let Some(proxy) = self.proxy {
            proxy.install();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_override_the_environment_and_only_they_can_stop_the_node() {
        let resolve = |flag, url: &str| {
            Outbound::resolve(flag, &[], |name| {
                Some(if name == "NO_PROXY" { "10.*" } else { url }.to_owned())
            })
        };
        let chosen = |flag| {
            let proxy = resolve(flag, "a:1").unwrap().proxy?;
            Some(proxy.to_string())
        };
        assert_eq!(chosen(None).unwrap(), "a:1");
        assert_eq!(chosen(Some("env")).unwrap(), "a:1");
        assert_eq!(chosen(Some("b:2")).unwrap(), "b:2");
        assert_eq!(chosen(Some("off")), None);

        let url = "socks5://ann:secret@a:1";
        let warning = resolve(None, url).unwrap().warning.unwrap();
        for text in [warning, resolve(Some(url), "").unwrap_err()] {
            assert!(text.contains("only http://") && !text.contains("secret"));
        }
        assert!(Outbound::resolve(None, &["10.*".into()], |_| None).is_err());
    }
}
