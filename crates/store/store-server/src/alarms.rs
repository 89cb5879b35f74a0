//! Alarms that an operator raises with etcd's `Alarm` call, and the requests that they block.
//!
//! Each is an empty key, `/skein/alarms/<type>/<member id>`, so it is replicated, stored and backed
//! up like any other. Alarms that Skein raises itself are not stored: see `write::quota` and
//! `corruption`.

use std::sync::LazyLock;

use bytes::Bytes;
use model::ALARM_PREFIX;
use store_api::errors;
use store_api::etcdserverpb::{AlarmMember, AlarmType};
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Command, DeleteOp, Image, ImportStep, KeyRange, PutOp, RangeEnd};
use tonic::Status;

use crate::request::response::auth_error;

/// The limit of active alarms. It is needed because alarms bypass the quota.
const ALARMS_MAX: usize = 256;

/// The active alarms in `image`.
pub(crate) fn active(image: &Image) -> impl Iterator<Item = AlarmMember> {
    static KEYS: LazyLock<KeyRange> = LazyLock::new(|| KeyRange::prefix(ALARM_PREFIX));
    let keys = image.has_alarms().then(|| image.live(&KEYS));
    keys.into_iter().flatten().filter_map(|kv| parse(kv.key()))
}

/// The command that raises `alarm`.
pub(crate) fn activate(alarm: AlarmMember) -> Command {
    Command::Put(PutOp::new(key(alarm), Bytes::new()))
}

/// The command that clears `alarm`, if it is active.
pub(crate) fn deactivate(image: &Image, alarm: AlarmMember) -> Option<Command> {
    let key = key(alarm);
    image.get(key.as_bytes())?;
    Some(Command::Delete(DeleteOp::new(KeyRange::key(key))))
}

/// Whether `command` raises or clears one alarm, and does nothing else.
pub(crate) fn is_change(command: &Command) -> bool {
    match command {
        Command::Put(put) => put.value.is_empty() && put.lease == 0 && parse(&put.key).is_some(),
        Command::Delete(DeleteOp { range, .. }) => {
            *range.end() == RangeEnd::Only && parse(range.start()).is_some()
        }
        _ => false,
    }
}

/// The leader's check before it proposes `command`: only root may change alarms, and active alarms
/// block the same commands as in etcd.
///
/// # Errors
/// etcd's errors, marked as not proposed.
pub(crate) fn check_write(image: &Image, caller: &Caller, command: &Command) -> Result<(), Status> {
    let refusal = if is_change(command) {
        let raises = matches!(command, Command::Put(_));
        let is_full = raises && active(image).count() >= ALARMS_MAX;
        let denied = image.auth().check_root(caller).map_err(auth_error).err();
        denied.or_else(|| is_full.then(too_many))
    } else if !image.has_alarms() {
        None
    } else {
        active(image).find_map(|alarm| match alarm.alarm() {
            AlarmType::Corrupt if uses_data(command) => Some(errors::corrupt()),
            AlarmType::Nospace if adds_data(command) => Some(errors::no_space()),
            _ => None,
        })
    };
    refusal.map_or(Ok(()), |status| Err(Proposed::No.mark(status)))
}

/// Rejects reads while a `CORRUPT` alarm is active.
///
/// # Errors
/// etcd's "corrupt cluster".
pub(crate) fn check_read(image: &Image) -> Result<(), Status> {
    if image.has_alarms() && active(image).any(|alarm| alarm.alarm() == AlarmType::Corrupt) {
        return Err(Proposed::No.mark(errors::corrupt()));
    }
    Ok(())
}

fn too_many() -> Status {
    Status::resource_exhausted(format!(
        "skein: {ALARMS_MAX} alarms are already active; clear them with `etcdctl alarm disarm`"
    ))
}

fn uses_data(command: &Command) -> bool {
    use Command::{Compact, Delete, Grant, Put, Revoke, Txn};
    matches!(
        command,
        Put(_) | Delete(_) | Txn(_) | Compact { .. } | Grant(_) | Revoke { .. }
    ) || adds_data(command)
}

pub(crate) fn adds_data(command: &Command) -> bool {
    match command {
        Command::Txn(_) => command.any_put(|_| true),
        Command::Import(op) => op.step != ImportStep::Abort,
        _ => matches!(command, Command::Put(_) | Command::Grant(_)),
    }
}

fn key(alarm: AlarmMember) -> String {
    let kind = alarm.alarm().as_str_name();
    format!("{ALARM_PREFIX}{kind}/{:x}", alarm.member_id)
}

/// The alarm whose key is exactly `bytes`.
fn parse(bytes: &[u8]) -> Option<AlarmMember> {
    let rest = str::from_utf8(bytes.strip_prefix(ALARM_PREFIX.as_bytes())?).ok()?;
    let (kind, member) = rest.split_once('/')?;
    let kind = AlarmType::from_str_name(kind).filter(|kind| *kind != AlarmType::None)?;
    let alarm = AlarmMember {
        member_id: u64::from_str_radix(member, 16).ok()?,
        alarm: kind.into(),
    };
    (key(alarm).as_bytes() == bytes).then_some(alarm)
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal};

    use super::*;

    fn no_space(member_id: u64) -> AlarmMember {
        let alarm = AlarmType::Nospace.into();
        AlarmMember { member_id, alarm }
    }

    #[test]
    fn an_alarm_has_exactly_one_key() {
        for id in [0, 0xab, u64::MAX] {
            assert_eq!(parse(key(no_space(id)).as_bytes()), Some(no_space(id)));
        }
        for other in ["NOSPACE/0ab", "NOSPACE/AB", "NOSPACE/+1", "NONE/1", "X/1"] {
            assert_eq!(parse(format!("{ALARM_PREFIX}{other}").as_bytes()), None);
        }
    }

    #[test]
    fn limits_active_alarms_and_allows_clearing_them() {
        let mut machine = Machine::new();
        let raise = |id| Command::Put(PutOp::new(key(no_space(id)), ""));
        for id in 0..ALARMS_MAX as u64 {
            check_write(&machine.image(), &Caller::Anonymous, &raise(id)).unwrap();
            machine.apply(&Proposal::new(raise(id)));
        }
        let image = machine.image();
        assert!(check_write(&image, &Caller::Anonymous, &raise(u64::MAX)).is_err());
        let clear = deactivate(&image, no_space(3)).unwrap();
        check_write(&image, &Caller::Anonymous, &clear).unwrap();
        assert_eq!(deactivate(&image, no_space(u64::MAX)), None);
    }

    #[test]
    fn an_image_knows_whether_it_has_alarms_also_after_a_rebuild() {
        let mut machine = Machine::new();
        let raise = |id| Command::Put(PutOp::new(key(no_space(id)), ""));
        let clear = |id| Command::Delete(DeleteOp::new(KeyRange::key(key(no_space(id)))));
        for (command, count) in [
            (Command::Put(PutOp::new("other", "")), 0),
            (raise(1), 1),
            (raise(1), 1),
            (raise(2), 2),
            (clear(2), 1),
            (Command::Compact { revision: 6 }, 1),
            (clear(1), 0),
        ] {
            machine.apply(&Proposal::new(command)).result.unwrap();
            let image = machine.image();
            assert_eq!(
                (active(&image).count(), image.has_alarms()),
                (count, count > 0)
            );
            let rebuilt = Image::from_key_values(image.meta(), image.key_values().cloned(), []);
            assert_eq!(rebuilt.unwrap(), image);
        }
    }
}
