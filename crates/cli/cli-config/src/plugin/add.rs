//! `skein plugin add`: uploads a module in chunks, then writes the Plugin that names it.
//!
//! Nothing uses the chunks before that last write, so an interrupted command can be repeated.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use control_api::{change, v1};
use proxy_config::resource::{Metadata, PluginSpec, Spec};
use proxy_config::{MODULE_BYTES_MAX, ModuleId, Reference, Resource, ResourceId, Size};
use sha2::{Digest, Sha256};
use store_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use store_client::prefix_end;

use super::stored;
use crate::submit::{self, ChangeFlags};

/// A third of the store's default request limit, so that other writes wait little behind a chunk.
const CHUNK_BYTES: usize = 512 << 10;

/// Upload a WebAssembly module as a plugin, or as a new version of one
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein plugin add greet greet.wasm
  skein plugin add greet greet-v2.wasm --wait    # wait until every live node runs it

A filter runs the plugin with `wasm: { plugin: greet }`. If the module does not load, or rejects the
config of a filter that uses the plugin, the plugin stays as it was and the exit code is 3.")]
pub struct Add {
    /// Plugin name, or NAMESPACE/NAME
    name: Reference,
    /// The module: a proxy-wasm binary of at most 32 MiB
    file: PathBuf,
    #[command(flatten)]
    change: ChangeFlags,
}

impl MeshCommand for Add {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let id = stored::id(&self.name, session)?;
        let bytes = read_module(&self.file)?;
        let previous = stored::read(session, &id).await?;
        let plugin = resource(&id, &bytes, previous.as_ref());
        let module = plugin.module().expect("it is a Plugin");
        let is_unchanged = previous.as_ref() == Some(&plugin);
        if !is_unchanged || !is_complete(session, &module, &bytes).await? {
            let uploaded = upload(session, &module, &bytes, output).await;
            output.progress("");
            uploaded?;
        }
        let request = change::ApplyRequest {
            documents: vec![v1::Document {
                source: self.file.display().to_string(),
                json: plugin.canonical_json().into(),
            }],
            ..self.change.request()
        };
        let report = submit::send(
            session,
            &self.change.submission(request),
            &self.change,
            output,
        )
        .await?;
        self.change.finish(report, session, output).await
    }
}

/// Reads and checks a module, so that a wrong file fails before anything is sent.
fn read_module(path: &Path) -> Result<Bytes, CommandError> {
    let (name, mut bytes) = (path.display(), Vec::new());
    let limit = MODULE_BYTES_MAX as u64 + 1;
    let read = File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
    read.map_err(|error| {
        let message = format!("failed to read {name}: {error}");
        match error.kind() {
            io::ErrorKind::NotFound => CommandError::not_found(message),
            _ => CommandError::failed(message),
        }
    })?;
    let refused = |text: String| CommandError::new(ErrorKind::Refused, format!("{name}: {text}"));
    if bytes.len() > MODULE_BYTES_MAX {
        return Err(refused(format!(
            "the module is larger than {} MiB; build it in release mode and strip its debug \
             information",
            MODULE_BYTES_MAX >> 20
        )));
    }
    proxy_wasm::validate(&bytes).map_err(|error| refused(error.to_string()))?;
    Ok(bytes.into())
}

/// The Plugin for `module`, with the labels and annotations of its `previous` version.
fn resource(id: &ResourceId, module: &[u8], previous: Option<&Resource>) -> Resource {
    let name = |text: &str| text.parse().expect("checked by `stored::id`");
    let new = || Metadata {
        namespace: name(&id.name.namespace),
        name: name(&id.name.name),
        ..Metadata::default()
    };
    Resource {
        metadata: previous.map_or_else(new, |previous| previous.metadata.clone()),
        spec: Spec::Plugin(PluginSpec {
            sha256: <[u8; 32]>::from(Sha256::digest(module)).into(),
            size: Size(module.len() as u64),
        }),
        location: None,
    }
}

/// Whether the store has as many chunks of the module as an upload would write.
async fn is_complete(
    session: &Session,
    module: &ModuleId,
    bytes: &[u8],
) -> Result<bool, CommandError> {
    let request = RangeRequest {
        key: module.prefix().into(),
        range_end: prefix_end(module.prefix().as_bytes()),
        count_only: true,
        ..Default::default()
    };
    let count = session.store().range(request).await?.count;
    Ok(usize::try_from(count) == Ok(bytes.len().div_ceil(CHUNK_BYTES)))
}

/// Writes every chunk, even one that exists: it may be wrong, or about to be deleted as unused.
async fn upload(
    session: &Session,
    module: &ModuleId,
    bytes: &Bytes,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let count = bytes.len().div_ceil(CHUNK_BYTES);
    // Another client may have left more chunks under this digest.
    let surplus = DeleteRangeRequest {
        key: module.chunk_key(count).into(),
        range_end: prefix_end(module.prefix().as_bytes()),
        ..Default::default()
    };
    session.store().delete_range(surplus).await?;
    for (index, chunk) in bytes.chunks(CHUNK_BYTES).enumerate() {
        output.progress(&format!("uploading: {} %", 100 * index / count));
        let request = PutRequest {
            key: module.chunk_key(index).into(),
            value: bytes.slice_ref(chunk),
            ..Default::default()
        };
        session.store().put(request).await?;
    }
    Ok(())
}
