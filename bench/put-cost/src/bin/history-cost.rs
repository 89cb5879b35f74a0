//! Reads the history of single keys, so that valgrind can count the instructions.

use std::hint::black_box;

use clap::Parser;
use model::{KEY_POLICY_PREFIX, Version};
use store_mvcc::{Command, KeyRange, Machine, Proposal, PutOp, SetVersionOp};

const VERSIONS: usize = 10;

#[derive(Parser)]
struct Arguments {
    #[arg(long, default_value_t = 10_000)]
    keys: usize,
    #[arg(long, default_value_t = 10_000)]
    reads: usize,
}

fn main() -> anyhow::Result<()> {
    let Arguments { keys, reads } = Arguments::parse();
    let key = |number: usize| format!("bench/{:07}", number % keys);
    let setup = [
        Command::SetClusterVersion(SetVersionOp {
            version: Version::CURRENT,
            downgrade: false,
        }),
        Command::Put(PutOp::new(
            format!("{KEY_POLICY_PREFIX}bench"),
            r#"{"prefix":"bench/","history":{}}"#,
        )),
    ];
    let puts = (0..keys * VERSIONS).map(|number| Command::Put(PutOp::new(key(number), "value")));
    let mut machine = Machine::new();
    for command in setup.into_iter().chain(puts) {
        let config_guard = Some(machine.meta().config_revision);
        machine
            .apply(&Proposal {
                config_guard,
                ..Proposal::new(command)
            })
            .result?;
    }
    let revision = machine.meta().revision;
    machine
        .apply(&Proposal::new(Command::Compact { revision }))
        .result?;
    let image = machine.image();
    for number in 0..reads {
        let changes = image.key_changes(&KeyRange::key(key(number * 7_919)), i64::MAX, b"", 100);
        anyhow::ensure!(black_box(changes).len() == VERSIONS, "a version is missing");
    }
    Ok(())
}
