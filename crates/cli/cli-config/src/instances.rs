//! The last part of `--wait`: waits until the instances have all of a change, and work with it.

mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cli_base::client::session::Session;
use cli_base::client::views::{ABSENCE_MAX, ViewQuery, short_name};
use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::Output;
use mesh_report::view::{Instances, ViewName};
use model::CONFIG_PREFIX;
use proxy_config::{DEFAULT_NAMESPACE, ResourceId, parse_value};
use serde_json::Value;
use store_api::etcdserverpb::RangeRequest;
use store_client::prefix_end;

use self::progress::{Progress, Scope, Verdict};
use crate::changes::Change;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The fields of a Service that determine how its instances are probed.
const PROBE_FIELDS: [&str; 3] = ["probe", "ports", "protocol"];

/// A wait for instances, after their nodes have applied the config.
pub(crate) struct InstanceWait<'a> {
    pub(crate) session: &'a Session,
    pub(crate) config_revision: u64,
    pub(crate) live_nodes: &'a [String],
    pub(crate) is_rollback: bool,
    /// For each instance, because they restart one at a time.
    pub(crate) timeout: Duration,
}

impl InstanceWait<'_> {
    /// Returns the warnings. Unchanged Settings count too, so that a repeated command does not hide
    /// a stopped sequence.
    pub(crate) async fn run(
        &self,
        changes: &[Change],
        output: &mut Output<'_>,
    ) -> Result<Vec<String>, CommandError> {
        let services = services(self.session, changes).await;
        let mut warnings = Vec::new();
        for (service, scope) in services.map_err(|it| self.unchecked(&it))? {
            let mut progress = Progress::new(scope);
            let result = self.wait_for(&service, &mut progress, output).await;
            let service = short_name(&service);
            warnings.extend(
                progress
                    .warnings
                    .iter()
                    .map(|it| format!("{service}: {it}")),
            );
            if let Err(mut error) = result {
                let lines = warnings.iter().map(|it| format!("warning: {it}"));
                error
                    .diagnostics
                    .extend(lines.map(DiagnosticLine::from_text));
                return Err(error);
            }
        }
        for warning in &warnings {
            output.note(&format!("warning: {warning}"));
        }
        Ok(warnings)
    }

    async fn wait_for(
        &self,
        service: &str,
        progress: &mut Progress,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let query = ViewQuery::new(ViewName::Instances)
            .with("service", Some(service))
            .with("settings", Some(true));
        let service = short_name(service);
        let (mut most, mut advanced_at, mut present_at) = (None, Instant::now(), Instant::now());
        let cause = loop {
            let verdict = match query.send::<Instances>(self.session).await {
                Ok(view) => progress.observe(&view, self.live_nodes),
                // The Service was deleted with its Settings.
                Err(error) if error.kind == ErrorKind::NotFound => return Ok(()),
                Err(error) if error.kind == ErrorKind::Unreachable => {
                    Verdict::Waiting(error.message)
                }
                Err(error) => return Err(self.unchecked(&error)),
            };
            let (current, all) = (progress.current, progress.all);
            if all > 0 && (Some(current) > most || verdict == Verdict::Done) {
                (most, advanced_at) = (Some(current), Instant::now());
                let settings = if progress.is_deleted {
                    "without settings"
                } else {
                    "the settings"
                };
                let line = format!("{service}: {current} of {all} instances run {settings}");
                if verdict == Verdict::Done {
                    output.note(&line);
                } else {
                    output.step(&line);
                }
            }
            let awaited = match verdict {
                Verdict::Done => return Ok(()),
                Verdict::Incomplete(cause) => break cause,
                Verdict::Absent(cause) if present_at.elapsed() < ABSENCE_MAX => cause,
                Verdict::Absent(cause) | Verdict::Failed(cause) => {
                    break format!("{cause}; {}", self.remedy(service, progress.scope));
                }
                Verdict::Waiting(cause) => {
                    present_at = Instant::now();
                    cause
                }
            };
            if advanced_at.elapsed() > self.timeout {
                let seconds = self.timeout.as_secs_f32();
                let remedy = format!("follow the progress with `skein services {service}`");
                break format!("after {seconds} s, {awaited}; {remedy}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        Err(self.error(&format!(
            "not every instance of {service} works with it: {cause}"
        )))
    }

    /// A second rollback would commit the withdrawn version again. After a rotation, the cause may be
    /// an earlier change, and a rollback past that one keeps the Secret's values.
    fn remedy(&self, service: &str, scope: Scope) -> String {
        if self.is_rollback {
            format!("check the instance's log, and `skein services {service}`")
        } else if scope.secret {
            "instances may still have earlier values of the Secret; fix the Secret or the \
             Settings, or find the last version that worked in `skein config history`, and \
             restore it with `skein config rollback VERSION`"
                .to_owned()
        } else {
            "fix the change, or undo it with `skein config rollback`".to_owned()
        }
    }

    fn unchecked(&self, cause: &CommandError) -> CommandError {
        self.error(&format!("its instances could not be checked: {cause}"))
    }

    fn error(&self, problem: &str) -> CommandError {
        let revision = self.config_revision;
        let message = format!("config revision {revision} was committed, but {problem}");
        CommandError::new(ErrorKind::NotApplied, message)
    }
}

/// The Services whose probe changes, or whose Settings are among `changes` or use a Secret that is.
async fn services(
    session: &Session,
    changes: &[Change],
) -> Result<BTreeMap<String, Scope>, CommandError> {
    let resources = Vec::from_iter(changes.iter().flat_map(Change::versions::<Value>));
    let settings = resources.iter().filter(|it| it["kind"] == "Settings");
    let mut services = BTreeMap::<String, Scope>::new();
    for service in settings.filter_map(|it| qualified(it, "service")) {
        services.entry(service).or_default().settings = true;
    }
    let secrets = BTreeSet::from_iter(resources.iter().filter_map(secret_with_values));
    for namespace in BTreeSet::from_iter(secrets.iter().map(|it| &it.name.namespace)) {
        let prefix = format!("{CONFIG_PREFIX}{namespace}/Settings/");
        let request = RangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into(),
            ..RangeRequest::default()
        };
        for stored in session.store().range(request).await?.kvs {
            let parsed = parse_value(&String::from_utf8_lossy(&stored.key), &stored.value).ok();
            // Settings of a later release may use any Secret.
            if parsed.is_none_or(|it| secrets.iter().any(|secret| it.refers_to(secret))) {
                let settings: Value = serde_json::from_slice(&stored.value).unwrap_or_default();
                if let Some(service) = qualified(&settings, "service") {
                    let scope = services.entry(service).or_default();
                    (scope.settings, scope.secret) = (true, true);
                }
            }
        }
    }
    for service in changes.iter().filter_map(service_with_new_probe) {
        services.entry(service).or_default().probe = true;
    }
    Ok(services)
}

fn service_with_new_probe(change: &Change) -> Option<String> {
    let mut versions = change
        .versions::<Value>()
        .filter(|it| it["kind"] == "Service");
    let (before, after) = (versions.next()?, versions.next()?);
    let differs = PROBE_FIELDS.iter().any(|it| before[*it] != after[*it]);
    qualified(&after, "name").filter(|_| differs)
}

fn secret_with_values(resource: &Value) -> Option<ResourceId> {
    if resource["kind"] != "Secret" || resource["values"].is_null() {
        return None;
    }
    let (namespace, name) = (namespace_of(resource), resource["name"].as_str()?);
    ResourceId::from_key(&format!("{CONFIG_PREFIX}{namespace}/Secret/{name}"))
}

fn namespace_of(resource: &Value) -> &str {
    resource["namespace"].as_str().unwrap_or(DEFAULT_NAMESPACE)
}

/// The name in `field`, as `namespace/name`.
fn qualified(resource: &Value, field: &str) -> Option<String> {
    let name = resource[field].as_str()?;
    Some(format!("{}/{name}", namespace_of(resource)))
}
