//! Copies through a relay that gives a tinykv cluster the quirks of released TiKV and PD versions.

mod data_commands;

use std::{io::Read as _, sync::Arc, time::Duration};

use backup::{Progress, copy::Options};
use flate2::{Compression, read::GzEncoder};
use http_body_util::{BodyExt as _, Full};
use proto::{Wire, frame, keyspacepb, pdpb};
use testkit::patient;
use tinykv::{ApiMode, Cluster};
use tonic::{
    Status,
    body::Body,
    codegen::{
        StdError,
        http::{Request, Response},
    },
    transport::{Channel, Server, server::TcpIncoming},
};
use tower::{ServiceExt as _, service_fn};
use types::{Bytes, KeyMode, sync::Mutex};

use super::{copy, start};
use crate::{
    backup::{run, tinykv},
    embedded::Patient,
};

/// A relay that compresses responses unasked, and lacks GC barriers and `GetAllKeyspaces`.
#[derive(Default)]
struct Relay {
    keyspaces: Vec<keyspacepb::KeyspaceMeta>,
    tso_ahead_ms: i64,
    keyspace_safe_point: Mutex<u64>,
    /// Replaces the cluster's GC safe point.
    safe_point: Mutex<Option<u64>>,
    /// The method whose next request is executed, but gets no response.
    lost_response: Mutex<Option<&'static str>>,
    /// The TTLs of all updates to the service safe points of keyspaces.
    ttls: Mutex<Vec<i64>>,
}

impl Relay {
    /// Starts serving in front of `source`, and returns the address.
    fn serve(self: Arc<Self>, source: &Cluster) -> String {
        let incoming =
            TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap().with_nodelay(Some(true));
        let address = incoming.local_addr().unwrap();
        let [pd, store] = [source.endpoints(), source.stores()].map(|nodes| {
            Channel::from_shared(format!("http://{}", nodes[0])).unwrap().connect_lazy()
        });
        let service = service_fn(move |request: Request<Body>| {
            let backend = if request.uri().path().starts_with("/tikvpb") { &store } else { &pd };
            Arc::clone(&self).respond(request, backend.clone(), address.to_string())
        });
        tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
        address.to_string()
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Body>,
        backend: Channel,
        address: String,
    ) -> Result<Response<Body>, StdError> {
        let path = request.uri().path().to_owned();
        let safe_point = *self.safe_point.lock();
        let response = match path.rsplit('/').next().unwrap() {
            method
                if path.contains("tinykv")
                    || method.ends_with("GCBarrier")
                    || method == "GetAllKeyspaces" =>
            {
                return Ok(Status::unimplemented("unknown method").into_http());
            }
            "Tso" => {
                let body = backend.oneshot(request).await?.into_body();
                let body = body.map_frame(move |part| part.map_data(|data| self.shift_tso(data)));
                return Ok(Response::new(Body::new(body)));
            }
            "WatchKeyspaces" => {
                let keyspaces = self.keyspaces.clone();
                let first = frame(&keyspacepb::WatchKeyspacesResponse { header: None, keyspaces });
                return Ok(Response::new(Body::new(Full::new(first))));
            }
            "UpdateServiceSafePointV2" => {
                let update: pdpb::UpdateServiceSafePointV2Request =
                    parse(request.collect().await?.to_bytes());
                self.ttls.lock().push(update.ttl);
                frame(&pdpb::UpdateServiceSafePointV2Response::default())
            }
            "GetGCSafePointV2" => {
                let safe_point = *self.keyspace_safe_point.lock();
                frame(&pdpb::GetGcSafePointV2Response { header: None, safe_point })
            }
            "GetGCSafePoint" if let Some(safe_point) = safe_point => {
                frame(&pdpb::GetGcSafePointResponse { header: None, safe_point })
            }
            method => {
                let response = backend.oneshot(request).await?.collect().await?.to_bytes();
                if self.lost_response.lock().take_if(|lost| *lost == method).is_some() {
                    return Err("the response was lost".into());
                }
                redirect(method, response, address)
            }
        };

        let mut gzip = Vec::new();
        GzEncoder::new(&response[5..], Compression::fast()).read_to_end(&mut gzip)?;
        let body = Full::from([&[1][..], &(gzip.len() as u32).to_be_bytes(), &gzip].concat());
        Ok(Response::builder()
            .header("grpc-encoding", "gzip")
            .body(Body::new::<Full<Bytes>>(body))?)
    }

    fn shift_tso(&self, data: Bytes) -> Bytes {
        let mut response: pdpb::TsoResponse = parse(data);
        response.timestamp.as_mut().unwrap().physical += self.tso_ahead_ms;
        frame(&response)
    }
}

/// Replaces the addresses in a response, so that the client cannot bypass the relay.
fn redirect(method: &str, response: Bytes, address: String) -> Bytes {
    match method {
        "GetMembers" => {
            let mut response: pdpb::GetMembersResponse = parse(response);
            for member in response.members.iter_mut().chain(&mut response.leader) {
                member.client_urls = vec![format!("http://{address}")];
            }
            frame(&response)
        }
        "GetStore" => {
            let mut response: pdpb::GetStoreResponse = parse(response);
            response.store.as_mut().unwrap().address = address;
            frame(&response)
        }
        _ => response,
    }
}

fn parse<M: Wire>(frame: Bytes) -> M {
    M::parse(frame.slice(5..)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_of_older_pd_keep_their_names_and_their_own_gc() {
    let source = start(ApiMode::V2).await;
    let target = start(ApiMode::V2).await;
    tinykv(&source, &["keyspaces", "create", "orders"]);
    tinykv(&source, &["put", "k", "v", "--keyspace", "orders", "--txn"]);
    let keyspace = |id, config: &[(&str, &str)]| keyspacepb::KeyspaceMeta {
        keyspace: Some(keyspacepb::keyspace_meta::Keyspace::Id(id)),
        name: format!("orders-production-eu-west-{id}"),
        config: config.iter().map(|&(name, value)| (name.into(), value.into())).collect(),
        ..Default::default()
    };
    let keyspaces = vec![
        keyspace(1, &[("safe_point_version", "v2")]),
        keyspace(2, &[("gc_management_type", "keyspace_level_gc")]),
        keyspace(3, &[("gc_management_type", "global_gc"), ("safe_point_version", "v2")]),
    ];
    let relay = Arc::new(Relay { keyspaces, ..Relay::default() });
    let args = ["copy", "--api", "v2", "--from", &Arc::clone(&relay).serve(&source)];

    tinykv(&target, &args);
    let get = ["get", "k", "--txn", "--keyspace", "orders-production-eu-west-1"];
    assert_eq!(tinykv(&target, &get), "v\n");
    let created = target.patient_client().await.keyspaces().await.unwrap();
    let kinds: Vec<_> = created[1..].iter().map(|new| &new.config["gc_management_type"]).collect();
    assert_eq!(kinds, ["keyspace_level", "keyspace_level", "global_gc"]);
    assert!(matches!(relay.ttls.lock()[..], [600, 600, .., 600, -1, -1]));

    *relay.keyspace_safe_point.lock() = u64::MAX;
    let (code, _, errors) = run(&target, &args, b"");
    assert!(code != Some(0) && errors.contains("has passed the copy's snapshot"), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_writes_first_and_then_reports_its_wait_for_the_tso() {
    let source = start(ApiMode::V1).await;
    let target = start(ApiMode::V1).await;
    tinykv(&source, &["put", "k", "v", "--raw"]);
    let address = Arc::new(Relay { tso_ahead_ms: 50_000, ..Relay::default() }).serve(&source);
    let from = patient::connect([address]).await;
    let to = target.patient_client().await;

    let mut options = Options::default();
    options.api_mode = Some(ApiMode::V1);
    options.key_mode = Some(KeyMode::Raw);
    let progress = Progress::default();
    let mut work = backup::copy::copy(&from, &to, &options, &progress);
    while progress.tso_wait_ms() == 0 {
        tokio::time::timeout(Duration::from_millis(10), &mut work).await.unwrap_err();
    }
    assert_eq!(tinykv(&target, &["get", "k"]), "v\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_key_fails_the_copy_before_any_write_unless_it_goes_into_a_keyspace() {
    let source = start(ApiMode::V2).await;
    let raw = source.patient_client().await.raw();
    raw.put("k", "v").await.unwrap();
    raw.with_cf(types::Cf::Write).put("", "v").await.unwrap();

    let target = start(ApiMode::V1).await;
    copy(&source, &target, "--raw", 2, "a value for the empty key");
    copy(&source, &target, "--raw --prefix k", 0, "1 written");
    copy(&source, &start(ApiMode::V2).await, "--raw", 0, "2 written");
}
