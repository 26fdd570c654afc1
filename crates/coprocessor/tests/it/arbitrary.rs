//! Fuzzes the decoders. Any input must yield a value or an error. Where there are several ways to
//! decode an input, the results must agree.
//!
//! Inputs are lightly mutated valid encodings, so that a decoder gets deep into the input before it
//! hits the corruption. `COPROCESSOR_ARBITRARY_INPUTS` sets the total number of inputs. With the
//! default, the test takes a few seconds.

use coprocessor::codec::{
    datum::{self, Datum},
    index::{IndexValue, Restored},
    key,
    row::{self, Cell, Row, RowWriter},
};
use fastrand::Rng;

use crate::codec::{encode_key, encode_value, hex};

mod recorded;
mod requests;

/// A decoder under test. It must not panic on any input.
type Reader = dyn Fn(&[u8]);

/// A fuzz target: a decoder and its valid seed inputs.
struct Target {
    name: &'static str,
    seeds: Vec<Vec<u8>>,
    read: Box<Reader>,
}

fn codecs() -> Vec<Target> {
    let text = |text: &'static [u8]| Datum::Bytes(text.into());
    let datums = [
        Datum::Null,
        Datum::Int(-70_000),
        Datum::Uint(u64::MAX),
        Datum::Real(-1.5),
        text(b"short"),
        text(b"longer than two groups"),
        Datum::Decimal(&[4, 2, 0x81, 50]),
        Datum::Json(&[3, 1, 0, 0, 0, 13, 0, 0, 0, 4, 1, 0, 0, 0]),
        Datum::Vector(&[1, 0, 0, 0, 0, 0, 0x80, 0x3f]),
    ];
    let values = datums.iter().fold(Vec::new(), |mut out, datum| {
        datum.write_value(&mut out);
        out
    });
    let entry = key::index_key(1, 2, &datums, Some(3));
    let mut pairs = Vec::new();
    for (id, datum) in (1..).zip(&datums) {
        Datum::Int(id).write_value(&mut pairs);
        datum.write_value(&mut pairs);
    }
    let mut small = RowWriter::new();
    small.int(1, -70_000).null(2).real(3, 1.5).bytes(4, b"text").uint(6, 7);
    let mut large = small.clone();
    large.int(300, 1).null(301);

    vec![
        Target {
            name: "datums",
            seeds: vec![values, entry[19..].to_vec()],
            read: Box::new(read_datums),
        },
        Target {
            name: "rows",
            seeds: vec![small.finish(), large.finish(), pairs],
            read: Box::new(read_row),
        },
        Target {
            name: "keys",
            seeds: vec![entry, key::record_key(1, 2)],
            read: Box::new(read_key),
        },
        Target {
            name: "index values",
            seeds: [
                "087e80000000000000078000010000000201006100000000000000ff",
                "007d017f00090380000000000000017e800000000000000780000100000002010003",
            ]
            .map(hex)
            .into(),
            read: Box::new(read_index_value),
        },
    ]
}

fn read_datums(mut input: &[u8]) {
    while !input.is_empty() {
        let mut skipped = input;
        let taken = datum::take_encoded(&mut skipped);
        let before = input;
        let Ok(datum) = Datum::read(&mut input) else {
            assert!(taken.is_err() && input == before);
            return;
        };
        assert_eq!((taken, skipped), (Ok(&before[..before.len() - input.len()]), input));
        for write in [encode_value, encode_key] {
            let written = write(&datum);
            assert_eq!(write(&Datum::read(&mut &written[..]).unwrap()), written, "{datum:?}");
        }
    }
}

fn read_row(value: &[u8]) {
    let Ok(row) = Row::parse(value) else { return };
    let mut hint = 0;
    for id in [0, 1, 2, 3, 6, 256, 300, 301] {
        let cell = row.cell(id);
        // If the column IDs are unsorted or duplicated, the result can depend on the hint.
        let hinted = row.cell_with_hint(id, &mut hint);
        if let Ok(Cell::Raw(raw)) = hinted {
            let _ = (row::int(raw), row::uint(raw), row::real(raw));
            for datum in [row::decimal(raw), row::json(raw), row::vector(raw)].into_iter().flatten()
            {
                assert_eq!(Datum::read(&mut &encode_value(&datum)[..]), Ok(datum));
            }
            assert!(raw.len() <= value.len());
        }

        // Skip NaN, which does not compare equal to itself.
        let is_nan = matches!(cell, Ok(Cell::Datum(Datum::Real(value))) if value.is_nan());
        if value.first() != Some(&128) && !is_nan {
            assert_eq!(cell, hinted);
        }
    }
}

fn read_key(bytes: &[u8]) {
    if let Ok(handle) = key::record_handle(1, bytes) {
        assert_eq!(key::record_key(1, handle), bytes);
    }
    if let Ok(handle) = key::int_handle(bytes) {
        assert_eq!(key::record_key(key::split_record_key(bytes).unwrap().0, handle), bytes);
    }
    if let Ok((table, values)) = key::split_index_key(2, bytes) {
        assert_eq!([&key::index_key(table, 2, &[], None), values].concat(), bytes);
    }
    if let Ok(values) = key::index_values(1, 2, bytes) {
        assert_eq!([&key::index_key(1, 2, &[], None), values].concat(), bytes);
        read_datums(values);
    }
    if let Some(handle) = key::index_value_handle(bytes) {
        assert_eq!(handle.to_be_bytes(), bytes);
    }
}

fn read_index_value(bytes: &[u8]) {
    let Ok(value) = IndexValue::parse(bytes) else { return };
    let restored = value.restored.map(|(Restored::Full(row) | Restored::Compact(row))| row);
    let parts = value.clustered_key.iter().chain(&restored).map(|part| part.len());
    let numbers = value.int_handle.iter().chain(&value.partition).count();
    assert!(parts.sum::<usize>() + 8 * numbers <= bytes.len(), "parts overlap");
    if let Some(restored) = restored {
        read_row(restored);
    }
}

/// Returns a randomly mutated copy of one of the seeds.
fn mutate(seeds: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    let seed = |rng: &mut Rng| &seeds[rng.usize(..seeds.len())];
    let mut bytes = seed(rng).clone();

    for _ in 0..rng.u8(1..5) {
        let at = rng.usize(..=bytes.len());
        match rng.u8(..8) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, rng.u8(..)),
            2 => {
                // Splice a prefix of this input with a suffix of another seed.
                let other = seed(rng);
                bytes.truncate(at);
                bytes.extend_from_slice(&other[rng.usize(..=other.len())..]);
            }
            3 => {
                let to = (at + rng.usize(..16)).min(bytes.len());
                bytes.drain(at..to);
            }
            4 | 5 => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte = [0, 1, 2, 0x7f, 0x80, 0xfe, 0xff][rng.usize(..7)];
                }
            }
            _ => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte ^= 1 << rng.u8(..8);
                }
            }
        }
    }
    bytes
}

/// Prints the current input if the test panics.
struct Input<'a> {
    name: &'a str,
    bytes: Vec<u8>,
}

impl Drop for Input<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("target {} failed on input {:02x?}", self.name, self.bytes);
        }
    }
}

#[test]
fn decoders_do_not_panic_on_mutated_input() {
    let inputs: u64 = std::env::var("COPROCESSOR_ARBITRARY_INPUTS").map_or(400_000, |inputs| {
        inputs.parse().expect("COPROCESSOR_ARBITRARY_INPUTS must be a number")
    });
    let targets: Vec<Target> = codecs().into_iter().chain(requests::targets()).collect();
    let mut rng = Rng::with_seed(inputs);
    for (_, target) in (0..inputs).zip(targets.iter().cycle()) {
        let input = Input { name: target.name, bytes: mutate(&target.seeds, &mut rng) };
        (target.read)(&input.bytes);
    }
    println!("{inputs} inputs read");
}
