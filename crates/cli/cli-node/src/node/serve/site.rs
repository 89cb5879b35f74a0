//! Translates the flags of `skein serve` into resources.

use std::fmt::Display;
use std::path::PathBuf;

use cli_base::error::CommandError;
use model::{Host, NodeName};
use proxy_config::{Bind, HttpUrl, Resource, parse_documents};

use super::target::{Target, absolute};

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
/// The default without a domain, which needs no privileges.
const PLAIN_PORT: u16 = 8080;

// Not a doc comment, because clap would show it in place of the command's summary.
#[derive(Debug, clap::Args)]
pub(super) struct SiteFlags {
    /// What to serve: HOST:PORT, :PORT, an http:// or https:// URL, or a directory
    #[arg(value_name = "TARGET")]
    target: String,
    /// Address of the site, as :PORT or IP:PORT [default: :8080, or :443 with --domain]
    #[arg(long, value_name = "ADDRESS", value_parser = bind)]
    listen: Option<Bind>,
    /// Serve this domain over HTTPS, and redirect from port 80; repeatable. This accepts the ACME
    /// CA's terms of service
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = domain)]
    domain: Vec<String>,
    /// Directory URL of the ACME CA [default: Let's Encrypt]
    #[arg(long, value_name = "URL", requires = "domain")]
    acme_directory: Option<HttpUrl>,
    /// CA bundle for verifying the ACME directory's own certificate [default: the system CAs]
    #[arg(long, value_name = "FILE", requires = "acme_directory", value_parser = readable_file)]
    acme_ca: Option<PathBuf>,
}

/// The release whose resources are wanted. Those of earlier ones identify what a user has edited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Variant {
    /// Its route lists the upgrades that it allows.
    V0_4,
    /// Its site is served by every node, and a virtual host redirects to HTTPS.
    V0_6,
    Latest,
}

/// A site whose resources are valid.
pub(super) struct Site {
    pub(super) target: Target,
    pub(super) listen: Bind,
    /// The node that serves the site. It is set once the data directory has been read.
    pub(super) node: Option<NodeName>,
    flags: SiteFlags,
}

impl Site {
    pub(super) fn new(mut flags: SiteFlags) -> Result<Self, CommandError> {
        flags.domain.sort_unstable();
        flags.domain.dedup();
        let port = if flags.domain.is_empty() {
            PLAIN_PORT
        } else {
            HTTPS_PORT
        };
        let site = Self {
            target: Target::parse(&flags.target).map_err(CommandError::usage)?,
            listen: flags.listen.unwrap_or(Bind { ip: None, port }),
            node: None,
            flags,
        };
        if site.redirect() == Some(site.listen) {
            return Err(CommandError::usage(
                "with --domain, port 80 redirects to HTTPS; give --listen another port",
            ));
        }
        site.resources(Variant::Latest)?;
        Ok(site)
    }

    /// Empty for plain HTTP.
    pub(super) fn domains(&self) -> &[String] {
        &self.flags.domain
    }

    /// The address that redirects to HTTPS, and serves ACME's HTTP challenges.
    pub(super) fn redirect(&self) -> Option<Bind> {
        (!self.domains().is_empty()).then_some(Bind {
            port: HTTP_PORT,
            ..self.listen
        })
    }

    /// The line with the URL of one domain, or of a site that has none.
    pub(super) fn announcement(&self, domain: Option<&str>) -> String {
        let Bind { ip, port } = self.listen;
        let (url, default_port) = match (domain, ip.filter(|ip| !ip.is_unspecified())) {
            (Some(domain), _) => (format!("https://{domain}:{port}"), ":443"),
            (None, Some(_)) => (format!("http://{}", self.listen), ":80"),
            (None, None) => (format!("http://localhost:{port}"), ":80"),
        };
        let url = url.trim_end_matches(default_port);
        format!("Serving {} at {url}\n", self.flags.target)
    }

    pub(super) fn resources(&self, variant: Variant) -> Result<Vec<Resource>, CommandError> {
        parse_documents("--print", &self.yaml(variant))
            .map_err(|errors| CommandError::invalid(&errors))
    }

    pub(super) fn yaml(&self, variant: Variant) -> String {
        let mut documents = vec![
            listener("serve", self.listen) + &self.tls(),
            self.virtual_host(variant),
        ];
        if let Target::Https(address) = &self.target {
            let address = quoted(address);
            documents.push(format!(
                "kind: Cluster\nname: serve\nendpoints: [{address}]\ntls: {{}}\n"
            ));
        }
        if let Some(bind) = self.redirect() {
            let mut redirect = listener("serve-redirect", bind);
            if variant == Variant::Latest {
                redirect += &format!("redirect_to_https: {}\n", self.listen.port);
            }
            documents.push(redirect);
        }
        let root = self.target.directory().map(|root| quoted(root.display()));
        let comment = root.map(|root| format!("# Each node needs --files-root {root}.\n"));
        comment.unwrap_or_default() + &documents.join("---\n")
    }

    fn virtual_host(&self, variant: Variant) -> String {
        let domains = match self.domains() {
            [] => quoted("*"),
            domains => domains.join(", "),
        };
        // On a machine that joins later, the same loopback port belongs to another application.
        let is_local = variant == Variant::Latest && self.target.is_loopback();
        let node = self.node.as_ref().filter(|_| is_local);
        let nodes = node.map_or_else(String::new, |it| format!("nodes: [{}]\n", quoted(it)));
        format!(
            "kind: VirtualHost\nname: serve\n{nodes}listeners: [serve]\ndomains: [{domains}]\n\
             routes:\n  - {}\n",
            self.route(variant)
        )
    }

    fn tls(&self) -> String {
        if self.domains().is_empty() {
            return String::new();
        }
        let Some(directory) = self.flags.acme_directory.as_ref().map(quoted) else {
            return "tls: auto\n".to_owned();
        };
        let mut tls = format!("tls:\n  issuer: auto\n  acme:\n    directory: {directory}\n");
        if let Some(file) = &self.flags.acme_ca {
            tls += &format!("    trusted_ca: {}\n", quoted(file.display()));
        }
        tls
    }

    fn route(&self, variant: Variant) -> String {
        let to = match &self.target {
            Target::Directory(root) => {
                return format!("files: {{ root: {} }}", quoted(root.display()));
            }
            Target::Http(address) => quoted(address),
            // An HTTPS server expects the host that its certificate names.
            Target::Https(address) => {
                let host = quoted(address.to_string().trim_end_matches(":443"));
                format!("serve\n    rewrite: {{ host: {host}, response: {{}} }}")
            }
        };
        match variant {
            Variant::V0_4 => format!("to: {to}\n    upgrades: [websocket]"),
            Variant::V0_6 | Variant::Latest => format!("to: {to}"),
        }
    }
}

fn listener(name: &str, bind: Bind) -> String {
    format!("kind: Listener\nname: {name}\nbind: \"{bind}\"\nprotocol: http\n")
}

/// A JSON string is also a YAML string.
fn quoted(value: impl Display) -> String {
    serde_json::Value::String(value.to_string()).to_string()
}

fn bind(text: &str) -> Result<Bind, String> {
    let bind = text.replace("localhost:", "127.0.0.1:").parse::<Bind>();
    bind.map_err(|_| "expected :PORT or IP:PORT, such as :8080".to_owned())
}

fn domain(text: &str) -> Result<String, String> {
    match text.trim_end_matches('.').parse::<Host>() {
        Ok(Host::Name(name)) if name.contains('.') && !name.ends_with(".localhost") => {
            Ok(name.to_string())
        }
        _ => Err("expected a name that the CA can look up, such as example.com".to_owned()),
    }
}

fn readable_file(text: &str) -> std::io::Result<PathBuf> {
    std::fs::File::open(text)?;
    absolute(text.as_ref())
}
