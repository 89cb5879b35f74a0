//! Tests of merging the flags with the config file.

use super::*;
use clap::Parser;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    node: Node,
}

fn resolve(arguments: &[&str]) -> Result<NodeOptions, CommandError> {
    let line = Line::try_parse_from(["node"].iter().chain(arguments)).unwrap();
    Ok(line.node.with_config_file()?.resolve()?.options)
}

#[test]
fn flags_override_the_file_and_the_file_overrides_defaults() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.yaml");
    std::fs::write(
        &file,
        "name: from-file\nworkers: 3\nlabels: { tier: edge, rack: r1 }\njoin: [\"a:1\"]\n",
    )
    .unwrap();
    let file = file.to_str().unwrap();
    let options = resolve(&[
        "--config",
        file,
        "--name",
        "from-flag",
        "--label",
        "rack=r2",
    ])
    .unwrap();
    assert_eq!(options.name.as_str(), "from-flag");
    assert_eq!(options.workers, 3);
    assert_eq!(options.join, ["a:1"]);
    assert_eq!(options.labels["tier"], "edge");
    assert_eq!(options.labels["rack"], "r2");
    assert_eq!(options.addresses.client.advertise.port(), 2379);
}

#[test]
fn store_limits_come_from_flags_and_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.yaml");
    let text = "quota: 1GiB\nhistory-retention: 2h\nhistory-max-bytes: 64MiB\nmax-txn-ops: 256\nmin-lease-ttl: 5s\n";
    std::fs::write(&file, text).unwrap();
    let file = file.to_str().unwrap();
    let from = |more: &[&str]| {
        let arguments = [&["--config", file, "--name", "n"], more].concat();
        resolve(&arguments).unwrap().limits
    };
    let limits = from(&["--quota", "0B", "--max-request-bytes", "2MiB"]);
    assert_eq!(limits.quota_bytes, Limits::default().quota_bytes);
    assert_eq!((limits.request_bytes, limits.txn_ops), (2 << 20, 256));
    assert_eq!(limits.lease_ttl_min, 5);
    let limits = from(&["--history-min-revisions", "5"]);
    assert_eq!(limits.quota_bytes, 1 << 30);
    let expected = HistoryLimits {
        retention: Duration::from_secs(7_200),
        min_revisions: 5,
        max_bytes: 64 << 20,
    };
    assert_eq!(limits.history, expected);
}

#[test]
fn an_unknown_key_in_the_file_is_reported_with_its_position() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.yaml");
    std::fs::write(&file, "name: n1\nworker: 3\n").unwrap();
    let error = resolve(&["--config", file.to_str().unwrap()]).unwrap_err();
    assert_eq!(error.kind.exit_code(), 2);
    assert!(error.message.contains("worker"), "{}", error.message);
    assert!(error.message.contains("node.yaml:2:1"), "{}", error.message);
}

#[test]
fn scheduled_snapshots_require_a_directory() {
    let options = resolve(&["--name", "n", "--snapshot-dir", "/backup"]).unwrap();
    let schedule = options.snapshots.expect("a schedule");
    assert_eq!(
        (schedule.interval, schedule.keep),
        (SNAPSHOT_INTERVAL, SNAPSHOT_KEEP)
    );
    let error = resolve(&["--name", "n", "--snapshot-keep", "3"]).unwrap_err();
    assert!(
        error.message.contains("--snapshot-dir"),
        "{}",
        error.message
    );
}

#[test]
fn invalid_settings_are_usage_errors() {
    let resolve_dead = |text| resolve(&["--name", "n", "--remove-dead-after", text]);
    let day = Some(Duration::from_secs(24 * 3600));
    assert_eq!(resolve_dead("24h").unwrap().limits.remove_dead_after, day);
    assert_eq!(
        resolve_dead("never").unwrap().limits.remove_dead_after,
        None
    );
    let error = resolve_dead("soon").unwrap_err();
    assert!(error.message.contains("never"), "{}", error.message);
    let resolve_compare = |text| {
        let resolved = resolve(&["--name", "n", "--corruption-check-interval", text]);
        resolved.map(|options| options.corruption_check_interval)
    };
    assert_eq!(resolve_compare("24h").unwrap(), day);
    assert_eq!(resolve_compare("never").unwrap(), None);
    assert!(resolve_compare("0s").is_err(), "a zero interval is invalid");
    let error = resolve(&["--name", "n", "--client-addr", "192.0.2.7:2379"]).unwrap_err();
    assert_eq!(error.kind.exit_code(), 2);
    assert!(error.message.contains("--insecure"), "{}", error.message);
}

#[test]
fn addresses_are_lists_in_flags_and_in_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.yaml");
    let text = "client-addr: [localhost:1, '127.0.0.2:2']\npeer-addr: 127.0.0.1:3, 127.0.0.2:4\n\
                heartbeat-interval: 200\nelection-timeout: 3s\nwatch-progress-notify-interval: 5s\n";
    std::fs::write(&file, text).unwrap();
    let config = ["--name", "n", "--config", file.to_str().unwrap()];
    let flags = ["--admin-addr", ":5", "--advertise", "n.test"];
    let options = resolve(&[&config[..], &flags].concat()).unwrap();
    let addresses = &options.addresses;
    assert_eq!(addresses.client.listen.len(), 2);
    assert_eq!(addresses.peer.listen[1].port(), 4);
    assert_eq!(addresses.admin.listen[0].to_string(), "0.0.0.0:5");
    assert_eq!(addresses.admin.advertise.to_string(), "n.test:5");
    assert_eq!(options.timings.heartbeat, Duration::from_millis(200));
    assert_eq!(
        options.limits.lease_ttl_min, 5,
        "a lease outlasts an election"
    );
    assert_eq!(
        options.limits.watch_progress_interval,
        Duration::from_secs(5)
    );
}

#[test]
fn the_example_config_is_valid_with_every_setting_uncommented() {
    let example = include_str!("../../../../../packaging/node.yaml");
    let uncomment = |line: &'static str| match line.strip_prefix('#') {
        Some(setting) if setting.starts_with(char::is_alphabetic) => setting,
        _ => line,
    };
    let text: Vec<&str> = example.lines().map(uncomment).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text.join("\n")).unwrap();
    let options = resolve(&["--config", file.path().to_str().unwrap()]).unwrap();
    let peer = options.addresses.peer.advertise;
    assert_eq!(peer.to_string(), "node1.example.com:2380");
}

#[test]
fn renamed_flags_keep_their_old_names_on_the_command_line_and_in_the_file() {
    let new = [
        "corruption-check-interval",
        "history-retention",
        "snapshot-interval",
        "wal-segment-size",
    ];
    let old = [
        "compare-every",
        "history-keep",
        "snapshot-every",
        "log-file",
    ];
    let common = ["--name", "n", "--snapshot-dir", "/backup"];
    for names in [new, old] {
        let settings = names.into_iter().zip(["1m", "2m", "3m", "16KiB"]);
        let (flags, lines): (Vec<_>, Vec<_>) = settings
            .map(|(name, value)| (format!("--{name}={value}"), format!("{name}: {value}")))
            .unzip();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, lines.join("\n")).unwrap();
        let from_flags = flags.iter().map(String::as_str).collect();
        let from_file = vec!["--config", file.path().to_str().unwrap()];
        for arguments in [from_flags, from_file] {
            let options = resolve(&[&common[..], &arguments].concat()).unwrap();
            let minutes = Duration::from_mins;
            assert_eq!(options.corruption_check_interval, Some(minutes(1)));
            assert_eq!(options.limits.history.retention, minutes(2));
            assert_eq!(options.snapshots.unwrap().interval, minutes(3));
            assert_eq!(options.wal_segment_bytes, Some(16 << 10));
        }
    }
}

#[test]
fn the_auth_token_ttl_is_in_seconds_or_a_duration() {
    let with_ttl = |text: &str| resolve(&["--name", "n", "--auth-token-ttl", text]);
    for text in ["120", "2m"] {
        assert_eq!(with_ttl(text).unwrap().limits.auth_token_ttl.as_secs(), 120);
    }
    assert!(with_ttl("soon").is_err());
}
