//! Sends Raft messages to other members. There is one stream per member, opened on demand.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use client::dial;
use config::StopCause;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use proto::internal::{MemberBatch, StatePart, members_client::MembersClient};
use raft::{Message, MessageBody, Snapshot};
use rpc::{
    convert::raft_message,
    net::{listen, windows::connect_bulk},
    process::Process,
};
use runtime::{Clock as _, real::RealClock};
use tokio::{
    sync::{Notify, mpsc},
    task::{AbortHandle, JoinSet},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, transport::Channel};
use types::{Code, KeyRange, sync::Mutex};

use super::{DIAL_TIMEOUT, LocalMember, Queue, SNAPSHOT_CHUNK_BYTES};

/// Maximum number of Raft messages queued for one member. Further messages are dropped. A full
/// queue usually means that the member is down.
const QUEUE_CAPACITY: usize = 256;

/// Maximum number of Raft messages sent in one gRPC message.
const BATCH_MAX: usize = 64;

/// The HTTP/2 keepalive interval, also used as the keepalive timeout. It is short because, after a
/// network partition, opening a new connection is faster than waiting for the old connection to
/// recover.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The idle time after which a member checks that it still belongs to the group, by sending a hello
/// message to a peer. A member is idle while it sends no Raft messages.
const IDLE_HELLO_INTERVAL: Duration = Duration::from_secs(2);

/// How long a member may take to accept the next chunk of a snapshot, or to load the snapshot.
const SNAPSHOT_STALL_MAX: Duration = Duration::from_secs(60);

/// Sends the Raft messages in `queue` to the other members, until the process starts shutting down.
pub(crate) async fn run_sender(mut queue: Queue, local_member: LocalMember, process: Process) {
    let mut streams = Streams {
        local_member,
        process: process.clone(),
        handles: BTreeMap::new(),
        snapshots: Arc::default(),
        tasks: JoinSet::new(),
        has_sent: true,
        hellos_sent: 0,
    };
    let mut hello_ticks = tokio::time::interval(IDLE_HELLO_INTERVAL);
    let mut draining = pin!(listen::until_draining(process.phase()));

    loop {
        tokio::select! {
            messages = queue.recv() => {
                let Some(messages) = messages else { return };
                for message in messages {
                    streams.send(message);
                }
            }
            Some(_) = streams.tasks.join_next() => {}
            _ = hello_ticks.tick() => streams.send_hello_if_idle(),
            () = &mut draining => return,
        }
    }
}

/// A handle to the outgoing Raft stream to one member. Use `task` to check whether the stream is
/// still open. The `messages` channel is unreliable for that, because the HTTP/2 layer may keep the
/// channel's receiver alive after the stream has ended.
struct StreamHandle {
    messages: mpsc::Sender<Message>,
    task: AbortHandle,
}

/// The outgoing Raft streams from this member to the other members.
struct Streams {
    local_member: LocalMember,
    process: Process,
    handles: BTreeMap<u64, StreamHandle>,
    /// The members to which a snapshot is in flight.
    snapshots: Arc<Mutex<BTreeSet<u64>>>,
    tasks: JoinSet<()>,
    /// Whether any Raft message has been sent since the last call to `send_hello_if_idle`.
    has_sent: bool,
    /// Number of hello messages that `send_hello_if_idle` has sent. Used to pick the next recipient
    /// in round-robin order.
    hellos_sent: usize,
}

impl Streams {
    /// Sends a hello message to another member, chosen round-robin, if this member has sent nothing
    /// since the last call.
    ///
    /// This lets a removed learner find out that it was removed. The leader no longer contacts the
    /// learner, and a learner never starts an election, so the rejection of this hello is the only
    /// signal it gets.
    fn send_hello_if_idle(&mut self) {
        let others = self.local_member.other_member_ids();
        if std::mem::take(&mut self.has_sent) || others.is_empty() {
            return;
        }

        let to = others[self.hellos_sent % others.len()];
        self.hellos_sent += 1;
        let local_member = self.local_member.clone();
        let process = self.process.clone();

        let send = async move {
            let hello = MemberBatch {
                hello: Some(local_member.hello(to)),
                messages: Vec::new(),
                clock_ms: Some(RealClock::new().wall_ms()),
            };
            let request =
                async { dial(&local_member, to).await?.messages(stream::iter([hello])).await };
            if let Err(status) = request.await {
                handle_send_error(&local_member, &process, to, &status);
            }
        };
        self.tasks.spawn(send.boxed());
    }

    fn send(&mut self, message: Message) {
        self.has_sent = true;
        let to = message.to;
        if let MessageBody::Snapshot(_) = message.body {
            self.spawn_snapshot_send(message);
            return;
        }

        let is_open = self.handles.get(&to).is_some_and(|handle| !handle.task.is_finished());
        if !is_open {
            self.open_stream(to);
        }

        // Drop the message if the queue is full. Raft tolerates message loss.
        let _ = self.handles[&to].messages.try_send(message);
    }

    /// Sends a snapshot in its own task, and reports the outcome to Raft.
    fn spawn_snapshot_send(&mut self, message: Message) {
        // Raft repeats a snapshot that takes long. The running transfer reports for both.
        let to = message.to;
        if !self.snapshots.lock().insert(to) {
            return;
        }

        let snapshots = Arc::clone(&self.snapshots);
        let local_member = self.local_member.clone();
        let process = self.process.clone();

        let send = async move {
            let sent = send_snapshot(&local_member, message).await;
            snapshots.lock().remove(&to);
            if let Err(status) = &sent {
                handle_send_error(&local_member, &process, to, status);
            }
            local_member.scheduler.report_snapshot(to, sent.is_ok());
        };
        self.tasks.spawn(send.boxed());
    }

    /// Starts a message stream to the member `to`.
    fn open_stream(&mut self, to: u64) {
        let (messages, queued) = mpsc::channel(QUEUE_CAPACITY);
        let local_member = self.local_member.clone();
        let process = self.process.clone();
        let send = async move {
            let end_status = stream_messages(&local_member, to, queued).await;
            handle_send_error(&local_member, &process, to, &end_status);
            local_member.scheduler.unreachable(to);
        };
        let task = self.tasks.spawn(send.boxed());
        self.handles.insert(to, StreamHandle { messages, task });
    }
}

/// Opens a stream to the member `to`, and sends the `queued` Raft messages over it until the stream
/// ends. Returns the status that ended the stream.
async fn stream_messages(
    local_member: &LocalMember,
    to: u64,
    queued: mpsc::Receiver<Message>,
) -> Status {
    let mut hello = Some(local_member.hello(to));
    let clock = RealClock::new();
    let batches = ReceiverStream::new(queued).ready_chunks(BATCH_MAX).map(move |messages| {
        let messages = messages.into_iter();
        let messages = messages.map(|message| raft_message::raft_to_wire(message, KeyRange::all()));
        MemberBatch {
            hello: hello.take(),
            messages: messages.collect(),
            clock_ms: Some(clock.wall_ms()),
        }
    });
    let request = async { dial(local_member, to).await?.messages(batches).await };
    match request.await {
        Ok(_) => Status::unavailable("member closed the stream"),
        Err(status) => status,
    }
}

async fn dial(local_member: &LocalMember, to: u64) -> Result<MembersClient<Channel>, Status> {
    let unavailable = |reason: String| Status::unavailable(reason);
    let address = local_member.address_of(to);
    let address =
        address.ok_or_else(|| unavailable(format!("no known address for member {to}")))?;
    let target = dial::Dialer::to(&address, DIAL_TIMEOUT, &local_member.security);
    let target = target.map_err(|error| unavailable(error.to_string()))?.with(|endpoint| {
        endpoint.http2_keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_INTERVAL)
    });
    let channel = target.connect().await.map_err(|error| {
        local_member.forget_address(to, &address);
        unavailable(dial::innermost(&error))
    })?;
    Ok(MembersClient::new(channel))
}

/// Sends a snapshot in chunks.
async fn send_snapshot(local_member: &LocalMember, message: Message) -> Result<(), Status> {
    let to = message.to;
    let mut client = if let Some(address) = local_member.address_of(to)
        && let Some(channel) = connect_bulk(&address, &local_member.security).await
    {
        MembersClient::new(channel)
    } else {
        dial(local_member, to).await?
    };

    let progress = Arc::new(Notify::new());
    let on_chunk = Arc::clone(&progress);
    let chunks = snapshot_chunks(local_member, message).inspect(move |_| on_chunk.notify_one());
    let stalled = async {
        while tokio::time::timeout(SNAPSHOT_STALL_MAX, progress.notified()).await.is_ok() {}
    };
    tokio::select! {
        response = client.state(chunks) => { response?; }
        () = stalled => return Err(Status::deadline_exceeded("snapshot transfer stalled")),
    }

    tracing::info!(member = to, "sent scheduler snapshot to member");
    Ok(())
}

/// Splits a Raft snapshot message into chunks. The first chunk carries the hello message and the
/// Raft message without its data. The remaining chunks carry the snapshot data.
fn snapshot_chunks(
    local_member: &LocalMember,
    mut message: Message,
) -> impl Stream<Item = StatePart> + Send + 'static {
    let data = match &mut message.body {
        MessageBody::Snapshot(snapshot) => {
            let Snapshot { data, .. } = &mut **snapshot;
            std::mem::take(data)
        }
        _ => Default::default(),
    };

    let hello = Some(local_member.hello(message.to));
    let message = Some(raft_message::raft_to_wire(message, KeyRange::all()));
    let first = StatePart { hello, message, ..StatePart::default() };

    let rest = stream::unfold((data, 0, false), |(mut rest, crc32c, is_done)| async move {
        if is_done {
            return None;
        }
        let data = rest.split_to(rest.len().min(SNAPSHOT_CHUNK_BYTES));
        let crc32c = crc32c::crc32c_append(crc32c, &data);
        let is_last = rest.is_empty();
        let part = StatePart { data, crc32c, is_last, ..StatePart::default() };
        Some((part, (rest, crc32c, is_last)))
    });
    stream::iter([first]).chain(rest)
}

/// Marks `member` as unreachable and logs the reason. Stops the process if the error says that the
/// local member was removed from the group.
fn handle_send_error(local_member: &LocalMember, process: &Process, member: u64, status: &Status) {
    local_member.mark_unreachable(member);
    let error = client::scheduler::status_to_error(status);
    if error.code() == Code::MemberGone {
        process.stop(StopCause { code: Code::MemberGone, message: error.to_string() });
    }
    tracing::debug!(member, error = %status.message(), "failed to reach scheduler member");
}
