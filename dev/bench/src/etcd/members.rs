//! A temporary etcd cluster on loopback, with etcd's default settings, so every put is fsynced.

use std::{
    fs::File,
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use bench::clock;
use client::{Security, dial::Dialer};
use proto::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};
use tempfile::TempDir;
use testkit::{address::unused_address, process::log_tail};
use tonic::transport::Channel;

use crate::cluster::Launcher;

/// How long to wait for the members to elect a leader.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// The poll interval while waiting for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The processes and data directory of an etcd cluster. On drop, the processes are killed and the
/// directory is deleted.
pub(super) struct Members {
    members: Vec<Member>,
    directory: TempDir,
}

struct Member {
    process: Child,
    dialer: Dialer,
    log: PathBuf,
}

impl Members {
    /// Starts `count` members, without waiting for them.
    pub(super) fn start(launcher: &Launcher, count: usize) -> anyhow::Result<Members> {
        let peers = (0..count).map(|_| unused_address()).collect::<anyhow::Result<Vec<_>>>()?;
        let cluster = peers.iter().map(|peer| format!("{}=http://{peer}", name(*peer)));
        let cluster = cluster.collect::<Vec<_>>().join(",");

        let mut members = Members { members: Vec::new(), directory: launcher.temp_dir()? };
        for peer in peers {
            members.start_member(launcher, peer, &cluster)?;
        }
        Ok(members)
    }

    fn start_member(
        &mut self,
        launcher: &Launcher,
        peer: SocketAddr,
        cluster: &str,
    ) -> anyhow::Result<()> {
        let name = name(peer);
        let peer_url = format!("http://{peer}");
        let client_url = format!("http://{}", unused_address()?);
        let log = self.directory.path().join(format!("{name}.log"));
        let output = File::create(&log)?;

        // etcd closes connections that send keepalive pings while idle.
        let dialer = Dialer::to(&client_url, CONNECT_TIMEOUT, &Security::default())?
            .with(|endpoint| endpoint.keep_alive_while_idle(false));

        // The user's ETCD_* variables would override etcd's defaults, and skew the results.
        let mut command = Command::new(&launcher.etcd);
        for (variable, _) in std::env::vars_os() {
            if variable.to_string_lossy().starts_with("ETCD_") {
                command.env_remove(variable);
            }
        }

        command
            .args(["--name", &name])
            .arg("--data-dir")
            .arg(self.directory.path().join(&name))
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .args(["--initial-cluster", cluster, "--initial-cluster-state", "new"])
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);

        let process = command.spawn().with_context(|| {
            format!("cannot start {}; pass the path of etcd with --etcd", launcher.etcd.display())
        })?;
        self.members.push(Member { process, dialer, log });
        Ok(())
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.members.iter().map(|member| member.process.id()).collect()
    }

    /// Waits until every member knows a leader, and returns `count` connections to the leader.
    pub(super) async fn connect(&mut self, count: usize) -> anyhow::Result<Vec<Channel>> {
        let deadline = clock::now() + READY_TIMEOUT;
        loop {
            if let Some(leader) = self.leader().await? {
                return Ok((0..count).map(|_| leader.connect_lazy()).collect());
            }
            ensure!(
                clock::now() < deadline,
                "etcd has no leader after {READY_TIMEOUT:?}: {}",
                log_tail(&self.members[0].log)
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the leader, or `None` while a member is starting or knows no leader.
    async fn leader(&mut self) -> anyhow::Result<Option<Dialer>> {
        let mut leader = None;
        for member in &mut self.members {
            if let Some(status) = member.process.try_wait()? {
                bail!("etcd exited with {status}: {}", log_tail(&member.log));
            }

            let mut client = MaintenanceClient::new(member.dialer.connect_lazy());
            let request = client.status(StatusRequest {});
            let Ok(Ok(status)) = tokio::time::timeout(Duration::from_secs(1), request).await else {
                return Ok(None);
            };

            let status = status.into_inner();
            if status.leader == 0 {
                return Ok(None);
            }
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                leader = Some(member.dialer.clone());
            }
        }
        Ok(leader)
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for member in &mut self.members {
            // Ignore errors, since the process may already have exited.
            let _ = member.process.kill();
            let _ = member.process.wait();
        }
    }
}

fn name(peer: SocketAddr) -> String {
    format!("m{}", peer.port())
}
