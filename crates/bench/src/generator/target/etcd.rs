//! etcd as a target. The benchmark starts the members itself, on loopback and in temporary
//! directories, with etcd's default settings (every put is fsynced).
//!
//! Gets use `Range` and are linearizable unless stale reads are requested. Puts use `Put`. All
//! requests go to the leader, because that is the best case for etcd. Dropping the target stops the
//! members and deletes their directories.
//!
//! A transaction is a `Txn` request that commits only if none of the keys it writes has changed
//! since the transaction began. On a conflict, the transaction is retried. tinykv gives the same
//! guarantee. A write-only transaction begins at the latest revision that this client has seen.
//! This saves a round trip, again in etcd's favour.

use std::{
    cell::Cell,
    ffi::OsString,
    fs,
    fs::File,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use proto::etcdserverpb::{
    Compare, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseOp,
    StatusRequest, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    maintenance_client::MaintenanceClient,
    request_op, response_op,
};
use tokio::task::JoinHandle;
use types::limits;

use super::{
    Connection, LocalFuture, Servers, Target, routes,
    wire::{self, UnaryClient},
};
use crate::{
    error::{Error, OpError},
    generator::{
        children::{free_ports, last_line, warn_if_in_memory},
        clock,
        keys::Dataset,
        load, loops,
        window::{Plan, WindowState},
        workload::{Op, Txn},
    },
};

const PROGRAM: &str = "etcd";

/// How long to wait for the members to elect a leader.
const READY_SECONDS: u64 = 20;

/// The poll interval while waiting for a leader.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum number of operations per transaction, which is etcd's default limit.
const TXN_OPS_MAX: usize = 128;

/// The consistency level of gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reads {
    /// Reads see all acknowledged writes. The leader first confirms its leadership with a quorum.
    Linearizable,
    /// Reads are served from the member's local state. etcd calls this "serializable".
    Stale,
}

/// A temporary etcd cluster used as a target.
pub(crate) struct EtcdTarget {
    dataset: Rc<Dataset>,
    servers: Servers,
    connections: Vec<EtcdConnection>,
    _members: Members,
}

impl EtcdTarget {
    /// Starts a cluster of `members` members and waits for it to elect a leader. Data is stored
    /// under `data_dir`, or the system's temporary directory by default.
    pub(crate) async fn open(
        members: usize,
        data_dir: Option<&Path>,
        dataset: Rc<Dataset>,
        connections: usize,
        reads: Reads,
    ) -> Result<EtcdTarget, Error> {
        let mut members = Members::start(members, data_dir)?;
        let leader = members.leader().await?;

        let shared = Rc::<SharedState>::default();
        let mut opened = Vec::with_capacity(connections);
        for _ in 0..connections {
            let client = UnaryClient::new(routes::channel(&leader, &client::Security::default())?);
            let client = client.max_decoding_message_size(limits::MESSAGE_BYTES_MAX);
            let dataset = dataset.clone();
            opened.push(EtcdConnection { client, dataset, shared: shared.clone(), reads });
        }

        let servers = Servers {
            pids: members.members.iter().map(|member| member.process.id()).collect(),
            status: members.members.iter().map(|member| member.address.clone()).collect(),
            ..Servers::default()
        };
        Ok(EtcdTarget { dataset, servers, connections: opened, _members: members })
    }
}

impl Target for EtcdTarget {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn dataset(&self) -> Rc<Dataset> {
        self.dataset.clone()
    }

    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn batch(&self) -> Option<usize> {
        None
    }

    fn load(&self, seed: u64) -> LocalFuture<'_, Result<(), Error>> {
        Box::pin(load::ensure_loaded(&self.connections, &self.dataset, seed))
    }

    fn spawn(&self, plan: &Plan, shared: &Rc<WindowState>) -> Vec<JoinHandle<()>> {
        loops::spawn_unary(&self.connections, plan, shared)
    }

    fn conflicts(&self) -> Option<u64> {
        self.connections.first().map(|connection| connection.shared.conflicts.get())
    }
}

/// State shared by all connections to the cluster.
#[derive(Debug, Default)]
struct SharedState {
    /// The latest revision seen in a `Txn` response.
    revision: Cell<i64>,
    /// The number of transaction retries due to conflicts.
    conflicts: Cell<u64>,
}

/// A connection to the etcd leader.
#[derive(Clone)]
pub(crate) struct EtcdConnection {
    client: UnaryClient,
    dataset: Rc<Dataset>,
    shared: Rc<SharedState>,
    reads: Reads,
}

impl EtcdConnection {
    async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, OpError> {
        let request = RangeRequest { serializable: self.reads == Reads::Stale, ..request };
        wire::unary(&mut self.client, "/etcdserverpb.KV/Range", proto::frame(&request)).await
    }

    async fn get(&mut self, key: &Bytes) -> Result<(), OpError> {
        let response = self.range(range_of(key)).await?;
        self.verify(key, &response)
    }

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OpError> {
        let request = PutRequest { key, value, ..Default::default() };
        let _: PutResponse =
            wire::unary(&mut self.client, "/etcdserverpb.KV/Put", proto::frame(&request)).await?;
        Ok(())
    }

    /// Verifies the value of `key` in a range response.
    fn verify(&self, key: &Bytes, response: &RangeResponse) -> Result<(), OpError> {
        match response.kvs.first() {
            Some(pair) => self.dataset.verify(key, &pair.value),
            None => self.dataset.verify_absent(key),
        }
    }

    /// Sends a `Txn` request and records the revision in its response.
    async fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, OpError> {
        let response: TxnResponse =
            wire::unary(&mut self.client, "/etcdserverpb.KV/Txn", proto::frame(&request)).await?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        self.shared.revision.set(self.shared.revision.get().max(revision));
        Ok(response)
    }

    /// Attempts a transaction once. Returns false if it conflicted with another write.
    async fn read_and_write(&mut self, Txn { reads, writes }: &Txn) -> Result<bool, OpError> {
        let mut start_revision = self.shared.revision.get();
        if !reads.is_empty() {
            let read = |key| request_op::Request::RequestRange(range_of(key));
            let success = reads.iter().map(|key| RequestOp { request: Some(read(key)) }).collect();
            let response = self.txn(TxnRequest { success, ..Default::default() }).await?;
            start_revision =
                response.header.as_ref().map_or(start_revision, |header| header.revision);
            for (key, ResponseOp { response }) in reads.iter().zip(&response.responses) {
                let Some(response_op::Response::ResponseRange(found)) = response else {
                    let message = "response type does not match the request";
                    return Err(OpError::Rejected(message.to_owned()));
                };
                self.verify(key, found)?;
            }
        }
        if writes.is_empty() {
            return Ok(true);
        }

        // Commit only if no written key has changed since the start revision.
        let unchanged = |key: &Bytes| Compare {
            result: CompareResult::Less.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(start_revision + 1)),
            ..Default::default()
        };
        let compare = writes.iter().map(|(key, _)| unchanged(key)).collect();
        let request = TxnRequest { compare, success: puts_of(writes), failure: Vec::new() };
        Ok(self.txn(request).await?.succeeded)
    }
}

fn range_of(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..Default::default() }
}

fn puts_of(pairs: &[(Bytes, Bytes)]) -> Vec<RequestOp> {
    let put = |(key, value): &(Bytes, Bytes)| {
        let put = PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    };
    pairs.iter().map(put).collect()
}

impl Connection for EtcdConnection {
    async fn call(&mut self, op: Op) -> Result<(), OpError> {
        match op {
            Op::Get { key } => self.get(&key).await,
            Op::Put { key, value } => self.put(key, value).await,
            Op::Modify { key, value } => {
                self.get(&key).await?;
                self.put(key, value).await
            }
            Op::Scan { start, limit } => {
                let request = RangeRequest {
                    key: start,
                    range_end: self.dataset.end().clone(),
                    limit: i64::from(limit),
                    ..Default::default()
                };
                let response = self.range(request).await?;
                if response.kvs.is_empty() {
                    return Err(OpError::Missing);
                }
                for pair in &response.kvs {
                    self.dataset.verify(&pair.key, &pair.value)?;
                }
                Ok(())
            }
            Op::Txn(txn) => {
                while !self.read_and_write(&txn).await? {
                    self.shared.conflicts.set(self.shared.conflicts.get() + 1);
                }
                Ok(())
            }
            Op::Transfer(_) | Op::Increment => Err(OpError::Rejected(
                "transfers and increments are not implemented for etcd".to_owned(),
            )),
        }
    }

    async fn put_many(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), OpError> {
        for pairs in pairs.chunks(TXN_OPS_MAX) {
            self.txn(TxnRequest { success: puts_of(pairs), ..Default::default() }).await?;
        }
        Ok(())
    }
}

/// The processes and data directory of an etcd cluster. On drop, the processes are killed and the
/// directory is deleted.
struct Members {
    directory: PathBuf,
    members: Vec<Member>,
}

struct Member {
    process: Child,
    /// The client address (host:port).
    address: String,
    log: PathBuf,
}

impl Members {
    fn start(count: usize, data_dir: Option<&Path>) -> Result<Members, Error> {
        let parent = data_dir.map_or_else(std::env::temp_dir, Path::to_path_buf);
        let directory = parent.join(format!("tinykv-bench-etcd-{}", std::process::id()));
        let file = |source| Error::File { path: directory.clone(), source };
        fs::create_dir_all(&directory).map_err(file)?;
        // From here on, dropping `members` cleans up the directory on any error.
        let mut members = Members { directory, members: Vec::new() };
        warn_if_in_memory(&members.directory);

        let ports =
            free_ports(count * 2).map_err(|source| Error::Os { what: "allocate ports", source })?;
        let (client_ports, peer_ports) = ports.split_at(count);
        let cluster: Vec<String> = peer_ports
            .iter()
            .enumerate()
            .map(|(index, port)| format!("{}=http://127.0.0.1:{port}", name(index)))
            .collect();
        for (index, (client_port, peer_port)) in client_ports.iter().zip(peer_ports).enumerate() {
            let member = Member::start(
                &members.directory,
                &name(index),
                *client_port,
                *peer_port,
                &cluster.join(","),
            )?;
            members.members.push(member);
        }
        Ok(members)
    }

    /// Waits until every member reports a leader, and returns the leader's address.
    async fn leader(&mut self) -> Result<String, Error> {
        let deadline = clock::now() + Duration::from_secs(READY_SECONDS);
        loop {
            let mut leader = None;
            let mut ready = 0;
            for member in &mut self.members {
                if let Ok(Some(status)) = member.process.try_wait() {
                    let reason =
                        format!("process exited with {status}: {}", last_line(&member.log));
                    return Err(Error::Program { program: PROGRAM, reason });
                }

                let mut client = MaintenanceClient::new(routes::channel(
                    &member.address,
                    &client::Security::default(),
                )?);
                let request = client.status(StatusRequest {});
                let Ok(Ok(status)) = tokio::time::timeout(Duration::from_secs(1), request).await
                else {
                    // The member is still starting.
                    continue;
                };
                let status = status.into_inner();
                ready += usize::from(status.leader != 0);
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    leader = Some(member.address.clone());
                }
            }

            // The cluster is ready once every member knows a leader.
            if let Some(leader) = leader
                && ready == self.members.len()
            {
                return Ok(leader);
            }
            if clock::now() > deadline {
                let last_logged = self.members.first().map(|member| last_line(&member.log));
                let reason = last_logged.unwrap_or_default();
                return Err(Error::NotReady { program: PROGRAM, seconds: READY_SECONDS, reason });
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }
}

impl Member {
    fn start(
        directory: &Path,
        name: &str,
        client_port: u16,
        peer_port: u16,
        cluster: &str,
    ) -> Result<Member, Error> {
        let log = directory.join(format!("{name}.log"));
        let file = |source| Error::File { path: log.clone(), source };
        let output = File::create(&log).map_err(file)?;
        let errors = output.try_clone().map_err(file)?;

        let client_url = format!("http://127.0.0.1:{client_port}");
        let peer_url = format!("http://127.0.0.1:{peer_port}");
        let mut command = Command::new(PROGRAM);
        // Remove the user's ETCD_* environment variables, which would override etcd's defaults and
        // skew the results.
        let inherited: Vec<OsString> = std::env::vars_os()
            .map(|(name, _)| name)
            .filter(|name| name.to_string_lossy().starts_with("ETCD_"))
            .collect();
        for name in &inherited {
            command.env_remove(name);
        }

        command
            .args(["--name", name])
            .arg("--data-dir")
            .arg(directory.join(name))
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .args(["--initial-cluster", cluster, "--initial-cluster-state", "new"])
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors);

        let process = command.spawn().map_err(|error| Error::Program {
            program: PROGRAM,
            reason: format!(
                "{error} (etcd must be in PATH; on Debian, install the etcd-server package)"
            ),
        })?;
        Ok(Member { process, address: format!("127.0.0.1:{client_port}"), log })
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for member in &mut self.members {
            // Ignore errors, since the process may already have exited.
            let _ = member.process.kill();
            let _ = member.process.wait();
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn name(index: usize) -> String {
    format!("m{}", index + 1)
}
