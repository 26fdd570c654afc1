//! The `meta_storagepb.MetaStorage` service, a read-only view of the resource groups' keys.
//!
//! Clients also read and watch other keys here, to discover PD's microservices and the settings of
//! their throttling. tinykv has neither, so those keys are always empty, even without a leader.

use futures_util::stream;
use proto::{
    Message,
    etcdserverpb::RangeRequest,
    meta_storagepb::{self as pb, event::EventType, meta_storage_server::MetaStorage},
};
use rpc::{auth::Role, net::listen::while_running};
use scheduler::etcd::{Event, KeyValue, Keys, Notification, Revision, Watcher, Watchers};
use tonic::{Request, Response, Status, codegen::BoxStream};
use types::Bytes;

use super::{
    ResourceGroupService, RpcResult,
    group::{DEFAULT, Scope},
    range,
};
use crate::service::{etcd::Sender, pd::status};

/// A watch stream, which only the leader serves.
struct Watch {
    service: ResourceGroupService,
    sender: Sender,
    scope: Scope,
    keys: Keys,
    prev_kv: bool,
    watchers: Watchers,
    /// The committed revision as of the last read.
    revision: Revision,
}

impl MetaStorage for ResourceGroupService {
    async fn get(&self, request: Request<pb::GetRequest>) -> RpcResult<pb::GetResponse> {
        let (sender, request) = Sender::of(request);
        let Some((scope, keys)) = select(request.key, request.range_end) else {
            return Ok(Response::new(pb::GetResponse {
                header: self.header(1),
                ..Default::default()
            }));
        };

        let (revision, mut kvs) = self.read_pairs(&sender, scope, keys, request.revision).await?;
        let count = i64::try_from(kvs.len()).unwrap_or(i64::MAX);
        let more = (1..count).contains(&request.limit);
        if more {
            kvs.truncate(request.limit.try_into().unwrap_or(usize::MAX));
        }
        Ok(Response::new(pb::GetResponse { header: self.header(revision), kvs, more, count }))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> RpcResult<BoxStream<pb::WatchResponse>> {
        let (sender, request) = Sender::of(request);
        let Some((scope, keys)) = select(request.key, request.range_end) else {
            return Ok(Response::new(while_running(stream::pending(), &self.phase)));
        };
        sender.check_keys(&keys)?;

        let service = self.clone();
        let prev_kv = request.prev_kv;
        let watchers = Watchers::default();
        let mut watch = Watch { service, sender, scope, keys, prev_kv, watchers, revision: 0 };
        watch.read_changes().await?;
        watch.start_at(match request.start_revision {
            ..=0 => watch.revision + 1,
            revision => revision,
        })?;

        let responses =
            stream::try_unfold(watch, async |mut watch| Ok(Some((watch.next().await?, watch))));
        Ok(Response::new(while_running(responses, &self.phase)))
    }
}

impl ResourceGroupService {
    /// Returns the current revision, and the valid pairs at `revision`. 0 means the current one.
    async fn read_pairs(
        &self,
        sender: &Sender,
        scope: Scope,
        keys: Keys,
        revision: Revision,
    ) -> Result<(Revision, Vec<pb::KeyValue>), Status> {
        let response = self.read(sender, RangeRequest { revision, ..range(keys) }).await?;
        let valid =
            response.kvs.into_iter().filter(|kv| scope.decode(&kv.key, &kv.value).is_some());
        let kvs = valid.map(|kv| pb::KeyValue {
            key: kv.key,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            value: kv.value,
            lease: kv.lease,
        });
        Ok((response.header.unwrap_or_default().revision, kvs.collect()))
    }

    fn header(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { cluster_id: self.pd.cluster_id().0, error: None, revision })
    }
}

impl Watch {
    fn start_at(&mut self, next: Revision) -> Result<(), Status> {
        let watcher =
            Watcher { keys: self.keys.clone(), next, prev_kv: true, ..Watcher::default() };
        let created = self.watchers.create(None, watcher);
        created.map(drop).map_err(|rejection| Status::invalid_argument(rejection.to_string()))
    }

    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let scheduler = self.service.pd.scheduler().clone();
        let mut newest = scheduler.subscribe_etcd_revision();

        loop {
            let events = match self.watchers.next_notification() {
                Some((_, Notification::Events(events))) => {
                    events.iter().filter_map(|event| self.convert(event)).collect()
                }
                Some((_, Notification::Compacted(_))) => self.resync().await?,
                None => {
                    let needed = self.watchers.first_needed();
                    let changed = async { newest.wait_for(|&at| needed <= at).await.is_ok() };
                    tokio::select! {
                        _ = changed => self.read_changes().await?,
                        error = scheduler.deposed() => return Err(status(error)),
                    }
                    continue;
                }
            };

            if !events.is_empty() {
                // The caller may have lost its role since it opened the stream.
                self.sender.check_role(Role::Read)?;
                self.sender.check_keys(&self.keys)?;
                let header = self.service.header(self.revision);
                return Ok(pb::WatchResponse { header, compact_revision: 0, events });
            }
        }
    }

    async fn read_changes(&mut self) -> Result<(), Status> {
        let changes = self.service.etcd.read_changes(self.watchers.first_needed());
        let (changes, reservation) = changes.await.map_err(status)?;
        reservation.hand_over();
        self.revision = changes.revision;
        self.watchers.feed(changes);
        Ok(())
    }

    /// Replaces compacted events with a put of each current group. PD's client ignores a report of
    /// the compaction, and would ask for the same revision forever.
    async fn resync(&mut self) -> Result<Vec<pb::Event>, Status> {
        let read = self.service.read_pairs(&self.sender, self.scope, self.keys.clone(), 0);
        let (revision, mut kvs) = read.await?;
        self.revision = revision;
        self.start_at(revision + 1)?;
        // The client resumes at the revision of the last event.
        kvs.sort_by_key(|kv| kv.mod_revision);
        let put = |kv| pb::Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: None };
        Ok(kvs.into_iter().map(put).collect())
    }

    /// Returns the change of a group that an event causes. An invalid value counts as a deletion,
    /// and a deletion resets the group `default`.
    fn convert(&self, event: &Event) -> Option<pb::Event> {
        let pair = |kv: &KeyValue| {
            let KeyValue { key, value, create_revision, mod_revision, version, lease } = kv.clone();
            pb::KeyValue { key, create_revision, mod_revision, version, value, lease }
        };
        let is_valid = |kv: &&KeyValue| self.scope.decode(&kv.key, &kv.value).is_some();

        let kv = &*event.kv;
        let prev_kv = event.prev_kv.as_deref().filter(is_valid);
        let (kind, value) = if is_valid(&kv) {
            (EventType::Put, kv.value.clone())
        } else if kv.key == self.scope.key(DEFAULT) {
            (EventType::Put, self.scope.default_group().encode_to_vec().into())
        } else if prev_kv.is_some() {
            (EventType::Delete, Bytes::new())
        } else {
            return None;
        };

        Some(pb::Event {
            r#type: kind.into(),
            kv: Some(pb::KeyValue { value, ..pair(kv) }),
            prev_kv: prev_kv.filter(|_| self.prev_kv).map(pair),
        })
    }
}

/// Returns the groups' keys that a request selects, if it starts within a scope. The range ends
/// with that scope, because the prefix that clients use for keyspace 1 also covers keyspace 10.
fn select(start: Bytes, end: Bytes) -> Option<(Scope, Keys)> {
    let scope = Scope::of_key(&start)?;
    let all = scope.keys();
    let keys = match &end[..] {
        [] => Keys::one(start),
        [0] => Keys { start: start.max(all.start), end: all.end },
        _ => Keys { start: start.max(all.start), end: end.min(all.end) },
    };
    Some((scope, keys))
}
