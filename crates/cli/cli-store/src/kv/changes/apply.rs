//! `skein kv apply` and `skein kv diff`: keep a prefix in step with files.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use bytes::Bytes;
use cli_base::client::keys::{self, ForceFlag};
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, escape};
use key_document::{Conversion, Encoding};
use store_api::keyspb::{HistoryRequest, Selection};
use store_client::{Client, ClientError};
use tonic::Code;

use super::delivery::WaitFlag;
use super::input::{Input, Target};
use super::interaction::{blocking, invalid};
use super::message::MessageFlag;
use super::plan::{Mode, Plan};
use crate::kv::listing::refuse_keys;

/// How many of the newest changes `--if-revision` reads, to name their keys.
const CONFLICTS_MAX: u32 = 20;

/// Write a directory or a map of keys, in one revision
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv apply -f keys/ --prefix shop/ --prune
  skein kv apply -f shop.yaml -f prod.yaml --prefix shop/ --if-revision 4711
  skein kv export staging/ | skein kv apply -f - --strip-prefix staging/ --prefix prod/

Each file of a directory is one key. In a map, nested names are joined with `/`. Booleans and nulls
need a KeyPolicy with `values: json`. Keys with a lease are left alone.")]
pub struct Apply {
    #[command(flatten)]
    source: Source,
    /// Show and check the changes without writing them
    #[arg(long)]
    dry_run: bool,
    /// Fail if a key below the prefix has changed after this revision (see `kv diff`)
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    if_revision: Option<i64>,
    #[command(flatten)]
    message: MessageFlag,
    #[command(flatten)]
    wait: WaitFlag,
}

/// Compare a directory or a map of keys with the store
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein kv diff -f keys/ --prefix shop/
  skein kv diff -f keys/ --prefix shop/ --prune --exit-code

Extra keys in the store are always listed, but count as a difference only with --prune. The exit
code is 3 if a KeyPolicy or a limit would refuse the changes.")]
pub struct Diff {
    #[command(flatten)]
    source: Source,
    /// Exit with 5 if there is a difference; no error has that code
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, clap::Args)]
struct Source {
    /// A YAML, JSON, TOML, .env or .properties file, a directory, the output of `kv export`, or `-`
    /// for standard input; repeat it to override earlier ones
    #[arg(short, long, value_name = "PATH", required = true)]
    file: Vec<PathBuf>,
    /// The prefix of the keys, with its separator, such as `shop/`
    #[arg(long)]
    prefix: OsString,
    /// The prefix of the keys in an export, which --prefix replaces
    #[arg(long, value_name = "PREFIX")]
    strip_prefix: Option<OsString>,
    /// Include the deletion of keys below the prefix that are not in the input
    #[arg(long)]
    prune: bool,
    /// Store a map's values as `json`, or as `text` even if they are booleans or nulls [default: as
    /// the prefix's KeyPolicy declares]
    #[arg(long, value_name = "ENCODING")]
    values: Option<Encoding>,
    #[command(flatten)]
    force: ForceFlag,
}

impl MeshCommand for Apply {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let store = session.store();
        let mut plan = self.source.plan(session, output).await?;
        match self.if_revision {
            // After the plan, whose own condition covers the time from then to the commit.
            Some(revision) => check_unchanged(store, &plan.selection, revision).await?,
            None if self.source.prune => {}
            None => plan.unchanged = None,
        }
        let mode = match self.dry_run {
            true => Mode::DryRun,
            false => Mode::Write,
        };
        plan.message = self.message.text;
        let wait = self.wait.begin(&plan.selection.key, session).await?;
        match plan.execute(mode, session, output).await {
            // A closed output must not hide a follower that lacks the change.
            Err(error) if error.kind != ErrorKind::OutputClosed => Err(error),
            shown => match wait {
                Some(wait) => wait.run(session, output).await.and(shown),
                None => shown,
            },
        }
    }
}

impl MeshCommand for Diff {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let plan = self.source.plan(session, output).await?;
        let fails = self.exit_code && plan.differs();
        match plan.execute(Mode::DryRun, session, output).await {
            // A closed output must not hide a difference from the exit code.
            Err(error) if error.kind != ErrorKind::OutputClosed => Err(error),
            _ if fails => Err(CommandError::new(ErrorKind::Differs, "the keys differ")),
            shown => shown,
        }
    }
}

impl Source {
    async fn plan(&self, session: &Session, output: &mut Output<'_>) -> Result<Plan, CommandError> {
        let (store, selection) = (session.store(), self.selection()?);
        let json_prefixes = match self.values {
            Some(_) => Vec::new(),
            None => keys::describe(store, &selection.key).await?.json_prefixes,
        };
        let conversion = match self.values {
            Some(Encoding::Text) => Conversion::ForcedText,
            Some(Encoding::Json) => Conversion::Json,
            None if json_prefixes.contains(&selection.key) => Conversion::Json,
            None => Conversion::Text,
        };
        let export_prefix = self.strip_prefix.as_deref();
        let export_prefix = export_prefix
            .map(|it| separated("--strip-prefix", it))
            .transpose()?;
        let target = Target {
            prefix: selection.key.clone(),
            export_prefix: export_prefix.clone(),
            conversion,
            mesh_flags: session.mesh().flags.clone(),
        };
        let paths = self.file.clone();
        let input = blocking(move || Input::read(&paths, &target)).await?;
        if conversion == Conversion::Text {
            check_all_text(&input, &json_prefixes)?;
        }
        if let Some(source) = export_prefix.filter(|_| self.values.is_none()) {
            check_copy(store, &source, &selection.key, &input, &json_prefixes).await?;
        }
        for warning in &input.warnings {
            output.note(&format!("warning: {warning}"));
        }
        if self.prune && !input.has_base {
            return Err(invalid(
                &self.file[0],
                "the input has no keys, so nothing was pruned; to delete them all, use \
                 `skein del --prefix`",
            ));
        }
        // An empty value may stand for a folder.
        let given = input.values.iter().filter(|(_, value)| !value.is_empty());
        let given = BTreeSet::from_iter(given.map(|(key, _)| key.clone()));
        let (mut plan, revision) =
            Plan::compare(store, selection, input.values, self.prune).await?;
        plan.force = self.force.force;
        plan.warning = clash(&given, plan.extra_keys());
        // With its types, a document is meant to be read as a whole.
        if let Some(clash) = plan
            .warning
            .take_if(|_| !self.force.force && input.has_map && conversion == Conversion::Json)
        {
            return Err(CommandError::new(ErrorKind::Refused, clash));
        }
        if let Some(key) = input.hidden_keys.iter().find(|key| plan.deletes_at(key)) {
            let problem = format!(
                "--prune would delete `{}`, whose file is hidden and so is not read; use a YAML map instead",
                escape::line(key)
            );
            return Err(CommandError::new(ErrorKind::Refused, problem));
        }
        plan.report.revision = Some(revision);
        plan.report.hidden_files = input.hidden_files;
        Ok(plan)
    }

    fn selection(&self) -> Result<Selection, CommandError> {
        let key = separated("--prefix", &self.prefix)?;
        // An unset shell variable must not delete every other application's keys.
        if self.prune && model::SERVICE_KEYS_PREFIX.as_bytes().starts_with(&key) {
            return Err(CommandError::usage(
                "--prune needs the prefix of one application, such as `shop/`",
            ));
        }
        Ok(Selection { key, prefix: true })
    }
}

fn holds_json(json_prefixes: &[Bytes], key: &[u8]) -> bool {
    json_prefixes.iter().any(|it| key.starts_with(it))
}

/// Refuses to store a map's text in a longer prefix that holds JSON, where `"4"` would become a number.
fn check_all_text(input: &Input, json_prefixes: &[Bytes]) -> Result<(), CommandError> {
    let keys = input.values.keys();
    refuse_keys(
        keys.filter(|key| input.has_map && holds_json(json_prefixes, key)),
        "a KeyPolicy declares these keys as JSON, but the rest of --prefix holds text; apply them \
         separately with the policy's prefix, or declare `values: json` for all of --prefix",
    )
}

/// Refuses to copy values between JSON and text keys, where `4` and `"4"` would change places.
async fn check_copy(
    store: &Client,
    source: &[u8],
    prefix: &[u8],
    input: &Input,
    json_prefixes: &[Bytes],
) -> Result<(), CommandError> {
    let source_json = match keys::describe(store, source).await {
        // The export may come from someone else, who can read that prefix.
        Err(ClientError::Answered {
            code: Code::PermissionDenied,
            ..
        }) => return Ok(()),
        described => described?.json_prefixes,
    };
    let changes_type = |key: &&Bytes| {
        let original = [source, &key[prefix.len()..]].concat();
        holds_json(&source_json, &original) != holds_json(json_prefixes, key)
    };
    refuse_keys(
        input.values.keys().filter(changes_type),
        "these keys hold JSON below only one of --strip-prefix and --prefix, so their types would \
         change; declare `values: json` for both in a KeyPolicy, or pass `--values json` to copy them anyway",
    )
}

/// Refuses a prefix such as `shop`, which would write `shopdb`, and prune `shopping/`.
fn separated(flag: &str, prefix: &OsStr) -> Result<Bytes, CommandError> {
    if prefix.to_string_lossy().ends_with(char::is_alphanumeric) {
        return Err(CommandError::usage(format!(
            "{flag} must end in a separator; did you mean `{}/`?",
            escape::line(prefix.as_bytes())
        )));
    }
    Ok(Bytes::copy_from_slice(prefix.as_bytes()))
}

/// A warning if a key of the input ends up with both a value and keys below it, or below such a key.
fn clash<'a>(given: &BTreeSet<Bytes>, extra: impl Iterator<Item = &'a Bytes>) -> Option<String> {
    let extra = BTreeSet::from_iter(extra.cloned());
    let has_keys_below = |key: &Bytes, keys: &BTreeSet<Bytes>| {
        let folder = Bytes::from([key, &b"/"[..]].concat());
        let next = keys.range(folder.clone()..).next();
        next.is_some_and(|it| it.starts_with(&folder))
    };
    let key = (given.iter().find(|key| has_keys_below(key, &extra)))
        .or_else(|| given.union(&extra).find(|key| has_keys_below(key, given)))?;
    Some(format!(
        "`{}` has both a value and keys below it, so programs cannot read the prefix as one \
         document; remove one of them from the input, or pass --prune if only the store has it",
        escape::line(key)
    ))
}

/// Fails unless the history proves that `selection` has not changed after `revision`.
async fn check_unchanged(
    store: &Client,
    selection: &Selection,
    revision: i64,
) -> Result<(), CommandError> {
    const REMEDY: &str = "nothing was written; review `skein kv diff`, and pass its revision";
    let request = HistoryRequest {
        selection: Some(selection.clone()),
        limit: CONFLICTS_MAX,
        ..Default::default()
    };
    let history = keys::history(store, &request).await?;
    let newer = history.changes.iter().filter(|it| it.revision > revision);
    let changed: BTreeSet<_> = newer.map(|it| &it.key).collect();
    let message = format!("keys have changed after revision {revision}, so {REMEDY}");
    refuse_keys(changed.into_iter(), &message)?;
    let (oldest, newest) = (history.oldest_revision, history.revision);
    if (oldest..=newest).contains(&revision) {
        return Ok(());
    }
    let message =
        format!("the history covers revisions {oldest} to {newest}, not {revision}, so {REMEDY}");
    Err(CommandError::new(ErrorKind::Refused, message))
}
