//! The last part of `--wait`: waits until the instances run the Settings that a change names.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cli_base::client::session::Session;
use cli_base::client::views::{ViewQuery, short_name};
use cli_base::error::{CommandError, ErrorKind, PERMISSION_REMEDY};
use cli_base::output::Output;
use mesh_report::report::SettingsState;
use mesh_report::view::{Instances, SettingsRow, ViewName};
use model::CONFIG_PREFIX;
use proxy_config::DEFAULT_NAMESPACE;
use serde_json::Value;
use store_api::etcdserverpb::RangeRequest;
use store_client::prefix_end;

use crate::changes::Change;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A wait for instances, after their nodes have applied the config.
pub(crate) struct InstanceWait<'a> {
    pub(crate) session: &'a Session,
    pub(crate) config_revision: u64,
    pub(crate) live_nodes: &'a [String],
    /// For each instance, because they restart one at a time.
    pub(crate) timeout: Duration,
}

impl InstanceWait<'_> {
    /// Unchanged resources count too, so that a repeated command does not hide a stopped sequence.
    pub(crate) async fn run(
        &self,
        changes: &[Change],
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let waited = async {
            for service in services(self.session, changes).await? {
                self.wait_for(&service, output).await?;
            }
            Ok::<_, CommandError>(())
        };
        match waited.await {
            // The caller may write config without the right to see instances.
            Err(error) if error.message.ends_with(PERMISSION_REMEDY) => {
                output.note(&format!(
                    "warning: did not wait for instances to take their settings: {}",
                    error.message
                ));
                Ok(())
            }
            result => result,
        }
    }

    async fn wait_for(&self, service: &str, output: &mut Output<'_>) -> Result<(), CommandError> {
        let query = ViewQuery::new(ViewName::Instances)
            .with("service", Some(service))
            .with("settings", Some(true));
        let service = short_name(service);
        let (mut most, mut advanced_at) = (None, Instant::now());
        loop {
            let awaited = match query.send::<Instances>(self.session).await {
                Ok(view) => {
                    let settings = view.services.iter().flat_map(|it| &it.settings);
                    let rows = Vec::from_iter(settings.flat_map(|it| &it.instances));
                    let find = |wanted| {
                        rows.iter()
                            .find(|it| state(it) == wanted)
                            .map(|it| describe(it))
                    };
                    if let Some(failed) = find(SettingsState::Failed) {
                        let remedy = "fix the settings, or undo them with `skein config rollback`";
                        return Err(self.error(service, &format!("{failed}; {remedy}")));
                    }
                    let mut missing = view.origin.missing.iter();
                    let missing = missing.find(|it| self.live_nodes.contains(&it.node));
                    let awaited = [
                        SettingsState::Restarting,
                        SettingsState::Waiting,
                        SettingsState::Unknown,
                    ]
                    .into_iter()
                    .find_map(find);
                    let awaited =
                        awaited.or_else(|| missing.map(|it| format!("{} {}", it.node, it.reason)));
                    let current = Some(count(&rows, SettingsState::Current));
                    if !rows.is_empty() && (current > most || awaited.is_none()) {
                        (most, advanced_at) = (current, Instant::now());
                        output.note(&progress(service, &rows));
                    }
                    awaited
                }
                // The Service was deleted with its Settings.
                Err(error) if error.kind == ErrorKind::NotFound => None,
                Err(error) if error.kind == ErrorKind::Unreachable => Some(error.message),
                Err(error) => return Err(error),
            };
            let Some(awaited) = awaited else {
                return Ok(());
            };
            if advanced_at.elapsed() > self.timeout {
                let seconds = self.timeout.as_secs_f32();
                let remedy = format!("follow the progress with `skein services {service}`");
                return Err(self.error(service, &format!("after {seconds} s, {awaited}; {remedy}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn error(&self, service: &str, cause: &str) -> CommandError {
        let message = format!(
            "config revision {} was committed, but not every instance of {service} runs its settings: {cause}",
            self.config_revision
        );
        CommandError::new(ErrorKind::NotApplied, message)
    }
}

/// How far the instance is with the version in its node's config.
fn state(row: &SettingsRow) -> SettingsState {
    match row.report.offered == row.report.wanted {
        true => row.report.state,
        false => SettingsState::Waiting,
    }
}

fn count(rows: &[&SettingsRow], wanted: SettingsState) -> usize {
    rows.iter().filter(|it| state(it) == wanted).count()
}

fn describe(row: &SettingsRow) -> String {
    let verb = match state(row) {
        SettingsState::Failed => "failed",
        SettingsState::Restarting => "is still trying them",
        _ => "is still waiting",
    };
    let reason = row.report.reason.as_ref().map(|it| format!(" ({it})"));
    format!(
        "{} on {} {verb}{}",
        row.report.id,
        row.node,
        reason.unwrap_or_default()
    )
}

fn progress(service: &str, rows: &[&SettingsRow]) -> String {
    let (current, all) = (count(rows, SettingsState::Current), rows.len());
    let line = format!("{service}: {current} of {all} instances run the settings");
    match count(rows, SettingsState::AwaitsStart) {
        0 => line,
        later => format!("{line}; {later} will take them at the next start"),
    }
}

/// The Services of the Settings among `changes`, and of those that use a Secret among them.
async fn services(session: &Session, changes: &[Change]) -> Result<BTreeSet<String>, CommandError> {
    let resources = changes.iter().flat_map(Change::versions);
    let settings = resources.clone().filter(|it| it["kind"] == "Settings");
    let mut services = BTreeSet::from_iter(settings.filter_map(service_of));
    let secrets = resources.filter(|it| it["kind"] == "Secret" && !it["values"].is_null());
    for namespace in BTreeSet::from_iter(secrets.clone().map(namespace_of)) {
        let prefix = format!("{CONFIG_PREFIX}{namespace}/Settings/");
        let request = RangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into(),
            ..RangeRequest::default()
        };
        for stored in session.store().range(request).await?.kvs {
            let settings: Value = serde_json::from_slice(&stored.value).unwrap_or_default();
            if secrets
                .clone()
                .any(|it| namespace_of(it) == namespace && uses(&settings, &it["name"]))
            {
                services.extend(service_of(&settings));
            }
        }
    }
    Ok(services)
}

fn namespace_of(resource: &Value) -> &str {
    resource["namespace"].as_str().unwrap_or(DEFAULT_NAMESPACE)
}

fn service_of(settings: &Value) -> Option<String> {
    Some(format!(
        "{}/{}",
        namespace_of(settings),
        settings["service"].as_str()?
    ))
}

fn uses(settings: &Value, secret: &Value) -> bool {
    let overrides = settings["overrides"].as_array().into_iter().flatten();
    let maps = overrides
        .chain([settings])
        .flat_map(|it| [&it["env"], &it["files"]]);
    maps.filter_map(Value::as_object)
        .flatten()
        .any(|(_, value)| value["secret"] == *secret)
}
