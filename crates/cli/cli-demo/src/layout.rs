//! The demo's directories, addresses and files.
//!
//! The first run in a directory picks free addresses and records them in `demo.json`. Later runs
//! reuse them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use cli_base::error::CommandError;
use serde::{Deserialize, Serialize};

use super::ports::{FreePorts, Ports};

/// Number of nodes in the demo.
pub(crate) const NODES: u8 = 3;
/// The example config that the demo applies.
const QUICKSTART: &str = include_str!("../../../../config-examples/quickstart.yaml");
/// Addresses in the example that each run replaces.
const EXAMPLE_WEB: &str = "\":8080\"";
const EXAMPLE_RAW: &str = "\":9000\"";
const EXAMPLE_UPSTREAMS: [&str; 2] = ["127.0.0.1:18081", "127.0.0.1:18082"];
/// The upstreams and their documented ports.
const UPSTREAMS: [(&str, u16); 2] = [("blue", 18081), ("green", 18082)];

/// One node of the demo.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeLayout {
    pub(crate) name: String,
    pub(crate) proxy_ip: IpAddr,
    pub(crate) client: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) gossip: SocketAddr,
    pub(crate) admin: SocketAddr,
    /// The file for `skein node --config`.
    #[serde(skip_deserializing)]
    pub(crate) bootstrap: PathBuf,
    #[serde(skip_deserializing)]
    pub(crate) log: PathBuf,
}

/// One upstream of the demo.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UpstreamLayout {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
}

/// The layout of one run. Only addresses are deserialized, because the directory may have moved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    #[serde(skip_deserializing)]
    pub(crate) dir: PathBuf,
    /// Port of the HTTP listener on every node's proxy address.
    pub(crate) web_port: u16,
    /// Port of the TCP listener.
    pub(crate) raw_port: u16,
    pub(crate) nodes: Vec<NodeLayout>,
    pub(crate) upstreams: Vec<UpstreamLayout>,
    /// The file with the applied resources.
    #[serde(skip_deserializing)]
    pub(crate) config: PathBuf,
}

impl Layout {
    /// Returns the layout for `dir`, which must exist. The store's membership records the addresses
    /// of the first run, so later runs must use the same ones.
    pub(crate) fn for_dir(dir: &Path, ports: Ports) -> Result<Self, CommandError> {
        let manifest = manifest_path(dir);
        match std::fs::read_to_string(&manifest) {
            Ok(text) => {
                let layout = Self::from_manifest(dir, &text)?;
                layout.check_free()?;
                Ok(layout)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::choose(dir, ports)
                .map_err(|error| {
                    CommandError::failed(format!(
                        "failed to find free ports: {error}; the demo needs 127.0.0.1 and \
                         127.0.0.11 to 127.0.0.13"
                    ))
                }),
            Err(error) => Err(CommandError::failed(format!(
                "failed to read {}: {error}; choose another --dir",
                manifest.display()
            ))),
        }
    }

    /// Parses the `demo.json` of an earlier run in `dir`.
    fn from_manifest(dir: &Path, text: &str) -> Result<Self, CommandError> {
        let invalid = |error: &dyn std::fmt::Display| {
            CommandError::failed(format!(
                "{} does not describe a demo of this release: {error}; choose another --dir",
                manifest_path(dir).display()
            ))
        };
        let layout: Self = serde_json::from_str(text).map_err(|error| invalid(&error))?;
        let names = layout.upstreams.iter().map(|upstream| &*upstream.name);
        if !names.eq(UPSTREAMS.map(|(name, _)| name)) {
            return Err(invalid(&"its upstreams are not blue and green"));
        }
        if !(layout.nodes.iter().map(|node| &node.name)).eq(&node_names()) {
            return Err(invalid(&"its nodes are not n1, n2 and n3"));
        }
        Ok(layout.rooted_at(dir))
    }

    /// Chooses addresses for a first run in `dir`.
    fn choose(dir: &Path, ports: Ports) -> io::Result<Self> {
        let ips: Vec<IpAddr> = (1..=NODES)
            .map(|n| Ipv4Addr::new(127, 0, 0, 10 + n).into())
            .collect();
        let mut free = FreePorts::new(ports);
        let nodes = ips
            .iter()
            .zip(node_names())
            .map(|(&ip, name)| {
                Ok(NodeLayout {
                    name,
                    proxy_ip: ip,
                    client: (ip, free.port(&[ip], 2379)?).into(),
                    peer: (ip, free.port(&[ip], 2380)?).into(),
                    gossip: (ip, free.port(&[ip], 7946)?).into(),
                    admin: (ip, free.port(&[ip], 9901)?).into(),
                    bootstrap: PathBuf::new(),
                    log: PathBuf::new(),
                })
            })
            .collect::<io::Result<Vec<_>>>()?;
        let local = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let upstreams = UPSTREAMS
            .into_iter()
            .map(|(name, port)| {
                Ok(UpstreamLayout {
                    name: name.to_owned(),
                    address: (local, free.port(&[local], port)?).into(),
                })
            })
            .collect::<io::Result<Vec<_>>>()?;
        let layout = Self {
            dir: PathBuf::new(),
            web_port: free.port(&ips, 8080)?,
            raw_port: free.port(&ips, 9000)?,
            nodes,
            upstreams,
            config: PathBuf::new(),
        };
        Ok(layout.rooted_at(dir))
    }

    /// Puts all files below `dir`.
    fn rooted_at(mut self, dir: &Path) -> Self {
        for node in &mut self.nodes {
            let directory = dir.join(&node.name);
            node.bootstrap = directory.join("node.yaml");
            node.log = directory.join("node.log");
        }
        self.config = dir.join("quickstart.yaml");
        self.dir = dir.to_owned();
        self
    }

    /// Fails with the first address that is in use.
    fn check_free(&self) -> Result<(), CommandError> {
        let tcp = |address: SocketAddr| TcpListener::bind(address).map(drop);
        let udp = |address: SocketAddr| UdpSocket::bind(address).map(drop);
        let check = |owner: &str, purpose: &str, address, bound: io::Result<()>| {
            bound.map_err(|error| {
                CommandError::failed(format!(
                    "failed to bind {address}, the {purpose} address of {owner} in {}: {error}; \
                     stop the process that uses it (possibly another demo), or choose another \
                     --dir",
                    self.manifest_path().display()
                ))
            })
        };
        for (index, node) in self.nodes.iter().enumerate() {
            let (web, raw) = (self.web(index), self.raw(index));
            check(&node.name, "client", node.client, tcp(node.client))?;
            check(&node.name, "peer", node.peer, tcp(node.peer))?;
            check(&node.name, "gossip", node.gossip, udp(node.gossip))?;
            check(&node.name, "admin", node.admin, tcp(node.admin))?;
            check(&node.name, "web", web, tcp(web))?;
            check(&node.name, "raw", raw, tcp(raw))?;
        }
        for UpstreamLayout { name, address } in &self.upstreams {
            check(name, "upstream", *address, tcp(*address))?;
        }
        Ok(())
    }

    /// The path of `demo.json`.
    pub(crate) fn manifest_path(&self) -> PathBuf {
        manifest_path(&self.dir)
    }

    /// The HTTP listener's address on `node`.
    pub(crate) fn web(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.nodes[node].proxy_ip, self.web_port)
    }

    /// The TCP listener's address on `node`.
    pub(crate) fn raw(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.nodes[node].proxy_ip, self.raw_port)
    }

    /// The quickstart example with the addresses of this run.
    pub(crate) fn quickstart(&self) -> String {
        let mut text = QUICKSTART
            .replace(EXAMPLE_WEB, &format!("\":{}\"", self.web_port))
            .replace(EXAMPLE_RAW, &format!("\":{}\"", self.raw_port));
        for (example, upstream) in EXAMPLE_UPSTREAMS.iter().zip(&self.upstreams) {
            text = text.replace(example, &upstream.address.to_string());
        }
        text
    }

    /// The contents of the config file of `node`.
    pub(crate) fn bootstrap(&self, node: &NodeLayout) -> String {
        let join: Vec<String> = self
            .nodes
            .iter()
            .filter(|other| other.name != node.name)
            .map(|other| format!("\"{}\"", other.gossip))
            .collect();
        format!(
            "# One node of the demo: skein node --config {file}\n\
             name: {name}\ndata-dir: {data}\nclient-addr: \"{client}\"\npeer-addr: \"{peer}\"\n\
             gossip-addr: \"{gossip}\"\nadmin-addr: \"{admin}\"\nproxy-ip: \"{proxy}\"\n\
             bootstrap-expect: {NODES}\njoin: [{join}]\ngossip-key-file: {key}\nworkers: 1\n",
            file = node.bootstrap.display(),
            name = node.name,
            data = quoted(&self.dir.join(&node.name).join("data")),
            client = node.client,
            peer = node.peer,
            gossip = node.gossip,
            admin = node.admin,
            proxy = node.proxy_ip,
            join = join.join(", "),
            key = quoted(&self.gossip_key()),
        )
    }

    /// The path of the gossip key file.
    pub(crate) fn gossip_key(&self) -> PathBuf {
        self.dir.join("gossip.key")
    }

    /// The client addresses of all nodes.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.nodes
            .iter()
            .map(|node| node.client.to_string())
            .collect()
    }

    /// The value for `SKEIN_ENDPOINTS`. With the scheme, commands do not use the credentials of the
    /// user's current login.
    pub(crate) fn endpoint_urls(&self) -> String {
        format!("http://{}", self.endpoints().join(",http://"))
    }
}

fn manifest_path(dir: &Path) -> PathBuf {
    dir.join("demo.json")
}

fn node_names() -> Vec<String> {
    (1..=NODES).map(|n| format!("n{n}")).collect()
}

/// Quotes a path as a YAML string.
fn quoted(path: &Path) -> String {
    format!("{:?}", path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_of_the_example_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::choose(dir.path(), Ports::Any).unwrap();
        let text = layout.quickstart();
        for example in [EXAMPLE_WEB, EXAMPLE_RAW]
            .into_iter()
            .chain(EXAMPLE_UPSTREAMS)
        {
            assert!(
                QUICKSTART.contains(example),
                "{example} is not in the example"
            );
            assert!(!text.contains(example), "{example} was not replaced");
        }
        assert!(text.contains(&layout.upstreams[0].address.to_string()));
    }

    /// Creates the `demo.json` of a first run in `dir`.
    fn first_run(dir: &Path) -> Layout {
        let layout = Layout::for_dir(dir, Ports::Any).unwrap();
        std::fs::write(
            layout.manifest_path(),
            serde_json::to_string(&layout).unwrap(),
        )
        .unwrap();
        layout
    }

    #[test]
    fn a_later_run_reuses_the_addresses_even_if_the_directory_moved() {
        let (dir, moved) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let first = first_run(dir.path());
        // Skip the check for free ports: other tests may have taken one.
        let text = std::fs::read_to_string(first.manifest_path()).unwrap();
        assert_eq!(Layout::from_manifest(dir.path(), &text).unwrap(), first);

        let elsewhere = Layout::from_manifest(moved.path(), &text).unwrap();
        assert_eq!(elsewhere.endpoints(), first.endpoints());
        assert!(elsewhere.nodes[2].log.starts_with(moved.path()));
        assert!(elsewhere.config.starts_with(moved.path()));
    }

    #[test]
    fn an_address_in_use_is_reported_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let mut layout = first_run(dir.path());
        // Occupy the address that is checked first, in case another test has taken a later one.
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        layout.nodes[0].client = taken.local_addr().unwrap();
        let message = layout.check_free().unwrap_err().message;
        let named = format!(
            "failed to bind {}, the client address of n1 in",
            layout.nodes[0].client
        );
        assert!(message.starts_with(&named), "{message}");
        assert!(message.contains("stop the process"), "{message}");
        assert!(message.contains("another --dir"), "{message}");
    }

    #[test]
    fn rejects_an_invalid_manifest() {
        let dir = tempfile::tempdir().unwrap();
        let mut layout = first_run(dir.path());
        layout.nodes.pop();
        for text in ["{}".to_owned(), serde_json::to_string(&layout).unwrap()] {
            std::fs::write(layout.manifest_path(), text).unwrap();
            let error = Layout::for_dir(dir.path(), Ports::Any).unwrap_err();
            assert!(
                error.message.contains("demo.json does not describe"),
                "{error}"
            );
        }
    }
}
