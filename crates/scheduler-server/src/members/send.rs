//! The way out: a stream to each member, opened when there is something to say.

use std::{collections::BTreeMap, time::Duration};

use client::dial;
use config::StopCause;
use futures_util::{Stream, StreamExt, stream};
use proto::internal::{MemberBatch, StatePart, members_client::MembersClient};
use raft::{Message, MessageBody, Snapshot};
use rpc::{convert::raft_message, net::listen, process::Process};
use tokio::{
    sync::mpsc,
    task::{AbortHandle, JoinSet},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, transport::Channel};
use types::{Code, KeyRange};

use super::{DIAL_TIMEOUT, Own, Queue, STATE_PART_BYTES};

/// Messages that wait for one member. More are lost: who takes so few is not there.
const WAITING_MAX: usize = 256;

/// Messages in one batch.
const BATCH_MAX: usize = 64;

/// How often a silent connection is probed, and how long a probe may take: after a cut a new one is there before the
/// old one would have noticed.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// A member that has said nothing for so long greets another.
const SILENCE: Duration = Duration::from_secs(2);

/// How long a state may take.
const STATE_TIMEOUT: Duration = Duration::from_secs(60);

/// Carries messages until the process drains.
pub(crate) async fn carry(mut queue: Queue, own: Own, process: Process) {
    let mut streams = Streams {
        own,
        process: process.clone(),
        outlets: BTreeMap::new(),
        tasks: JoinSet::new(),
        has_spoken: true,
        greeted: 0,
    };
    let mut silence = tokio::time::interval(SILENCE);
    let mut draining = std::pin::pin!(listen::until_draining(process.phase()));
    loop {
        tokio::select! {
            messages = queue.recv() => match messages {
                Some(messages) => messages.into_iter().for_each(|message| streams.send(message)),
                None => return,
            },
            Some(_) = streams.tasks.join_next() => {}
            _ = silence.tick() => streams.greet(),
            () = &mut draining => return,
        }
    }
}

/// The way into a stream. HTTP/2 may hold on to the other end of `messages` when the stream is over, so that only the
/// task says whether it is.
struct Outlet {
    messages: mpsc::Sender<Message>,
    task: AbortHandle,
}

/// The streams of this member to others.
struct Streams {
    own: Own,
    process: Process,
    outlets: BTreeMap<u64, Outlet>,
    tasks: JoinSet<()>,
    /// Since it was last looked at.
    has_spoken: bool,
    /// How many members were greeted.
    greeted: usize,
}

impl Streams {
    /// Greets the next member if this one has said nothing lately. Whoever was removed without ever having had a vote is asked
    /// nothing any more, and hears of it in this way.
    fn greet(&mut self) {
        let others = self.own.others();
        if std::mem::take(&mut self.has_spoken) || others.is_empty() {
            return;
        }
        let to = others[self.greeted % others.len()];
        self.greeted += 1;
        let (own, process) = (self.own.clone(), self.process.clone());
        self.tasks.spawn(async move {
            let hello = MemberBatch { hello: Some(own.hello(to)), messages: Vec::new() };
            let greeted = async { dial(&own, to).await?.messages(stream::iter([hello])).await };
            if let Err(status) = greeted.await {
                note(&own, &process, to, &status);
            }
        });
    }

    fn send(&mut self, message: Message) {
        self.has_spoken = true;
        let to = message.to;
        if let MessageBody::Snapshot(_) = message.body {
            let (own, process) = (self.own.clone(), self.process.clone());
            self.tasks.spawn(async move {
                let sent = tokio::time::timeout(STATE_TIMEOUT, send_state(&own, message)).await;
                let sent =
                    sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("it took too long")));
                if let Err(status) = &sent {
                    note(&own, &process, to, status);
                }
                own.scheduler.state_sent(to, sent.is_ok());
            });
            return;
        }
        let is_open = self.outlets.get(&to).is_some_and(|outlet| !outlet.task.is_finished());
        if !is_open {
            let (messages, waiting) = mpsc::channel(WAITING_MAX);
            let (own, process) = (self.own.clone(), self.process.clone());
            let task = self.tasks.spawn(async move {
                let ended = speak(&own, to, waiting).await;
                note(&own, &process, to, &ended);
                own.scheduler.unreachable(to);
            });
            self.outlets.insert(to, Outlet { messages, task });
        }
        // What does not fit is lost, as on any network.
        let _ = self.outlets[&to].messages.try_send(message);
    }
}

/// Sends messages as long as the member takes them; returns why it does not any more.
async fn speak(own: &Own, to: u64, waiting: mpsc::Receiver<Message>) -> Status {
    let mut hello = Some(own.hello(to));
    let batches = ReceiverStream::new(waiting).ready_chunks(BATCH_MAX).map(move |messages| {
        let messages = messages.into_iter();
        let messages = messages.map(|message| raft_message::raft_to_wire(message, KeyRange::all()));
        MemberBatch { hello: hello.take(), messages: messages.collect() }
    });
    let spoken = async { dial(own, to).await?.messages(batches).await };
    match spoken.await {
        Ok(_) => Status::unavailable("the member has stopped"),
        Err(status) => status,
    }
}

async fn dial(own: &Own, to: u64) -> Result<MembersClient<Channel>, Status> {
    let unavailable = |why: String| Status::unavailable(why);
    let address = own.address_of(to);
    let address =
        address.ok_or_else(|| unavailable(format!("nobody knows where member {to} is")))?;
    let way = dial::Way::to(&address, DIAL_TIMEOUT, &own.security);
    let way = way.map_err(|error| unavailable(error.to_string()))?.with(|endpoint| {
        endpoint.http2_keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_INTERVAL)
    });
    let channel = way.connect().await.map_err(|error| {
        own.forget(to, &address);
        unavailable(dial::innermost(&error))
    })?;
    Ok(MembersClient::new(channel))
}

/// Sends a state, in parts.
async fn send_state(own: &Own, message: Message) -> Result<(), Status> {
    let to = message.to;
    let mut client = dial(own, to).await?;
    client.state(parts(own, message)).await?;
    tracing::info!(member = to, "a member has got the state of the scheduler");
    Ok(())
}

/// A state cut into parts, the first of which says what it is.
fn parts(own: &Own, mut message: Message) -> impl Stream<Item = StatePart> + Send + 'static {
    let data = match &mut message.body {
        MessageBody::Snapshot(snapshot) => {
            let Snapshot { data, .. } = &mut **snapshot;
            std::mem::take(data)
        }
        _ => Default::default(),
    };
    let hello = Some(own.hello(message.to));
    let message = Some(raft_message::raft_to_wire(message, KeyRange::all()));
    let first = StatePart { hello, message, ..StatePart::default() };
    let rest = stream::unfold((data, 0, false), |(mut rest, crc32c, is_over)| async move {
        if is_over {
            return None;
        }
        let data = rest.split_to(rest.len().min(STATE_PART_BYTES));
        let (crc32c, is_last) = (crc32c::crc32c_append(crc32c, &data), rest.is_empty());
        let part = StatePart { data, crc32c, is_last, ..StatePart::default() };
        Some((part, (rest, crc32c, is_last)))
    });
    stream::iter([first]).chain(rest)
}

/// Says why a member was not reached. If it refuses this one, which was removed, the process is stopped.
fn note(own: &Own, process: &Process, member: u64, status: &Status) {
    own.mark_unreachable(member);
    let refusal = client::scheduler::refusal(status);
    if refusal.code() == Code::MemberGone {
        process.stop(StopCause { code: Code::MemberGone, message: refusal.to_string() });
    }
    tracing::debug!(member, problem = %status.message(), "no way to a member of the scheduler");
}
