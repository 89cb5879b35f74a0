//! The names of variables and files. The holder of an instance checks them again before it uses them.

const NAME_BYTES_MAX: usize = 255;
pub(super) const VARIABLE_NAME_REMEDY: &str =
    "use 1 to 255 letters, digits, `_`, `.` or `-`, starting with a letter or `_`";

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

/// Whether `skein run` refuses this variable unless `--settings-env` spells it out.
pub fn is_protected_variable(name: &str) -> bool {
    let upper = name.to_ascii_uppercase();
    let is_in = |list: &str| list.split(' ').any(|it| matches_variable(it, &upper));
    is_in(PROTECTED) && !is_in(HARMLESS)
}

/// Whether `name` matches `pattern`, which may have one `*`.
pub fn matches_variable(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|it| it.ends_with(end)),
        None => pattern == name,
    }
}

/// Whether `name` can name an environment variable.
pub fn is_valid_variable_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b"_.-".contains(&it))
}

/// Whether `name` is a relative path that stays inside its directory, in its only spelling. Names
/// that start with `..` are reserved for the holder.
pub fn is_valid_file_name(name: &str) -> bool {
    let is_valid = |part: &str| !matches!(part, "" | ".") && !part.starts_with("..");
    name.len() <= NAME_BYTES_MAX
        && !name.contains(|it: char| it.is_control() || it == '\\')
        && name.split('/').all(is_valid)
}

/// The directories that lead to a file.
pub(super) fn parents(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('/').map(|(end, _)| &name[..end])
}
