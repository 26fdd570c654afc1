//! Tests who may open a link for Raft messages, and that a revocation closes links and streams.

use futures_util::{FutureExt as _, stream};
use prost::Message as _;
use proto::{internal::StreamHello, pdpb::TsoRequest};
use testkit::WithDeadline;
use tls::{Protocol, Security};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::rig::Rig;

const PREFACE: &[u8; 24] = b"\xf7tinykv raft link v1\r\n\r\n";

#[tokio::test(flavor = "multi_thread")]
async fn links_and_streams_need_their_role_while_they_are_open() {
    let rig = Rig::v1().await;
    let (context, address) = rig.route(b"a").await;
    let hello = StreamHello {
        version: 3,
        cluster_id: rig.header().unwrap().cluster_id,
        from_store: 999,
        to_store: context.peer.unwrap().store_id,
        incarnation: 1,
    };
    let hello = hello.encode_to_vec();
    let lengths = [(hello.len() as u32).to_be_bytes(), [0; 4]].concat();
    let checksum = crc32c::crc32c(&[&lengths[..], &hello].concat());
    let request = [&PREFACE[..], &lengths, &checksum.to_be_bytes(), &hello].concat();

    let open = async |security: Security| {
        let mut stream = security.connect(&address, Protocol::Grpc).await.unwrap();
        stream.write_all(&request).await.unwrap();
        stream.flush().await.unwrap();
        let mut response = [0; PREFACE.len()];
        (stream.read_exact(&mut response).await.is_ok() && response == *PREFACE).then_some(stream)
    };

    let mut link = open(rig.security("peer")).await.unwrap();
    assert_eq!(link.read_u8().await.unwrap(), 1, "the store should accept compact messages");
    for caller in ["admin", "write", "orders", "unknown"] {
        assert!(open(rig.security(caller)).await.is_none(), "{caller}");
    }
    assert!(open(Security::default()).await.is_none());

    let unchanged = rig.pd("write").tso(stream::pending::<TsoRequest>()).await.unwrap();
    let mut streams = Vec::new();
    for caller in ["backup", "orders"] {
        streams.push(rig.pd(caller).tso(stream::pending::<TsoRequest>()).await.unwrap());
    }

    // One name gets a lower role, one is removed, and one gets a narrower prefix.
    let path = rig.test_ca.dir().join("roles.toml");
    let roles = std::fs::read_to_string(&path).unwrap();
    let roles = roles.replace("peer = \"peer\"", "peer = \"admin\"").replace("backup =", "other =");
    std::fs::write(path.with_extension("new"), roles.replace("orders/", "orders/public/")).unwrap();
    std::fs::rename(path.with_extension("new"), path).unwrap();
    link.read_u8().with_deadline().await.unwrap_err();
    for stream in streams {
        stream.into_inner().message().with_deadline().await.unwrap_err();
    }
    assert!(unchanged.into_inner().message().now_or_never().is_none());
}
