//! The entry point of the fuzz target `backup`.

use encryption::Keyring;
use types::{
    Bytes,
    codec::{self, Writer},
};

use crate::{
    Chunk, ChunkId, Head, Manifest, chunk,
    clock::Offsets,
    log::{Segment, decode_records},
};

/// Gives `input` a valid header, hash or compression, and reads it as one kind of file.
pub fn files(input: &[u8]) {
    let [kind, number, payload @ ..] = input else { return };
    let mut file = Vec::new();
    codec::put_record(&mut file, number % 5, payload);

    let read_chunk = |file: &[u8], bytes| {
        let id = ChunkId::of(payload);
        let chunk = Chunk { id, start: Bytes::new(), pairs: 2, bytes, has_deadlines: false };
        drop(chunk.decode(&Keyring::default(), file));
    };
    match kind % 8 {
        0 => drop(Head::decode(&file)),
        1 => drop(Segment::decode(&file)),
        2 => drop(Offsets::decode(&file)),
        3 => read_chunk(&file, (*number).into()),
        4 => read_chunk(&chunk::encode(payload), payload.len() as u64),
        5 => {
            let compressed = lz4_flex::block::compress(payload);
            drop(decode_records(
                &Writer::new().u64(payload.len() as u64).bytes(&compressed).finish(),
            ));
        }
        _ => {
            let Ok(manifest) = Manifest::decode(&file) else { return };
            drop((manifest.defect(), manifest.header.name()));
            assert_eq!(
                Manifest::decode(&manifest.encode()).map(|it| it.sections),
                Ok(manifest.sections)
            );
        }
    }
}
