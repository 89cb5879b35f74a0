//! `--user`: the account that `skein run` and its command switch to.

use std::ffi::{CString, OsString};

use cli_base::error::CommandError;
use nix::unistd::{Gid, Group, Uid, User, getegid, geteuid, initgroups, setgid, setgroups, setuid};

/// A user and a primary group.
#[derive(Debug, Clone)]
pub(super) struct Account {
    pub(super) uid: Uid,
    gid: Gid,
    /// A number need not be in the user database.
    entry: Option<User>,
}

/// Looks up a group by its name or number.
pub(super) fn group(text: &str) -> Result<Gid, String> {
    (text.parse().ok().map(Gid::from_raw))
        .or_else(|| Some(Group::from_name(text).ok()??.gid))
        .ok_or_else(|| format!("there is no group `{text}`"))
}

impl Account {
    /// Looks up `USER[:GROUP]`, where each is a name or a number.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (user, group) = match text.split_once(':') {
            Some((user, group)) => (user, Some(group)),
            None => (text, None),
        };
        let number = user.parse().ok().map(Uid::from_raw);
        let entry = number.map_or_else(|| User::from_name(user), User::from_uid);
        let entry = entry.ok().flatten();
        let uid = number.or_else(|| Some(entry.as_ref()?.uid));
        let uid = uid.ok_or_else(|| format!("there is no user `{user}`"))?;
        let gid = match (group, &entry) {
            (Some(name), _) => self::group(name)?,
            (None, Some(entry)) => entry.gid,
            (None, None) => Gid::from_raw(uid.as_raw()),
        };
        Ok(Self { uid, gid, entry })
    }

    /// Switches all threads to the account, which drops root's capabilities.
    pub(super) fn switch(&self) -> Result<(), CommandError> {
        if (geteuid(), getegid()) == (self.uid, self.gid) {
            return Ok(());
        }
        if !geteuid().is_root() {
            return Err(CommandError::usage(
                "only root can switch to another user; omit --user",
            ));
        }
        let name = (self.entry.as_ref()).and_then(|entry| CString::new(&*entry.name).ok());
        name.map_or_else(|| setgroups(&[]), |name| initgroups(&name, self.gid))
            .and_then(|()| setgid(self.gid))
            .and_then(|()| setuid(self.uid))
            .map_err(|error| {
                CommandError::failed(format!("failed to switch to uid {}: {error}", self.uid))
            })
    }

    /// The variables that would otherwise still describe root.
    pub(super) fn variables(&self) -> [(&'static str, OsString); 3] {
        let (name, home): (OsString, OsString) = match &self.entry {
            Some(entry) => (entry.name.clone().into(), entry.dir.clone().into()),
            None => (self.uid.to_string().into(), "/".into()),
        };
        [("USER", name.clone()), ("LOGNAME", name), ("HOME", home)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_names_and_numbers() {
        let ids = |text| Account::parse(text).map(|it| (it.uid.as_raw(), it.gid.as_raw()));
        assert_eq!(ids("root:7"), Ok((0, 7)));
        assert_eq!(ids("7654321"), Ok((7_654_321, 7_654_321)));
        assert_eq!(ids("7654321:root"), Ok((7_654_321, 0)));
        for unknown in ["", "no-such-user", "root:", "root:no-such-group", "-1"] {
            assert!(ids(unknown).unwrap_err().starts_with("there is no"));
        }
    }
}
