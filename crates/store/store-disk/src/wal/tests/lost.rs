//! A log that is deleted, moved or replaced while it is open.

use super::*;

fn delete_segments(dir: &Path) {
    for (_, path) in segment::list(dir).unwrap() {
        fs::remove_file(path).unwrap();
    }
}

fn replace_with_copy(dir: &Path) {
    let aside = dir.with_extension("old");
    fs::rename(dir, &aside).unwrap();
    fs::create_dir(dir).unwrap();
    for (_, path) in segment::list(&aside).unwrap() {
        fs::copy(&path, dir.join(path.file_name().unwrap())).unwrap();
    }
}

const LOSSES: [fn(&Path); 5] = [
    delete_segments,
    replace_with_copy,
    |dir| fs::remove_dir_all(dir).unwrap(),
    |dir| fs::remove_dir_all(dir.parent().unwrap()).unwrap(),
    |dir| fs::rename(dir, dir.with_extension("old")).unwrap(),
];

#[test]
fn no_entry_or_vote_is_acknowledged_after_the_loss() {
    // The larger entry starts a new segment.
    for (lose, size) in LOSSES.iter().flat_map(|lose| [(lose, 1), (lose, 5000)]) {
        let log = Log::new();
        log.append(0..3, "before");
        let dir = log.temp.path().join(DIR_NAME);
        lose(&dir);
        let names = || segment::list(&dir).ok();
        let before = names();
        let late = entries(3..4, &"x".repeat(size));
        let error = wait(|done| log.wal.append(late, done)).unwrap_err();
        assert!(error.to_string().contains("skein snapshot save"), "{error}");
        assert!(log.wal.is_lost());
        wait(|done| log.wal.save_vote(bytes("vote"), done)).unwrap_err();
        assert_eq!(names(), before);
    }
}

#[tokio::test]
async fn an_idle_log_notices_without_a_probe() {
    let log = Log::new();
    delete_segments(&log.temp.path().join(DIR_NAME));
    tokio::time::timeout(TIMEOUT, log.wal.lost()).await.unwrap();
    assert!(log.wal.failure().is_some());
}

#[tokio::test]
async fn the_loss_of_any_one_segment_is_noticed_and_outlasts_a_restart() {
    for position in 0..3 {
        let log = Log::new();
        for index in 0..3 {
            log.append(index..index + 1, &"x".repeat(3000));
        }
        assert_eq!(log.segments().len(), 3);
        fs::remove_file(&log.segments()[position]).unwrap();
        tokio::time::timeout(TIMEOUT, log.wal.lost()).await.unwrap();
        let reopened = log.reopen_with(small());
        assert!(
            matches!(reopened, Err(WalError::Corrupt { .. })),
            "{position}"
        );
    }
}

#[test]
fn the_newest_segment_is_missed_if_it_is_deleted_between_runs() {
    for is_from_earlier_release in [false, true] {
        let log = Log::new();
        log.append(0..300, "entry");
        let mut temp = log.close();
        if is_from_earlier_release {
            fs::write(temp.path().join(writer::CREATED_FILE), "").unwrap();
            temp = Log::open(temp, small()).unwrap().close();
        }
        let (_, newest) = segment::list(&temp.path().join(DIR_NAME))
            .unwrap()
            .pop()
            .unwrap();
        fs::remove_file(newest).unwrap();
        let error = Wal::open(&DataDir::open(temp.path()).unwrap(), small()).unwrap_err();
        assert!(error.to_string().contains("newest segment"), "{error}");
    }
}

#[test]
fn rotation_purging_and_links_are_no_loss() {
    let temp = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    drop(DataDir::open(temp.path()).unwrap());
    std::os::unix::fs::symlink(elsewhere.path(), temp.path().join(DIR_NAME)).unwrap();
    let log = Log::open(temp, small()).unwrap();
    for index in 0..20 {
        log.append(index..index + 1, &"x".repeat(1500));
        // As a backup with hard links does.
        let link = elsewhere.path().join("link");
        fs::hard_link(log.segments().pop().unwrap(), &link).unwrap();
        log.purge_to(index);
        fs::remove_file(link).unwrap();
    }
    assert!(!log.wal.is_lost() && log.wal.failure().is_none());
}
