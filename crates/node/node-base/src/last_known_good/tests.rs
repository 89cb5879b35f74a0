//! Tests of saving and loading the last-known-good config, including corruption and power loss.

use proxy_config::parse_documents;

use super::*;

const MESH: Option<MeshId> = Some(MeshId(7));

/// One cluster for each port, plus one that never changes.
fn set(ports: &[u16]) -> ConfigSet {
    let cluster =
        |port: &u16| format!("{{kind: Cluster, name: c{port}, endpoints: ['10.0.0.1:{port}']}}");
    let mut all: Vec<String> = ports.iter().map(cluster).collect();
    all.push("{kind: Cluster, name: a, endpoints: ['10.0.0.1:1']}".to_owned());
    let documents = parse_documents("test", &all.join("\n---\n")).unwrap();
    documents.into_iter().collect()
}

fn saved(data_dir: &Path, writer: &ConfigWriter, revision: u64, ports: &[u16]) -> LastKnownGood {
    writer
        .save(&set(ports), MESH, ConfigRevision(revision))
        .unwrap();
    let resources = set(ports);
    let resources = resources.resources();
    let text = |json: Vec<u8>| String::from_utf8(json).unwrap();
    let mut resources: Vec<_> = resources
        .map(|it| (it.key(), text(it.canonical_json())))
        .collect();
    resources.sort();
    let expected = LastKnownGood {
        first_edition: Some(Edition::V0_5),
        later_first_edition: None,
        mesh_id: MESH,
        config_revision: ConfigRevision(revision),
        resources,
    };
    assert_eq!(
        LastKnownGood::load(data_dir).unwrap().as_ref(),
        Some(&expected)
    );
    expected
}

#[test]
fn a_change_is_appended_without_rewriting_the_base() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(LastKnownGood::load(dir.path()).unwrap(), None);
    let writer = ConfigWriter::new(dir.path().to_owned());
    saved(dir.path(), &writer, 1, &[80]);
    let base = std::fs::read(dir.path().join(FILE)).unwrap();
    saved(dir.path(), &writer, 2, &[80, 81]);
    saved(dir.path(), &writer, 3, &[81]);
    saved(dir.path(), &writer, 4, &[]);
    assert_eq!(std::fs::read(dir.path().join(FILE)).unwrap(), base);
    // A new process rewrites the base, then appends to a new journal.
    let writer = ConfigWriter::new(dir.path().to_owned());
    saved(dir.path(), &writer, 4, &[]);
    assert_ne!(std::fs::read(dir.path().join(FILE)).unwrap(), base);
    saved(dir.path(), &writer, 5, &[90]);
}

#[test]
fn the_journal_is_compacted_periodically() {
    let dir = tempfile::tempdir().unwrap();
    let writer = ConfigWriter::new(dir.path().to_owned());
    let (mut largest, mut compactions) = (0, 0);
    for revision in 1..=1000 {
        let ports = [80, 1000 + u16::try_from(revision).unwrap()];
        let before = std::fs::metadata(dir.path().join(journal::FILE)).map_or(0, |it| it.len());

        writer
            .save(&set(&ports), MESH, ConfigRevision(revision))
            .unwrap();
        let bytes = std::fs::metadata(dir.path().join(journal::FILE))
            .unwrap()
            .len();
        largest = largest.max(bytes);
        compactions += usize::from(bytes < before);
    }
    assert!(
        compactions >= 1 && largest <= 65 << 10,
        "{compactions} times, {largest} bytes"
    );
    saved(dir.path(), &writer, 1001, &[80]);
}

#[test]
fn detects_any_bit_flip_or_truncation_of_the_base() {
    let dir = tempfile::tempdir().unwrap();
    ConfigWriter::new(dir.path().to_owned())
        .save(&set(&[80]), MESH, ConfigRevision(1))
        .unwrap();
    let path = dir.path().join(FILE);
    let good = std::fs::read(&path).unwrap();
    for at in 0..good.len() {
        let mut flipped = good.clone();
        flipped[at] ^= 1;
        std::fs::write(&path, &flipped).unwrap();
        assert!(
            LastKnownGood::load(dir.path()).is_err(),
            "bit flipped in byte {at}"
        );
        std::fs::write(&path, &good[..at]).unwrap();
        assert!(LastKnownGood::load(dir.path()).is_err(), "cut at byte {at}");
    }
}

/// However the journal is damaged, the result is a complete config that was once active.
#[test]
fn a_corrupt_journal_yields_an_earlier_config() {
    let dir = tempfile::tempdir().unwrap();
    let writer = ConfigWriter::new(dir.path().to_owned());
    let steps: [&[u16]; 4] = [&[80], &[80, 81], &[82], &[]];
    let active: Vec<_> = std::iter::zip(1.., steps)
        .map(|(revision, ports)| saved(dir.path(), &writer, revision, ports))
        .collect();
    let path = dir.path().join(journal::FILE);
    let good = std::fs::read(&path).unwrap();
    let mut seen = [0; 4];
    let mut check = |bytes: &[u8], what: &str, at: usize| {
        std::fs::write(&path, bytes).unwrap();
        let found = LastKnownGood::load(dir.path()).unwrap().unwrap();
        let which = active.iter().position(|known| *known == found);
        seen[which.unwrap_or_else(|| panic!("{what} {at}: {found:?}"))] += 1;
    };
    for at in 0..good.len() {
        let mut flipped = good.clone();
        flipped[at] ^= 1;
        check(&flipped, "bit flipped in byte", at);
        check(&good[..at], "cut at byte", at);
    }
    assert!(seen[..3].iter().all(|&times| times > 0), "{seen:?}");
    assert_eq!(seen[3], 0, "all corruption is detected");
}

#[test]
fn ignores_the_journal_of_another_base() {
    let dir = tempfile::tempdir().unwrap();
    let writer = ConfigWriter::new(dir.path().to_owned());
    saved(dir.path(), &writer, 1, &[80]);
    saved(dir.path(), &writer, 2, &[81]);
    let path = dir.path().join(journal::FILE);
    let older = std::fs::read(&path).unwrap();
    let writer = ConfigWriter::new(dir.path().to_owned());
    let newest = saved(dir.path(), &writer, 3, &[82]);
    // Simulate a power failure between writing the two files.
    std::fs::write(&path, older).unwrap();
    assert_eq!(LastKnownGood::load(dir.path()).unwrap(), Some(newest));
}

#[test]
fn compaction_leaves_the_newest_config_in_the_base() {
    let dir = tempfile::tempdir().unwrap();
    let writer = ConfigWriter::new(dir.path().to_owned());
    writer.compact().unwrap();
    saved(dir.path(), &writer, 1, &[80]);
    let newest = saved(dir.path(), &writer, 2, &[81]);
    writer.compact().unwrap();
    let base = || file::load::<LastKnownGood>(dir.path().join(FILE), HEADER);
    assert_eq!(base().unwrap().as_ref(), Some(&newest));
    assert_eq!(LastKnownGood::load(dir.path()).unwrap(), Some(newest));
    // Saving still works after compaction.
    saved(dir.path(), &writer, 3, &[82]);
}

fn kept_revisions(data_dir: &Path) -> Vec<u64> {
    let kept = previous::load(data_dir).unwrap();
    kept.iter().map(|it| it.revision.0).collect()
}

#[test]
fn the_previous_configs_are_kept_across_restarts_up_to_a_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = ConfigWriter::new(dir.path().to_owned());
    let mut expected = Vec::new();
    for revision in 1..=14_u16 {
        if revision % 4 == 0 {
            writer = ConfigWriter::new(dir.path().to_owned());
        }
        let ports = [80, 100 + revision, 82];
        let ports = &ports[..=usize::from(revision % 3)];
        let config = saved(dir.path(), &writer, revision.into(), ports);
        expected.insert(0, previous::KeptConfig::from(config).resources);
    }
    let kept = previous::load(dir.path()).unwrap();
    let resources: Vec<_> = kept.into_iter().map(|it| it.resources).collect();
    assert_eq!(resources, expected[..=previous::STEPS_MAX]);
}

#[test]
fn going_back_keeps_the_later_configs_and_a_lost_file_ends_the_history() {
    let dir = tempfile::tempdir().unwrap();
    let writer = ConfigWriter::new(dir.path().to_owned());
    for revision in [1, 2, 3, 3, 4, 3] {
        saved(dir.path(), &writer, revision.into(), &[80 + revision]);
    }
    assert_eq!(kept_revisions(dir.path()), [3, 4, 2, 1]);
    let undo_of_3 = dir.path().join(previous::DIRECTORY).join("2.json");
    std::fs::write(undo_of_3, "torn").unwrap();
    assert_eq!(kept_revisions(dir.path()), [3, 4]);
}

#[test]
fn each_previous_config_keeps_the_edition_that_it_ran_with() {
    let dir = tempfile::tempdir().unwrap();
    let of_0_2 = LastKnownGood {
        config_revision: ConfigRevision(1),
        ..LastKnownGood::default()
    };
    write(&dir.path().join(FILE), HEADER, &of_0_2).unwrap();
    let save = |revision, defaults: &str| {
        let resources = ConfigSet::from_iter(parse_documents("", defaults).unwrap());
        let writer = ConfigWriter::new(dir.path().to_owned());
        (writer.save(&resources, None, ConfigRevision(revision))).unwrap();
        let kept = previous::load(dir.path()).unwrap();
        Vec::from_iter(kept.iter().map(|config| config.first_edition.unwrap()))
    };
    assert_eq!(save(2, "{kind: Defaults, edition: v0.5}"), [OLDEST; 2]);
    assert_eq!(save(3, "kind: Defaults"), [CURRENT, OLDEST, OLDEST]);
}
