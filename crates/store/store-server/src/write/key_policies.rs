//! Enforces the formats and size limits of key policies.
//!
//! The leader does so before it proposes, because members of different releases may have different
//! parsers. So writes that are already in flight are not checked against a new policy, and can
//! exceed a size limit together.

use std::sync::Arc;
use std::time::{Duration, Instant};

use key_document::is_lock;
use model::reason::Reason;
use parking_lot::Mutex;
use store_api::verdict::{Proposed, with_reason};
use store_mvcc::{
    Caller, Command, Image, KeyPolicy, Machine, Proposal, PutOp, SharedKeyValue, printable,
};
use tokio::sync::Semaphore;
use tonic::{Code, Extensions, Status};

use crate::write::admission::{Admission, KeyRules};

/// The number of writes that are checked at once. Others wait.
const CHECKS_MAX: usize = 8;
/// No further value of a write is checked after this long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const AUTHOR_BYTES_MAX: usize = 128;

/// The compiled policies.
pub(crate) struct KeyPolicies {
    admission: Arc<dyn Admission>,
    compiled: Mutex<Vec<Compiled>>,
    checks: Arc<Semaphore>,
}

struct Compiled {
    source: SharedKeyValue,
    rules: KeyRules,
}

impl KeyPolicies {
    pub(crate) fn new(admission: Arc<dyn Admission>) -> Self {
        Self {
            admission,
            compiled: Mutex::default(),
            checks: Arc::new(Semaphore::new(CHECKS_MAX)),
        }
    }

    /// Names the author of a write, for the key history.
    pub(crate) fn set_author(&self, proposal: &mut Proposal, call: Option<&Extensions>) {
        let login = call.and_then(|call| self.admission.login_of(call));
        let certified = call.and_then(Extensions::get::<rpc::CommonName>);
        let name = match (login, &proposal.caller, certified, rpc::client_address()) {
            (Some(login), ..) => login,
            (_, Caller::User { name, .. }, ..) => name,
            (_, _, Some(certified), _) => &*certified.0,
            (.., Some(address)) => &format!("anonymous@{}", address.ip().to_canonical()),
            _ => "anonymous",
        };
        proposal.author = Some(name[..name.floor_char_boundary(AUTHOR_BYTES_MAX)].into());
    }

    /// The rules of one of the image's policies. Blocks.
    pub(crate) fn rules(&self, image: &Image, policy: &KeyPolicy) -> KeyRules {
        self.cached(policy).unwrap_or_else(|| {
            let rules = self.admission.key_rules(policy.source.value());
            let mut compiled = self.compiled.lock();
            compiled.retain(|it| {
                it.source.key() != policy.source.key() && image.get(it.source.key()).is_some()
            });
            compiled.push(Compiled {
                source: policy.source.clone(),
                rules: rules.clone(),
            });
            rules
        })
    }

    fn cached(&self, policy: &KeyPolicy) -> Option<KeyRules> {
        let compiled = self.compiled.lock();
        compiled
            .iter()
            .find(|it| Arc::ptr_eq(&it.source, &policy.source))
            .map(|it| it.rules.clone())
    }

    /// Whether [`KeyPolicies::check`] could refuse `command`.
    pub(crate) fn needs_check(&self, image: &Image, command: &Command) -> bool {
        if image.key_policies().is_empty() {
            return false;
        }
        affected(image, command).any(|policy| {
            self.cached(policy).is_none_or(|rules| {
                rules.check.is_some()
                    || rules
                        .max_size
                        .is_some_and(|limit| may_exceed(policy, command, limit))
            })
        })
    }

    /// Checks the values of every branch, and the size after the branch that would run.
    pub(crate) async fn check(
        self: Arc<Self>,
        image: Image,
        command: Command,
    ) -> Result<(), Status> {
        let permit = Arc::clone(&self.checks).acquire_owned().await;
        let checked = host::spawn_blocking(move || {
            let _permit = permit;
            self.check_blocking(&image, &command, |_| true)
        });
        let failed = |error| {
            Err(Status::internal(format!(
                "skein: the check of a KeyPolicy failed: {error}"
            )))
        };
        checked
            .await
            .unwrap_or_else(failed)
            .map_err(|status| Proposed::No.mark(status))
    }

    /// Like [`KeyPolicies::check`], on this thread. A size limit is checked only if `checks_size`
    /// returns true for its policy.
    pub(crate) fn check_blocking(
        &self,
        image: &Image,
        command: &Command,
        mut checks_size: impl FnMut(&KeyPolicy) -> bool,
    ) -> Result<(), Status> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        affected(image, command).try_for_each(|policy| {
            let rules = self.rules(image, policy);
            check_values(image, policy, &rules, command, deadline)?;
            match rules.max_size {
                Some(limit) if checks_size(policy) => check_size(image, policy, limit, command),
                _ => Ok(()),
            }
        })
    }
}

/// Whether the key history would record a write without its author. Other writes carry none, so that
/// keys without a policy cost nothing extra.
pub(crate) fn lacks_author(image: &Image, proposal: &Proposal) -> bool {
    proposal.author.is_none() && image.key_history().covers(&proposal.command)
}

/// On the leader, refuses a write from a node that has not applied its policy yet.
pub(crate) fn check_author(image: &Image, proposal: &Proposal) -> Result<(), Status> {
    match lacks_author(image, proposal) {
        true => Err(author_required()),
        false => Ok(()),
    }
}

/// The leader's error for a follower, which then sends the write again.
pub(crate) fn author_required() -> Status {
    let message = "skein: the key history needs the author of this write";
    let status = Status::failed_precondition(message);
    Proposed::No.mark(with_reason(Reason::AuthorRequired, status))
}

fn refusal(code: Code, policy: &KeyPolicy, problem: &str) -> Status {
    let message = format!("skein: KeyPolicy/{} {problem}", policy.name());
    with_reason(Reason::KeyPolicy, Status::new(code, message))
}

fn affected<'a>(image: &'a Image, command: &Command) -> impl Iterator<Item = &'a KeyPolicy> {
    image.key_policies_for(command).into_iter()
}

fn check_values(
    image: &Image,
    policy: &KeyPolicy,
    rules: &KeyRules,
    command: &Command,
    deadline: Instant,
) -> Result<(), Status> {
    let Some(check) = &rules.check else {
        return Ok(());
    };
    let mut result = Ok(());
    command.any_put(|put| {
        if policy.covers(&put.key)
            && let Some(value) = value_to_check(image, put)
        {
            let checked = match Instant::now() < deadline {
                true => check(value),
                false => Err("the check timed out; write fewer values at once".to_owned()),
            };
            result = checked.map_err(|problem| {
                let problem = format!(
                    "refuses `{}`: {problem} (the policy covers all keys that start with `{}`)",
                    printable(&put.key),
                    printable(&policy.prefix)
                );
                refusal(Code::InvalidArgument, policy, &problem)
            });
        }
        result.is_err()
    });
    result
}

fn value_to_check<'a>(image: &'a Image, put: &'a PutOp) -> Option<&'a [u8]> {
    let current = image.get(&put.key);
    let lease = current
        .filter(|_| put.ignore_lease)
        .map_or(put.lease, |kv| kv.lease);
    let value: &[u8] = match put.ignore_value {
        // A value that stays needs a check only if it was exempt.
        true => current
            .filter(|kv| is_lock(kv.key(), kv.value(), kv.lease))?
            .value(),
        false => &put.value,
    };
    (!is_lock(&put.key, value, lease)).then_some(value)
}

fn may_exceed(policy: &KeyPolicy, command: &Command, limit: u64) -> bool {
    let mut size = policy.size;
    command.any_put(|put| {
        size += (put.key.len() + put.value.len()) as u64;
        size > limit
    })
}

fn check_size(
    image: &Image,
    policy: &KeyPolicy,
    limit: u64,
    command: &Command,
) -> Result<(), Status> {
    if !may_exceed(policy, command, limit) {
        return Ok(());
    }
    let mut trial = Machine::from_image(image.clone());
    trial.apply(&Proposal {
        config_guard: Some(image.config_revision()),
        ..Proposal::internal(command.clone())
    });
    let after = trial.image();
    match after
        .key_policies()
        .iter()
        .find(|it| it.source == policy.source)
    {
        Some(KeyPolicy { size, .. }) if *size > limit.max(policy.size) => {
            let problem = format!(
                "limits `{}` to {limit} bytes, and this write needs {size}; delete keys, or raise \
                 max_size",
                printable(&policy.prefix)
            );
            Err(refusal(Code::ResourceExhausted, policy, &problem))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::GrantOp;

    use super::*;

    #[test]
    fn only_the_known_recipes_count_as_locks() {
        const UUID: &str = "0b9d1c52-ea01-11f0-8de9-0242ac120002";
        for (key, value, is_exempt) in [
            ("shop/job", "", true),
            ("shop/job/1a", "n1", true),
            ("election/leader/26", "n1", true),
            ("shop/election/leader/26", "n1", true),
            ("/locks/job", UUID, true),
            ("shop/instances/26", "n1", false),
            ("shop/election/26", "n1", false),
            ("shop/selection/a/26", "n1", false),
            ("shop/election/leader/126", "n1", false),
            ("shop/locks/job", UUID, false),
            ("/locks/job", "n1", false),
            ("/locks/job", &UUID.replace('b', "x"), false),
            ("/locks/job", &format!("{UUID}-"), false),
        ] {
            let with_lease = |lease| is_lock(key.as_bytes(), value.as_bytes(), lease);
            assert_eq!(with_lease(26), is_exempt, "{key} {value}");
            assert!(!with_lease(0), "{key} {value}");
        }
    }

    #[test]
    fn an_election_is_exempt_for_as_long_as_it_has_its_lease() {
        let mut machine = Machine::new();
        let campaign = PutOp {
            lease: 26,
            ..PutOp::new("shop/leader/1a", "n1")
        };
        assert_eq!(value_to_check(&machine.image(), &campaign), None);
        for command in [
            Command::Grant(GrantOp {
                id: 26,
                ttl: 60,
                age_ms: 0,
            }),
            Command::Put(campaign),
        ] {
            machine.apply(&Proposal::new(command)).result.unwrap();
        }
        let proclaim = PutOp {
            ignore_lease: true,
            ..PutOp::new("shop/leader/1a", "n2")
        };
        assert_eq!(value_to_check(&machine.image(), &proclaim), None);
        let detach = PutOp {
            ignore_value: true,
            ..PutOp::new("shop/leader/1a", "")
        };
        assert_eq!(value_to_check(&machine.image(), &detach), Some(&b"n1"[..]));
    }
}
