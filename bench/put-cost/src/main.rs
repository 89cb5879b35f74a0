//! Serves a fixed number of puts, so that valgrind can count the servers' instructions.
//!
//! The clients run in a child process, which valgrind does not follow.

mod servers;

use std::process::Command;

use clap::Parser;
use lifecycle::ShutdownTrigger;
use model::KEY_POLICY_PREFIX;
use store_client::etcdserverpb::PutRequest;
use store_client::etcdserverpb::kv_client::KvClient;
use store_client::{Client, ClientError, ClientOptions};
use tokio::task::JoinSet;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CLIENTS: usize = 64;
const KEYS: usize = 10_000;
const VALUE: &[u8] = &[b'v'; 256];

#[derive(Parser)]
struct Arguments {
    #[arg(long, default_value_t = 64_000)]
    puts: usize,
    /// Send the puts to a follower instead of the leader
    #[arg(long)]
    follower: bool,
    /// Send no write ids, like etcd's clients
    #[arg(long)]
    plain: bool,
    /// Keep this many earlier versions of each key, with a KeyPolicy
    #[arg(long)]
    history: Option<u32>,
    /// Be the clients of this server
    #[arg(long, hide = true)]
    endpoint: Option<String>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    if let Some(endpoint) = arguments.endpoint {
        let client = Client::new([endpoint], ClientOptions::default())?;
        if let Some(versions) = arguments.history {
            let policy = format!(r#"{{"prefix":"bench/","history":{{"versions":{versions}}}}}"#);
            client
                .keys()
                .put(format!("{KEY_POLICY_PREFIX}bench"), policy)
                .await?;
        }
        let numbers = |first| (first..arguments.puts).step_by(CLIENTS);
        let clients: JoinSet<_> = (0..CLIENTS)
            .map(|first| put(client.clone(), numbers(first), arguments.plain))
            .collect();
        return Ok(clients
            .join_all()
            .await
            .into_iter()
            .collect::<Result<(), _>>()?);
    }
    let (dir, (_trigger, shutdown)) = (tempfile::tempdir()?, ShutdownTrigger::new());
    let members = servers::start(dir.path(), &shutdown).await?;
    let mut clients = Command::new(std::env::current_exe()?);
    clients.args(std::env::args_os().skip(1)).args([
        "--endpoint",
        &members[usize::from(arguments.follower)].client_addr,
    ]);
    let status = tokio::task::spawn_blocking(move || clients.status()).await??;
    drop(dir);
    // Freeing the stores is no part of a put.
    std::process::exit(status.code().unwrap_or(1))
}

async fn put(
    client: Client,
    numbers: impl Iterator<Item = usize>,
    is_plain: bool,
) -> Result<(), ClientError> {
    for number in numbers {
        let request = PutRequest {
            key: format!("bench/{}", number % KEYS).into(),
            value: VALUE.into(),
            ..PutRequest::default()
        };
        if is_plain {
            client
                .write(|channel| async { KvClient::new(channel).put(request.clone()).await })
                .await?;
        } else {
            client.put(request).await?;
        }
    }
    Ok(())
}
