//! Compiles the library that `replay` preloads.

use std::env;
use std::path::Path;
use std::process::Command;

const SOURCES: [&str; 2] = [
    "../../mesh/mesh-gossip/examples/simulation/seed.c",
    "src/clock.c",
];

fn main() {
    for source in SOURCES {
        println!("cargo::rerun-if-changed={source}");
    }
    let dir = env::var_os("OUT_DIR").expect("cargo sets it");
    let status = Command::new("cc")
        .args(["-O2", "-shared", "-fPIC", "-o"])
        .arg(Path::new(&dir).join("seed.so"))
        .args(SOURCES)
        .status();
    assert!(status.expect("a C compiler is installed").success());
}
