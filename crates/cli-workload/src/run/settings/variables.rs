//! Which variables the machine's administrator lets Settings set.

use proxy_config::settings::is_valid_variable_name;

/// Linux passes at most 128 KiB in one variable, which here has a prefix.
const MAX_VARIABLE_BYTES: usize = 131_000;

/// The well-known variables that load code or redirect a process, in any case.
const PROTECTED: &str = "\
    LD_* GLIBC_TUNABLES GCONV_PATH GETCONF_DIR LOCPATH NLSPATH MALLOC_TRACE HOSTALIASES \
    LOCALDOMAIN RES_OPTIONS RESOLV_HOST_CONF TZDIR TERMINFO* TERMCAP \
    PATH HOME SHELL TMPDIR XDG_* EDITOR VISUAL PAGER BROWSER LESSOPEN LESSCLOSE *_ASKPASS \
    BASH* SHELLOPTS IFS CDPATH FPATH GLOBIGNORE PS4 PROMPT_COMMAND ZDOTDIR \
    NODE_OPTIONS NODE_PATH NODE_EXTRA_CA_CERTS NODE_TLS_REJECT_UNAUTHORIZED NPM_CONFIG_* BUN_OPTIONS \
    PYTHON* GUNICORN_CMD_ARGS PERL* RUBYOPT RUBYLIB RUBYPATH GEM_HOME GEM_PATH BUNDLE_GEMFILE \
    PHPRC PHP_INI_SCAN_DIR LUA_* TCLLIBPATH R_PROFILE* ERL_*FLAGS ERL_LIBS ELIXIR_ERL_OPTIONS \
    JAVA_TOOL_OPTIONS *JAVA_OPTIONS *JAVA_OPTS JVM_OPTS CATALINA_OPTS JAVA_HOME CLASSPATH \
    DOTNET_STARTUP_HOOKS DOTNET_ADDITIONAL_DEPS DOTNET_ROOT* DOTNET_PROFILER* CORECLR_* \
    GOFLAGS RUSTC* GIT_CONFIG* GIT_SSH* GIT_EXEC_PATH GIT_PROXY_COMMAND GIT_EXTERNAL_DIFF \
    GTK_MODULES GIO_EXTRA_MODULES QT_PLUGIN_PATH SASL_PATH KRB5_CONFIG DOCKER_HOST DOCKER_CONFIG \
    OPENSSL_* SSL_CERT_FILE SSL_CERT_DIR SSLKEYLOGFILE *_CA_BUNDLE \
    *HTTP_PROXY *HTTPS_PROXY *FTP_PROXY *GRPC_PROXY ALL_PROXY NO_PROXY SOCKS*_PROXY WS*_PROXY RSYNC_PROXY \
    NOTIFY_SOCKET LISTEN_PID* LISTEN_FD* WATCHDOG_PID WATCHDOG_USEC SKEIN_*";
/// The exceptions: common variables that only set a mode.
const HARMLESS: &str = "\
    PYTHONUNBUFFERED PYTHONDONTWRITEBYTECODE PYTHONFAULTHANDLER PYTHONHASHSEED PYTHONIOENCODING \
    PYTHONUTF8 PYTHONOPTIMIZE PYTHONASYNCIODEBUG PYTHONTRACEMALLOC PYTHON_ENV \
    NPM_CONFIG_LOGLEVEL NPM_CONFIG_PRODUCTION LD_SDK_KEY";

/// Parses one entry of `--settings-env`. An empty one matches nothing.
pub(crate) fn pattern(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    let is_valid = text.is_empty() || is_valid_variable_name(&text.replacen('*', "A", 1));
    let pattern = is_valid.then(|| text.to_owned());
    pattern.ok_or("expected a variable's name with at most one `*`, such as APP_*")
}

/// Fails with the reason, which never contains the value. `allowed` is `--settings-env`.
pub(super) fn check(name: &str, value: &[u8], allowed: Option<&[String]>) -> Result<(), String> {
    let upper = name.to_ascii_uppercase();
    let is_in = |list: &str| list.split(' ').any(|it| matches(it, &upper));
    let is_protected = is_in(PROTECTED) && !is_in(HARMLESS);
    let problem = if !is_valid_variable_name(name) {
        "has an invalid name"
    } else if is_protected && !allowed.is_some_and(|all| all.iter().any(|it| it == name)) {
        // The name alone would refuse all other variables.
        let others = allowed.map_or_else(|| "*".to_owned(), |all| all.join(","));
        &format!(
            "can load code or redirect the command; to allow it, use `skein run --settings-env '{others},{name}'`"
        )
    } else if allowed.is_some_and(|all| !all.iter().any(|it| matches(it, name))) {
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

fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|it| it.ends_with(end)),
        None => pattern == name,
    }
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
