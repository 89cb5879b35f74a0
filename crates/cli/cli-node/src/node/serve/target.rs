//! Parses what `skein serve` serves: an upstream or a directory.

use std::io;
use std::path::{Component, Path, PathBuf};

use model::{Host, HostPort};
use proxy_config::HttpUrl;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    Http(HostPort),
    Https(HostPort),
    /// An absolute path.
    Directory(PathBuf),
}

impl Target {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if text.contains("://") {
            return Self::of_url(text);
        }
        if text.contains(':') && !text.starts_with(['.', '/']) {
            let host = if text.starts_with(':') {
                "localhost"
            } else {
                ""
            };
            return Self::of_url(&format!("http://{host}{text}"));
        }
        let path = directory(text).map_err(|error| {
            format!(
                "cannot serve `{text}`: {error}; specify a directory, or an address such as \
                 localhost:3000"
            )
        })?;
        if path.parent().is_none() {
            return Err("cannot serve the whole file system; specify a directory in it".to_owned());
        }
        Ok(Self::Directory(path))
    }

    pub(super) fn directory(&self) -> Option<&PathBuf> {
        match self {
            Self::Directory(path) => Some(path),
            Self::Http(_) | Self::Https(_) => None,
        }
    }

    /// Whether it is an address that each machine has for itself.
    pub(super) fn is_loopback(&self) -> bool {
        let (Self::Http(address) | Self::Https(address)) = self else {
            return false;
        };
        match address.host() {
            Host::Ip(ip) => ip.to_canonical().is_loopback() || ip.is_unspecified(),
            Host::Name(name) => name.rsplit('.').next() == Some("localhost"),
        }
    }

    fn of_url(text: &str) -> Result<Self, String> {
        let url = text.parse::<HttpUrl>().map_err(|error| error.to_string())?;
        let uri = url.uri();
        if uri.path() != "/" || uri.query().is_some() {
            return Err(format!(
                "{text} has a path or a query; specify only the host and the port"
            ));
        }
        let default_port = if url.is_https() { 443 } else { 80 };
        let (host, port) = (
            uri.host().unwrap_or_default(),
            uri.port_u16().unwrap_or(default_port),
        );
        let address = format!("{host}:{port}").parse::<HostPort>();
        let address = address.map_err(|error| error.to_string())?;
        Ok(match url.is_https() {
            true => Self::Https(address),
            false => Self::Http(address),
        })
    }
}

/// The absolute path of a readable directory.
pub(super) fn directory(text: &str) -> io::Result<PathBuf> {
    std::fs::read_dir(text).and_then(|_| absolute(Path::new(text)))
}

/// An absolute path without `..`. Links stay where possible, because a deployment may switch them.
pub(super) fn absolute(path: &Path) -> io::Result<PathBuf> {
    let path: PathBuf = match path.components().any(|it| it == Component::ParentDir) {
        true => path.canonicalize()?,
        false => std::path::absolute(path)?.components().collect(),
    };
    match path.to_str() {
        Some(_) => Ok(path),
        None => Err(io::Error::other("the full path is not valid UTF-8")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_an_address_a_url_or_a_directory() {
        let http = |address: &str| Target::Http(address.parse().unwrap());
        let here = || Target::Directory(std::env::current_dir().unwrap());
        for (text, expected) in [
            (":3000", http("localhost:3000")),
            ("app:3000/", http("app:3000")),
            ("[::1]:3000", http("[::1]:3000")),
            ("http://app", http("app:80")),
            ("https://app/", Target::Https("app:443".parse().unwrap())),
            (".", here()),
            ("src/..", here()),
        ] {
            assert_eq!(Target::parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_mistake_is_explained() {
        for (text, expected) in [
            ("./missing", "No such file"),
            ("Cargo.toml", "Not a directory"),
            ("3000", "such as localhost:3000"),
            ("app:99999", "invalid port"),
            ("htp://app", "http:// or https://"),
            ("http://app/api", "has a path"),
            ("/", "whole file system"),
        ] {
            let error = Target::parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
