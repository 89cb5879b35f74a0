//! Servers whose log or data directory is deleted while they run.

use crate::harness::{Mesh, Node, SecureMesh, real_timeouts, skein, until};

fn reports_lost_log(observer: &Node, lost: &Node) -> bool {
    observer.status_of(&lost.name).is_some_and(|status| {
        let error = status["store_error"].as_str();
        error.is_some_and(|error| {
            error.contains("skein snapshot save FILE --local") && !error.ends_with('…')
        })
    })
}

#[test]
fn an_idle_server_without_its_log_stops_counting_and_rejoins_after_a_restart() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    mesh.skein(&["put", "k", "v"]).ok();
    let lost = mesh.leader();
    let (other, third) = (&mesh.nodes[(lost + 1) % 3], &mesh.nodes[(lost + 2) % 3]);
    std::fs::remove_dir_all(mesh.nodes[lost].data.join("wal")).unwrap();
    until("the others report it", || {
        reports_lost_log(other, &mesh.nodes[lost])
    });
    until("the others have a leader", || {
        other.skein(&["put", "k", "w"]).code == 0
    });
    let doctor = other.skein(&["doctor"]).stdout;
    assert!(doctor.contains("log was deleted"), "{doctor}");
    for asked in [other, &mesh.nodes[lost]] {
        until("the doctor advises a restart", || {
            let doctor = asked.skein(&["doctor"]).stdout;
            doctor.contains("restart it, and it rejoins") && !doctor.contains("no quorum")
        });
    }
    assert_ne!(other.skein(&["doctor", "--can-stop", &third.name]).code, 0);

    mesh.nodes[lost].stop();
    mesh.nodes[lost].start();
    until("it has the data again", || {
        mesh.nodes[lost].skein(&["get", "k"]).stdout.contains('w')
    });
}

#[test]
fn a_majority_without_logs_is_saved_and_recovered_instead_of_restarted() {
    real_timeouts();
    let mesh = Mesh::start(3);
    for node in &mesh.nodes[..2] {
        std::fs::remove_dir_all(node.data.join("wal")).unwrap();
    }
    for asked in [&mesh.nodes[0], &mesh.nodes[2]] {
        for command in ["status", "doctor"] {
            let mut output = String::new();
            until("the cause is named", || {
                output = asked.skein(&[command]).stdout;
                output.contains("no quorum: n1 and n2 have lost their logs")
            });
            assert!(output.contains("skein recover"), "{output}");
            for wrong in ["peer ports", "it rejoins", "…"] {
                assert!(!output.contains(wrong), "{output}");
            }
        }
    }
}

#[test]
fn the_only_server_can_be_saved_and_restored_after_its_directory_is_deleted() {
    real_timeouts();
    let mesh = SecureMesh::start(1);
    let admin = mesh.login("admin");
    admin.skein(&["put", "k", "acknowledged"]).ok();
    std::fs::remove_dir_all(&mesh.nodes[0].data).unwrap();
    admin.skein(&["put", "k", "unsafe"]).exits(1);
    until("the status gives the remedy", || {
        admin.skein(&["status"]).stdout.contains("snapshot save")
    });

    let path = |name: &str| mesh.dir.path().join(name).display().to_string();
    let (file, passphrase, dir) = (path("last.skein"), path("passphrase"), path("restored"));
    std::fs::write(&passphrase, "correct horse battery\n").unwrap();
    let keys = ["--passphrase-file", &passphrase];
    admin
        .skein(&[&["snapshot", "save", &file, "--local"][..], &keys].concat())
        .ok();
    let saved = String::from_utf8_lossy(&std::fs::read(&file).unwrap()).into_owned();
    assert!(saved.contains("acknowledged") && !saved.contains("unsafe"));
    let restore = ["snapshot", "restore", &file, "--data-dir", &dir];
    let node = ["--name", "n1", "--advertise", "127.0.0.1"];
    skein(&[&restore[..], &node, &keys].concat()).ok();
}
