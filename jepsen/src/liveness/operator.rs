//! Performs a step: a fault, or a procedure of the manual. It never waits for a healthy mesh.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use serde_json::Value;

use super::clients;
use super::mesh::{AGENT, BOUND, Membership, Mesh, eventually};
use super::sequence::{Action, Step};

/// The pause after a step: about an election.
const STEP_TIME: Duration = Duration::from_secs(2);
/// The pause after a step that starts a rotation, within which that usually ends.
const ROTATION_TIME: Duration = Duration::from_secs(12);
/// How long the operator waits for a replacement to become a voter.
const PATIENCE: Duration = Duration::from_secs(15);
const LARGE_VALUES: usize = 20;

/// Performs the step, and describes the outcome. A rejected command is not an error.
pub(super) async fn perform(mesh: &mut Mesh, step: Step) -> anyhow::Result<String> {
    let machines = match step.target {
        Some(target) => mesh.resolve(target).await,
        None => Vec::new(),
    };
    let mut outcome = match step.action {
        Action::Add => mesh.add().await.map(drop),
        Action::RotateCa => rotate(mesh, &["ca", "rotate", "--now"]).await,
        Action::RotateGossipKey => rotate(mesh, &["gossip", "rotate-key"]).await,
        Action::RotateDataKey => mesh.administer(&["secret", "rotate-key"]).await.map(drop),
        Action::LargeValues => write_large_values(mesh).await,
        Action::Backup => mesh.back_up().await,
        _ => Ok(()),
    };
    for &machine in &machines {
        match step.action {
            Action::Keep => mesh.majority.push(machine),
            Action::Heal => mesh.heal(machine)?,
            Action::Replace => outcome = replace(mesh, machine).await,
            Action::Remove => outcome = remove(mesh, machine).await,
            Action::Recover => outcome = recover(mesh, machine).await?,
            Action::Move => change_address(mesh, machine).await?,
            Action::Upgrade => {
                mesh.cluster.stop(machine).await?;
                mesh.cluster.nodes[machine].is_newer = true;
                mesh.start(machine)?;
            }
            fault => mesh.inject(fault, machine).await?,
        }
    }
    match step.action {
        Action::Keep => {}
        Action::Restore => restore(mesh).await?,
        Action::Expire => mesh.wait(mesh.cluster.certificate_ttl + STEP_TIME).await,
        _ => mesh.wait(STEP_TIME).await,
    }
    Ok(match outcome {
        Ok(()) => mesh.names(&machines),
        Err(error) => format!(
            "{} failed: {:.200}",
            mesh.names(&machines),
            error.to_string()
        ),
    })
}

async fn rotate(mesh: &mut Mesh, command: &[&str]) -> anyhow::Result<()> {
    mesh.administer(command).await?;
    mesh.wait(ROTATION_TIME).await;
    Ok(())
}

async fn write_large_values(mesh: &Mesh) -> anyhow::Result<()> {
    for number in 0..LARGE_VALUES {
        clients::put(
            &mesh.client,
            &format!("large/{number}"),
            vec![b'x'; 1 << 20],
        )
        .await?;
    }
    Ok(())
}

async fn replace(mesh: &mut Mesh, old: usize) -> anyhow::Result<()> {
    let new = mesh.add().await?;
    mesh.wait_for_vote(new, PATIENCE).await?;
    remove(mesh, old).await?;
    mesh.cluster.kill(old)
}

/// The removed node keeps running, as a forgotten machine would.
async fn remove(mesh: &mut Mesh, server: usize) -> anyhow::Result<()> {
    mesh.servers.insert(server, Membership::Leaving);
    mesh.administer(&["member", "remove", mesh.name(server)])
        .await?;
    mesh.servers.remove(&server);
    mesh.wait(ROTATION_TIME).await;
    Ok(())
}

/// Restarts a server at the address of an unused machine.
async fn change_address(mesh: &mut Mesh, server: usize) -> anyhow::Result<()> {
    mesh.cluster.stop(server).await?;
    let unused = mesh.take_machine()?;
    let [moved, unused] = mesh.cluster.nodes.get_disjoint_mut([server, unused])?;
    std::mem::swap(&mut moved.host, &mut unused.host);
    std::mem::swap(&mut moved.ip, &mut unused.ip);
    // Two servers cannot meet if neither knows the other's address, so the manual has these named.
    let known =
        std::fs::read_to_string(moved.data.join("credentials/identity.json")).unwrap_or_default();
    for &other in mesh.servers.keys().filter(|it| **it != server) {
        let address = mesh.cluster.nodes[other].client();
        if !known.contains(&address) {
            mesh.cluster.nodes[server]
                .flags
                .get_or_insert_default()
                .push(format!("--server={address}"));
        }
    }
    mesh.start(server)
}

/// Kills every server that has ever run.
async fn lose_servers(mesh: &mut Mesh) -> anyhow::Result<()> {
    mesh.writer.shutdown().await;
    for machine in (0..mesh.faults.len()).filter(|it| *it != AGENT) {
        mesh.cluster.kill(machine)?;
    }
    mesh.is_restored = true;
    Ok(())
}

async fn restore(mesh: &mut Mesh) -> anyhow::Result<()> {
    lose_servers(mesh).await?;
    let server = mesh.take_machine()?;
    let node = &mesh.cluster.nodes[server];
    let (data, ip) = (node.data.display().to_string(), node.ip.to_string());
    mesh.restore_with(&[
        "--take-over",
        "--data-dir",
        &data,
        "--name",
        &node.name,
        "--advertise",
        &ip,
    ])
    .await?;
    mesh.record.lock().writes.clone_from(&mesh.backed_up);
    mesh.heal(server)?;
    mesh.continue_from(server).await
}

/// Loses all other servers. The inner error means that `recover` does not apply to this one.
async fn recover(mesh: &mut Mesh, server: usize) -> anyhow::Result<anyhow::Result<()>> {
    let voters = mesh.servers.values().filter(|it| **it == Membership::Voter);
    if mesh.servers.get(&server) != Some(&Membership::Voter) || voters.count() < 2 {
        return Ok(Err(anyhow::anyhow!("it is not one of several voters")));
    }
    lose_servers(mesh).await?;
    let data = format!("--data-dir={}", mesh.cluster.nodes[server].data.display());
    let report = mesh
        .cluster
        .cli()
        .run(&["recover", "--yes", "-o", "json", &data], BOUND)
        .await?;
    let declared = serde_json::from_str::<Value>(&report)?["revision"].as_i64();
    let declared = declared.context("`recover` reports no revision")?;
    mesh.record
        .lock()
        .writes
        .retain(|write| write.revision <= declared);
    let has_missed_rotation = roots(mesh, server)?.is_disjoint(&roots(mesh, AGENT)?);
    mesh.heal(server)?;
    mesh.continue_from(server).await?;
    if has_missed_rotation {
        rejoin_agent(mesh).await?;
    }
    Ok(Ok(()))
}

/// The roots that a machine trusts.
fn roots(mesh: &Mesh, machine: usize) -> anyhow::Result<BTreeSet<String>> {
    let pem = std::fs::read_to_string(mesh.cluster.nodes[machine].data.join("credentials/ca.pem"))?;
    Ok(pem
        .split("-----BEGIN")
        .skip(1)
        .map(|it| it.trim().to_owned())
        .collect())
}

/// An agent must not trust a root that it has dropped, so the manual has it enroll again.
async fn rejoin_agent(mesh: &mut Mesh) -> anyhow::Result<()> {
    let failed = mesh.record.lock().failed_requests.len();
    mesh.administer(&["member", "remove", mesh.name(AGENT)])
        .await?;
    mesh.cluster.replace_token_with("--role=agent").await?;
    mesh.cluster.stop(AGENT).await?;
    mesh.cluster.nodes[AGENT].flags = Some(vec!["--rejoin".into()]);
    mesh.heal(AGENT)?;
    eventually(async || clients::request(mesh.proxy()).await).await?;
    // Nothing has held its listener open during the restart.
    mesh.wait(STEP_TIME).await;
    mesh.record.lock().failed_requests.truncate(failed);
    Ok(())
}
