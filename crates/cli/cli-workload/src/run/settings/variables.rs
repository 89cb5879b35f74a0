//! Which variables the machine's administrator lets Settings set.

use proxy_config::settings::{is_protected_variable, is_valid_variable_name, matches_variable};

/// Linux passes at most 128 KiB in one variable, which here has a prefix.
const MAX_VARIABLE_BYTES: usize = 131_000;

/// Parses one entry of `--settings-env`. An empty one matches nothing.
pub(crate) fn pattern(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    let is_valid = text.is_empty() || is_valid_variable_name(&text.replacen('*', "A", 1));
    let pattern = is_valid.then(|| text.to_owned());
    pattern.ok_or("expected a variable's name with at most one `*`, such as APP_*")
}

/// Fails with the reason, which never contains the value. `allowed` is `--settings-env`.
pub(super) fn check(name: &str, value: &[u8], allowed: Option<&[String]>) -> Result<(), String> {
    let is_protected = is_protected_variable(name);
    let problem = if !is_valid_variable_name(name) {
        "has an invalid name"
    } else if is_protected && !allowed.is_some_and(|all| all.iter().any(|it| it == name)) {
        // The name alone would refuse all other variables.
        let others = allowed.map_or_else(|| "*".to_owned(), |all| all.join(","));
        &format!(
            "can load code or redirect the command; to allow it, use `skein run --settings-env '{others},{name}'`"
        )
    } else if allowed.is_some_and(|all| !all.iter().any(|it| matches_variable(it, name))) {
        "is not allowed by `skein run --settings-env`"
    } else if value.contains(&0) {
        "contains a NUL byte; put it in a file"
    } else if name.len() + value.len() > MAX_VARIABLE_BYTES {
        "is longer than Linux allows; put it in a file"
    } else {
        return Ok(());
    };
    Err(format!("the variable {} {problem}", name.escape_debug()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protected_variable_must_be_spelled_out() {
        let allows = |list: &str, name| {
            let list: Vec<_> = list.split(',').map(|it| pattern(it).unwrap()).collect();
            check(name, b"", Some(&list)).is_ok()
        };
        for name in [
            "LD_PRELOAD",
            "PATH",
            "https_proxy",
            "_JAVA_OPTIONS",
            "SKEIN_A",
            "PYTHONPATH",
            "PYTHONWARNINGS",
        ] {
            assert!(
                check(name, b"", None).is_err() && !allows("*,LD_*", name),
                "{name}"
            );
            assert!(allows(name, name));
        }
        for name in [
            "LOG_LEVEL",
            "NODE_ENV",
            "LISTEN_ADDR",
            "LDAP_URL",
            "PYTHONUNBUFFERED",
            "TRUST_PROXY",
        ] {
            assert!(
                check(name, b"", None).is_ok() && allows("A, *", name),
                "{name}"
            );
            assert!(!allows("", name) && !allows("APP_*", name));
        }
        assert!(check("PATH", b"", None).unwrap_err().contains("'*,PATH'"));
        assert!(check("A=B", b"", None).is_err() && check("A", b"\0", None).is_err());
        assert!(check("A", &vec![1; MAX_VARIABLE_BYTES], None).is_err());
    }
}
