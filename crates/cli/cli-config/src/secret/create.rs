//! `skein secret create`: writes a Secret from files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::SystemTime;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::{Output, age};
use control_api::{change, v1};
use model::CONFIG_PREFIX;
use proxy_config::resource::{Metadata, SecretSpec, Spec};
use proxy_config::secret::{
    KEY_REMEDY, SECRET_BYTES_MAX, SecretValue, is_valid_key, parse_env_file,
};
use proxy_config::{
    DEFAULT_NAMESPACE, Kind, Name, RESOURCE_BYTES_MAX, Resource, ResourceId, ValueError,
    parse_value,
};
use proxy_secrets::secret_warning;
use proxy_syntax::decode_text;
use store_api::etcdserverpb::RangeRequest;
use store_client::prefix_end;

use crate::report::acceptance;
use crate::submit::{self, ChangeFlags};

/// Create or replace a Secret from files
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein secret create shop --cert-file fullchain.pem --key-file privkey.pem
  skein secret create clients --ca-file ca.pem
  skein secret create db --from-file password=db.txt --from-file client.p12
  skein secret create app --from-env-file .env
  openssl rand -hex 32 | skein secret create api --from-file token=- --rollout

A listener serves the certificate with `tls: { certificates: [shop] }`. Run the command again after
a renewal. If the key does not match the certificate, nothing changes and the exit code is 3.

Settings and request headers use a value with `{ secret: db, key: password }`. The command replaces
all values of the Secret, unless --merge is given. If that would remove a variable that Settings
take with `env_from`, nothing changes until you pass the id in the error to --accept.")]
pub struct Create {
    /// Secret name
    name: Name,
    /// The certificate, followed by its intermediates
    #[arg(
        long,
        value_name = "FILE",
        requires = "key_file",
        required_unless_present_any = ["ca_file", "from_file", "from_env_file"]
    )]
    cert_file: Option<PathBuf>,
    /// The certificate's unencrypted private key
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
    /// Trusted CAs, instead of a certificate and key
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cert_file", "key_file"])]
    ca_file: Option<PathBuf>,
    /// A value: the exact content of FILE, or of stdin for `-`. KEY defaults to the file's name
    /// (repeatable)
    #[arg(long, value_name = "[KEY=]FILE", conflicts_with_all = ["cert_file", "key_file", "ca_file"])]
    from_file: Vec<String>,
    /// A value for each variable of a .env file, or of stdin for `-`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cert_file", "key_file", "ca_file", "from_file"])]
    from_env_file: Option<PathBuf>,
    /// Keep the Secret's other values
    #[arg(long, conflicts_with_all = ["cert_file", "key_file", "ca_file"])]
    merge: bool,
    #[command(flatten)]
    change: ChangeFlags,
}

impl MeshCommand for Create {
    async fn run(mut self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let namespace = session.namespace().unwrap_or(DEFAULT_NAMESPACE).parse();
        let namespace =
            namespace.map_err(|error| CommandError::usage(format!("--namespace: {error}")))?;
        let mut warnings = Vec::new();
        let mut secret = Resource {
            metadata: Metadata {
                namespace,
                name: self.name,
                ..Metadata::default()
            },
            spec: Spec::Secret(SecretSpec {
                certificate_chain: read_pem("--cert-file", self.cert_file.as_deref())?,
                private_key: read_pem("--key-file", self.key_file.as_deref())?,
                trusted_ca: read_pem("--ca-file", self.ca_file.as_deref())?,
                values: match &self.from_env_file {
                    Some(path) => read_env_file(path, &mut warnings)?,
                    None => read_values(&self.from_file)?,
                },
            }),
            location: None,
        };
        let (previous, revision) = stored(session, &secret.key()).await?;
        let mut removed = Vec::new();
        if let Some(previous) = previous {
            // A renewal keeps the labels and annotations.
            secret.metadata = previous.metadata;
            if let (Spec::Secret(new), Spec::Secret(mut old)) = (&mut secret.spec, previous.spec) {
                if self.merge {
                    old.values.append(&mut new.values);
                    *new = old;
                } else {
                    removed.extend(
                        old.values
                            .into_keys()
                            .filter(|it| !new.values.contains_key(it)),
                    );
                }
            }
        }
        check_removal(session, &secret, &removed, &mut self.change).await?;
        let request = change::ApplyRequest {
            documents: vec![v1::Document {
                source: String::new(),
                json: secret.canonical_json().into(),
            }],
            ..self.change.request()
        };
        let request = change::SubmitRequest {
            // A merge must not undo a concurrent change of the values that it keeps.
            if_revision: self.merge.then_some(revision),
            ..self.change.submission(request)
        };
        let mut report = submit::send(session, &request, &self.change, output).await?;
        report.warnings.extend(warnings);
        if !removed.is_empty() {
            let (id, keys) = (secret.id(), removed.join(", "));
            let text = format!("{id}: values: this removes {keys}; --merge keeps other values");
            report.warnings.push(DiagnosticLine::from_text(text));
        }
        let warning = secret_warning(&secret, age::unix_seconds(SystemTime::now()));
        let warning = warning.map(|warning| DiagnosticLine::from_text(warning.to_string()));
        report.warnings.extend(warning);
        self.change.finish(report, session, output).await
    }
}

/// The stored Secret, and the revision of its last change: 0 if there is none.
async fn stored(session: &Session, key: &str) -> Result<(Option<Resource>, i64), CommandError> {
    let request = RangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    };
    let response = session.store().range(request).await?;
    let stored = response.kvs.first();
    let secret = stored.and_then(|kv| parse_value(key, &kv.value).ok());
    Ok((secret, stored.map_or(0, |kv| kv.mod_revision)))
}

/// Refuses to take variables from Settings, unless the user accepts that. Validation protects only
/// the values that a resource names.
async fn check_removal(
    session: &Session,
    secret: &Resource,
    removed: &[String],
    flags: &mut ChangeFlags,
) -> Result<(), CommandError> {
    let id = |key: &str| format!("variable-{key}");
    let mut keys = removed.to_vec();
    keys.retain(|key| !flags.take_acceptance(&id(key)));
    if !keys.is_empty() {
        match variables(session, secret, &keys).await {
            Ok(variables) => keys.retain(|key| variables.contains(key)),
            // Settings that the user may not read could take any of them.
            Err(error) if error.is_denied => {}
            Err(error) => return Err(error),
        }
    }
    if keys.is_empty() {
        return Ok(());
    }
    let ids = Vec::from_iter(keys.iter().map(|key| id(key)));
    let message = format!(
        "the change would remove {} from {}, and so from the instances that take it with \
         `env_from`; nothing was changed; add --merge to keep the other values, or if the removal \
         is intended, add {}",
        keys.join(", "),
        secret.id(),
        acceptance::flags(&ids),
    );
    Err(CommandError::new(ErrorKind::Refused, message))
}

/// Those `keys` of `secret` that Settings take with `env_from`, and do not replace.
async fn variables(
    session: &Session,
    secret: &Resource,
    keys: &[String],
) -> Result<BTreeSet<String>, CommandError> {
    let namespace = secret.name().namespace;
    let prefix = format!("{CONFIG_PREFIX}{namespace}/Settings/");
    let request = RangeRequest {
        range_end: prefix_end(prefix.as_bytes()),
        key: prefix.into(),
        ..RangeRequest::default()
    };
    let mut variables = BTreeSet::new();
    for entry in session.store().range(request).await?.kvs {
        let parsed = parse_value(&String::from_utf8_lossy(&entry.key), &entry.value).ok();
        let Some(Spec::Settings(settings)) = parsed.map(|it| it.spec) else {
            // Settings of a later release may use any Secret.
            return Ok(keys.iter().cloned().collect());
        };
        let (sources, name) = (&settings.env_from, &secret.metadata.name);
        let Some(index) = sources.iter().rposition(|it| it.secret == *name) else {
            continue;
        };
        let mut taken = keys.to_vec();
        taken.retain(|key| !settings.env.contains_key(key));
        for later in &sources[index + 1..] {
            let id = ResourceId {
                kind: Kind::Secret,
                name: later.secret.within(&namespace),
            };
            let (resource, _) = stored(session, &id.key()).await?;
            if let Some(Spec::Secret(other)) = resource.map(|it| it.spec) {
                taken.retain(|key| !other.values.contains_key(key));
            }
        }
        variables.extend(taken);
    }
    Ok(variables)
}

/// Reads the arguments of `--from-file`. Errors name the key but not the file, because a user may
/// have written the value in its place.
fn read_values(arguments: &[String]) -> Result<BTreeMap<String, SecretValue>, CommandError> {
    let usage = |problem: &str| CommandError::usage(format!("--from-file: {problem}"));
    let mut paths = BTreeMap::new();
    for argument in arguments {
        let (key, path) = match argument.split_once('=') {
            Some((key, path)) if !key.contains('/') => (key, path),
            _ if argument == "-" => return Err(usage("stdin needs a key; write KEY=-")),
            _ => (
                argument.rsplit('/').next().unwrap_or_default(),
                argument.as_str(),
            ),
        };
        if !is_valid_key(key) {
            return Err(usage(&format!(
                "invalid key; write KEY=FILE, and {KEY_REMEDY}"
            )));
        } else if path == "-" && paths.values().any(|other| *other == "-") {
            return Err(usage(
                "stdin can supply only one value; use files for the others",
            ));
        } else if paths.insert(key, path).is_some() {
            return Err(usage(&format!(
                "the key `{key}` is given twice; remove one"
            )));
        }
    }
    let (mut values, mut total) = (BTreeMap::new(), 0);
    for (key, path) in paths {
        let describe = |problem: &str| format!("--from-file {key}: {problem}");
        let refused = |problem: &str| CommandError::new(ErrorKind::Refused, describe(problem));
        let bytes = match path {
            "-" => read_bounded(Ok(io::stdin()), describe)?,
            path => read_bounded(File::open(path), describe)?,
        };
        total += bytes.len();
        if total > SECRET_BYTES_MAX {
            let limit = SECRET_BYTES_MAX >> 10;
            return Err(refused(&format!(
                "the values exceed the limit of {limit} KiB; split the Secret"
            )));
        } else if bytes.is_empty() && path == "-" {
            return Err(refused(
                "stdin is empty; check the command that writes the value",
            ));
        }
        values.insert(key.to_owned(), SecretValue::new(&bytes));
    }
    Ok(values)
}

/// Reads the argument of `--from-env-file`. No error quotes its contents.
fn read_env_file(
    path: &Path,
    warnings: &mut Vec<DiagnosticLine>,
) -> Result<BTreeMap<String, SecretValue>, CommandError> {
    let source = path.display().to_string();
    let describe = |problem: &str| format!("--from-env-file {source}: {problem}");
    let refused = |problem: &str| CommandError::new(ErrorKind::Refused, describe(problem));
    let bytes = match source.as_str() {
        "-" => read_bounded(Ok(io::stdin()), describe)?,
        _ => read_bounded(File::open(path), describe)?,
    };
    if bytes.len() > RESOURCE_BYTES_MAX {
        return Err(refused("the file is larger than a Secret can be; split it"));
    }
    let text = decode_text(&source, &bytes).map_err(|errors| CommandError::invalid(&errors))?;
    let file = parse_env_file(&text).map_err(|error| refused(&error.to_string()))?;
    let (variables, lines) = (file.variables, file.warnings.iter());
    warnings.extend(lines.map(|it| DiagnosticLine::from_text(describe(it))));
    if variables.is_empty() {
        return Err(refused(
            "it sets no variable; check that it is the right file",
        ));
    }
    let values = variables.into_iter().map(|(key, mut value)| {
        // A variable loses one final line ending when it is delivered.
        if value.ends_with('\n') {
            value.push('\n');
        }
        (key, SecretValue::new(value.as_bytes()))
    });
    Ok(values.collect())
}

/// Reads at most one byte more than a resource can hold.
fn read_bounded(
    input: io::Result<impl Read>,
    describe: impl Fn(&str) -> String,
) -> Result<Vec<u8>, CommandError> {
    let (limit, mut bytes) = (RESOURCE_BYTES_MAX as u64 + 1, Vec::new());
    let read = input.and_then(|input| input.take(limit).read_to_end(&mut bytes));
    read.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => CommandError::not_found(describe(&error.to_string())),
        _ => CommandError::failed(describe(&error.to_string())),
    })?;
    Ok(bytes)
}

/// Reads and parses the file that `flag` names, if it was given. No error quotes its contents.
fn read_pem<T>(flag: &str, path: Option<&Path>) -> Result<Option<T>, CommandError>
where
    T: FromStr<Err = ValueError>,
{
    let Some(path) = path else {
        return Ok(None);
    };
    let describe = |problem: &str| format!("{flag} {}: {problem}", path.display());
    let bytes = read_bounded(File::open(path), describe)?;
    let refused = |problem: &str| CommandError::new(ErrorKind::Refused, describe(problem));
    if bytes.len() > RESOURCE_BYTES_MAX {
        return Err(refused(
            "the file is larger than a Secret can be; check that it is the right one",
        ));
    }
    let parsed = String::from_utf8_lossy(&bytes).parse::<T>();
    parsed
        .map(Some)
        .map_err(|error| refused(&error.to_string()))
}
