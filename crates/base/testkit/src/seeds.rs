//! Replays the seeds and past findings in `fuzz/seeds`, as part of each crate's ordinary tests.

use std::path::Path;

type Target = fn(&[u8]);

/// Runs every target on its seeds. Each file name is printed first, to identify a failing input.
pub fn replay_seeds(targets: &[(&str, Target)]) {
    let seeds = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../fuzz/seeds");
    for (name, run) in targets {
        let files = std::fs::read_dir(seeds.join(name)).expect("each target has a seed directory");
        let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        files.sort();
        assert!(!files.is_empty(), "{name} has no seeds");
        for file in files {
            println!("{}", file.display());
            run(&std::fs::read(&file).unwrap());
        }
    }
}
