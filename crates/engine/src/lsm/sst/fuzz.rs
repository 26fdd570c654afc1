//! The entry point of the fuzz target `sst`.
//!
//! The decoders of sorted blocks and Bloom filters trust any block whose checksum is valid.
//! Their contents therefore stay intact here.

use std::{io, path::Path};

use runtime::{Fs, sim::SimFs};

use super::*;
use crate::{
    Direction, Options,
    lsm::{manifest::Manifest, put_entry, table::ScanOptions},
};

const PATH: &str = "/sst";
const KEY: &[u8] = b"key";

/// Reads `input` as a block, a summary, a manifest, or the damage to the handles of an SST.
pub fn fuzz_sst(input: &[u8]) {
    let [kind, version, bytes @ ..] = input else { return };
    let mut record = Vec::new();
    types::codec::put_record(&mut record, *version, bytes);

    match kind % 4 {
        0 => drop(block::decompress(bytes.to_vec())),
        1 => drop(Manifest::decode(&record, Path::new(PATH))),
        2 => {
            let Ok(summary) = Summary::decode(&record) else { return };
            let range = KeyRange::new(KEY, "");
            let entries = summary.chunks(&range).map(|chunk| chunk.size.entries());
            assert_eq!(entries.sum::<u64>(), summary.size(&range).entries());
        }
        _ => drop(build(bytes).map(|file| read(&file))),
    }
}

/// Builds an SST with valid checksums, whose handles are XORed with `masks`.
fn build(masks: &[u8]) -> io::Result<Vec<u8>> {
    let mut packer = block::Packer::new(Identity::default(), Default::default())?;
    let mut masks = masks.iter();
    let mut file = Vec::new();
    let mut handles = Vec::new();
    let mut append = |block: &[u8]| {
        let intact = Handle::encode(&[packer.pack(block, Codec::None, &mut file)?]);
        let stored: Vec<u8> = intact.iter().map(|byte| byte ^ masks.next().unwrap_or(&0)).collect();
        handles.push((intact, stored.clone()));
        io::Result::Ok(stored)
    };
    let sorted = |value: Vec<u8>| sorted::encode_index(&[put_entry(KEY.into(), value.into(), 1)]);

    let data = append(&sorted(Vec::new())?)?;
    let index = append(&sorted(data)?)?;
    let filter = append(&Bloom::with_bpk(1, 10.0).build())?;
    let top_index = append(&sorted(index)?)?;
    let summary = append(&Summary::default().encode())?;
    append(&[filter, top_index, summary, MAGIC.to_vec()].concat())?;

    let mut damaged = handles.iter().filter(|(intact, stored)| intact != stored);
    if damaged.any(|(_, stored)| handles.iter().any(|(other, _)| other == stored)) {
        return Err(io::Error::other("a decoder would get a block of another kind"));
    }
    Ok(file)
}

fn read(file: &[u8]) -> Result<()> {
    let fs = SimFs::new();
    fs.replace(Path::new(PATH), file).expect("the simulated disk should work");
    let options = Options { cache_bytes: 0, index_bytes: 1 << 16, ..Options::default() };
    let clock = Arc::new(runtime::sim::SimClock::new(std::time::Duration::ZERO));
    let caches = Arc::new(Caches::new(Arc::new(fs), clock, &options));
    let sst = Arc::new(Sst::new(
        Identity::default(),
        ColumnFamily::Default,
        PATH.into(),
        file.len() as u64,
        caches,
    ));

    drop((sst.first_from(KEY), sst.may_contain(u64::MAX), sst.verify_hints()));
    sst.close();
    for direction in [Direction::Forward, Direction::Backward] {
        let mut scan =
            Entries::new(sst.clone(), KeyRange::new("a", "z"), ScanOptions::cached(direction))?;
        while scan.advance()? {}
    }
    Ok(())
}
