//! The entry point of the fuzz target `link`.

use bytes::Bytes;
use tokio::{io, runtime::Builder};

use crate::{link::Receiver, wire};

/// Reads `input` as a link with or without its hello, as a batch, or as one message.
pub fn link(input: &[u8]) {
    let [kind, bytes @ ..] = input else { return };
    match kind % 8 {
        0 => read_link(bytes, true),
        1 => read_link(bytes, false),
        2 => check_batch(bytes.to_vec().into()),
        _ => {
            let mut batch = Vec::new();
            prost::encoding::encode_varint(bytes.len() as u64, &mut batch);
            check_batch([&batch, bytes].concat().into());
        }
    }
}

fn read_link(bytes: &[u8], has_hello: bool) {
    let runtime = Builder::new_current_thread().enable_time().build().expect("no runtime");
    runtime.block_on(async {
        let mut link = Receiver::new(io::join(bytes, io::sink()));
        if has_hello && link.hello().await.is_err() {
            return;
        }
        while let Ok(batch) = link.batch().await {
            check_batch(batch);
        }
    });
}

/// Checks that each accepted message is unchanged after another round trip.
fn check_batch(batch: Bytes) {
    for message in wire::messages(batch).unwrap_or_default() {
        let mut payload = Vec::new();
        wire::put(message.clone(), &mut payload);
        assert_eq!(wire::messages(payload.into()).ok(), Some(vec![message]));
    }
}
