//! Questions to each member of the scheduler, past what clients know of leaders: as of one who has not heard of a new one.
//!
//! The client crate goes elsewhere after a second of silence. These ask every member all the time, without waiting for
//! earlier answers, and no cut of the network keeps them from it. While a member stands still, questions pile up in its
//! socket, and it reads them when another one has led for long; one that is cut off from the others is still asked by them.
//! Whatever such a member hands out must be as good as if it led.

use std::{sync::Arc, time::Duration};

use proto::pdpb::{AllocIdRequest, RequestHeader, ResponseHeader, TsoRequest, pd_client::PdClient};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};
use types::TimeStamp;

use crate::{
    cluster::Cluster,
    kv::{Answer, Failure},
    monitor::Monitor,
};

/// How often each member is asked.
const ASK_EVERY: Duration = Duration::from_millis(50);

/// Questions under way to one member: some seconds of standing still.
const UNDER_WAY_MAX: usize = 100;

/// How long a member may take to answer: longer than it ever stands still.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Those who ask. They end when this is dropped.
#[derive(Debug)]
pub struct Askers {
    _tasks: JoinSet<()>,
}

impl Askers {
    /// Asks all schedulers of `cluster`, which has the id `cluster_id`, and holds what they hand out against `monitor`.
    ///
    /// # Errors
    /// An address is none.
    pub fn start(cluster: &Cluster, cluster_id: u64, monitor: &Monitor) -> anyhow::Result<Askers> {
        let mut tasks = JoinSet::new();
        for node_id in cluster.schedulers() {
            let addr = &cluster.node(node_id).addr;
            let channel = Endpoint::try_from(format!("http://{addr}"))?
                .timeout(ANSWER_TIMEOUT)
                .connect_lazy();
            let member = Member { client: PdClient::new(channel), cluster_id };
            tasks.spawn(member.ask_on(monitor.clone()));
        }
        Ok(Askers { _tasks: tasks })
    }
}

#[derive(Clone)]
struct Member {
    client: PdClient<Channel>,
    cluster_id: u64,
}

impl Member {
    async fn ask_on(self, monitor: Monitor) {
        let room = Arc::new(tokio::sync::Semaphore::new(UNDER_WAY_MAX));
        let mut under_way = JoinSet::new();
        let mut every = tokio::time::interval(ASK_EVERY);
        loop {
            every.tick().await;
            while under_way.try_join_next().is_some() {}
            let Ok(permit) = Arc::clone(&room).try_acquire_owned() else { continue };
            let (member, monitor) = (self.clone(), monitor.clone());
            under_way.spawn(async move {
                let _permit = permit;
                // Most are refused: one member leads.
                let _ = monitor.timestamp(member.timestamp()).await;
                let _ = monitor.id(member.id()).await;
            });
        }
    }

    fn header(&self) -> Option<RequestHeader> {
        Some(RequestHeader { cluster_id: self.cluster_id, ..RequestHeader::default() })
    }

    async fn timestamp(&self) -> Answer<u64> {
        let request = TsoRequest { header: self.header(), count: 1, ..TsoRequest::default() };
        // The stream stays open, as that of a client does.
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let answers = self.client.clone().tso(requests).await.map_err(refused)?;
        let answer = answers.into_inner().message().await.map_err(refused)?;
        let answer = answer.ok_or_else(|| Failure::Refused("the stream has ended".into()))?;
        accepted(answer.header.as_ref())?;
        let timestamp = answer.timestamp.unwrap_or_default();
        let number = |part: i64| u64::try_from(part).unwrap_or_default();
        Ok(TimeStamp::compose(number(timestamp.physical), number(timestamp.logical)).0)
    }

    async fn id(&self) -> Answer<u64> {
        let request = AllocIdRequest { header: self.header(), ..AllocIdRequest::default() };
        let answer = self.client.clone().alloc_id(request).await.map_err(refused)?.into_inner();
        accepted(answer.header.as_ref())?;
        Ok(answer.id)
    }
}

/// What nobody was given may never be given to anybody: there is no third outcome.
fn refused(status: Status) -> Failure {
    Failure::Refused(status.to_string())
}

fn accepted(header: Option<&ResponseHeader>) -> Answer<()> {
    match header.and_then(|header| header.error.as_ref()) {
        Some(error) => Err(Failure::Refused(error.message.clone())),
        None => Ok(()),
    }
}
