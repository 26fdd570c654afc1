//! Tests who may open a link for Raft messages.

use prost::Message as _;
use proto::internal::StreamHello;
use tls::{Protocol, Security};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::rig::Rig;

const PREFACE: &[u8; 24] = b"\xf7tinykv raft link v1\r\n\r\n";

#[tokio::test(flavor = "multi_thread")]
async fn link_needs_tls_and_the_role_peer() {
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

    let is_accepted = async |security: Security| {
        let mut stream = security.connect(&address, Protocol::Grpc).await.unwrap();
        stream.write_all(&request).await.unwrap();
        stream.flush().await.unwrap();
        let mut response = [0; PREFACE.len()];
        stream.read_exact(&mut response).await.is_ok() && response == *PREFACE
    };

    assert!(is_accepted(rig.security("peer")).await);
    for caller in ["admin", "write", "orders", "unknown"] {
        assert!(!is_accepted(rig.security(caller)).await, "{caller}");
    }
    assert!(!is_accepted(Security::default()).await);
}
