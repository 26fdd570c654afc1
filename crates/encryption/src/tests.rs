//! Tests of envelopes, key files and the `KEYS` file.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
};

use runtime::{Fs, Rng, sim::SimFs};

use super::*;

const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// Yields the bytes 0, 1, 2 and so on.
#[derive(Debug, Default)]
struct Counting(AtomicU8);

impl Entropy for Counting {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill_with(|| self.0.fetch_add(1, Ordering::Relaxed));
    }
}

fn context() -> Context {
    Context::numbered(FileKind::Sst, [1, 2])
}

fn dir() -> &'static Path {
    Path::new("/")
}

fn open(fs: &SimFs, masters: &MasterKeys) -> Result<DirKeys> {
    DirKeys::open(Arc::new(fs.clone()), dir(), masters)
}

/// The expected bytes were computed from docs/internals/formats.md, with another library.
#[test]
fn encodings_match_golden_bytes() {
    let masters = MasterKeys::with_entropy(Arc::new(Counting::default())).with_new_key();
    assert_eq!(*masters.to_file(), format!("{KEY}\n"));

    let set = KeySet::new(&masters);
    let file = set.encode().unwrap();
    assert_eq!(file, hex::decode(GOLDEN_KEYS).unwrap());
    let envelope = set.keyring().encrypt(context(), b"hello");
    assert_eq!(envelope, hex::decode(GOLDEN_ENVELOPE).unwrap());

    let masters = MasterKeys::parse(KEY.as_bytes()).unwrap();
    let keyring = KeySet::decode(&[file], &masters).unwrap().unwrap().keyring();
    assert_eq!(keyring.decrypt(context(), envelope).unwrap(), b"hello");
}

const GOLDEN_KEYS: &str = "\
    0000005e5b73ca058100000000000000016592f5d45111a4a300000001404142434445464748494a4b4c4d4e4f\
    00000000be8d9b124859b8649169f104caacb9745b95581df5bf13934bea0825627039edcb433e9baf0fa30068\
    8ef3f407ae117cb2bc5caa2f";
const GOLDEN_ENVELOPE: &str = "\
    00000001505152535455565758595a5b5c5d5e5f0000000057d167e8125b2cba2fd1c4dd2c3dd3093c8ecc9c29";

#[test]
fn every_change_to_an_envelope_is_detected() {
    let keyring = Keyring::ephemeral();
    let envelope = keyring.encrypt(context(), b"secret");
    assert_eq!(envelope.len(), 6 + OVERHEAD_BYTES);

    for bit in 0..envelope.len() * 8 {
        let mut changed = envelope.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(keyring.decrypt(context(), changed).is_err(), "bit {bit}");
        assert!(keyring.decrypt(context(), envelope[..bit / 8].to_vec()).is_err(), "bit {bit}");
    }
    assert!(matches!(Keyring::ephemeral().decrypt(context(), envelope), Err(Error::BadTag)));
}

#[test]
fn moved_envelope_is_detected() {
    let keyring = Keyring::ephemeral();
    let envelope = keyring.encrypt(context(), b"secret");
    let places =
        [Context::numbered(FileKind::Sst, [1, 3]), Context::numbered(FileKind::RaftLog, [1, 2])];
    for place in places {
        assert!(keyring.decrypt(place, envelope.clone()).is_err());
    }
}

#[test]
fn nonces_do_not_repeat_in_copies_of_a_directory() {
    let masters = MasterKeys::default().with_new_key();
    let fs = SimFs::new();
    open(&fs, &masters).unwrap();

    let mut nonces = BTreeSet::new();
    for seed in 0..5 {
        let keys = open(&fs.crash(&mut Rng::new(seed)), &masters).unwrap();
        for _ in 0..10 {
            nonces.insert(keys.keyring().encrypt(context(), b"")[..24].to_vec());
        }
    }
    assert_eq!(nonces.len(), 50);
}

#[test]
fn damaged_record_is_not_a_key_error() {
    let keyring = Keyring::ephemeral();
    let mut plaintext = Vec::new();
    types::codec::put_record(&mut plaintext, 1, b"secret");
    let file = keyring.wrap(context(), plaintext.clone());
    assert_eq!(
        keyring.unwrap_record(context(), file.clone()).unwrap(),
        (plaintext.clone(), KeyId(1))
    );

    for bit in 0..file.len() * 8 {
        let mut damaged = file.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        let (contents, _) = keyring.unwrap_record(context(), damaged).unwrap();
        assert!(types::codec::get_record(&contents).is_err(), "bit {bit}");
    }
    assert!(matches!(keyring.unwrap_record(context(), plaintext), Err(Error::Plaintext)));
    assert!(matches!(Keyring::default().unwrap_record(context(), file), Err(Error::NoKey)));
}

#[test]
fn key_files_are_read_as_people_save_them() {
    let expected = MasterKeys::parse(KEY.as_bytes()).unwrap().fingerprints();
    let upper = KEY.to_uppercase();
    let windows = format!("\u{feff}{KEY}\r\n");
    for contents in [
        format!("# new\n\n  {upper} \n").into_bytes(),
        windows.as_bytes().to_vec(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ] {
        assert_eq!(MasterKeys::parse(&contents).unwrap().fingerprints(), expected);
    }

    let short = format!("{KEY}\n{}\n", &KEY[2..]);
    let cases: [(&[u8], &str); 5] = [
        (b"# nothing\n", "no key"),
        (short.as_bytes(), "line 2 must have 64"),
        (b"\xff\xfe0", "not valid UTF-8 or UTF-16"),
        (b"\x80\x81", "not valid UTF-8 or UTF-16"),
        (&[b'0'; KEY_FILE_BYTES_MAX + 1], "too large"),
    ];
    for (contents, reason) in cases {
        let message = MasterKeys::parse(contents).unwrap_err().to_string();
        assert!(message.contains(reason) && !message.contains("0102"), "{message}");
    }
}

#[test]
fn rotation_keeps_old_data_keys_until_they_are_retired() {
    let fs = SimFs::new();
    assert!(!open(&fs, &MasterKeys::default()).unwrap().keyring().is_enabled());

    let old = MasterKeys::default().with_new_key();
    let envelope = open(&fs, &old).unwrap().keyring().encrypt(context(), b"old");
    let both = old.clone().with_new_key();
    let operations = fs.operations();
    assert!(matches!(open(&fs, &MasterKeys::default()), Err(Error::NoKey)));
    assert!(matches!(open(&fs, &both.newest()), Err(Error::WrongKey { .. })));
    assert_eq!(fs.operations(), operations, "a wrong key must change no file");

    open(&fs, &both).unwrap();
    assert!(matches!(open(&fs, &old), Err(Error::WrongKey { .. })));
    let keys = open(&fs, &both.newest()).unwrap();
    assert_eq!(keys.keyring().key_id(), KeyId(2));
    assert_eq!(keys.keyring().decrypt(context(), envelope.clone()).unwrap(), b"old");
    assert!(keys.has_old_keys() && keys.keyring().check(KeyId::PLAINTEXT).is_ok());

    keys.retire_old_keys().unwrap();
    let keys = open(&fs, &both).unwrap();
    assert!(!keys.has_old_keys() && keys.keyring().check(KeyId::PLAINTEXT).is_err());
    assert!(matches!(keys.keyring().decrypt(context(), envelope), Err(Error::UnknownKey(1))));
}

#[test]
fn one_intact_copy_is_enough_and_repairs_the_other() {
    let masters = MasterKeys::default().with_new_key();
    let fs = SimFs::new();
    let envelope = open(&fs, &masters).unwrap().keyring().encrypt(context(), b"data");

    let paths = ["KEYS", "KEYS-COPY"].map(|name| dir().join(name));
    for path in &paths {
        fs.flip_bit(path, 200).unwrap();
        open(&fs, &masters).unwrap();
    }
    for path in &paths {
        fs.remove(path).unwrap();
        open(&fs, &masters).unwrap().keyring().decrypt(context(), envelope.clone()).unwrap();
    }

    for path in &paths {
        fs.flip_bit(path, 200).unwrap();
    }
    assert!(matches!(open(&fs, &masters), Err(Error::KeysLost(_))));
}

#[test]
fn key_that_was_used_survives_every_crash() {
    for cut in 0..40 {
        for seed in 0..8 {
            let old = MasterKeys::default().with_new_key();
            let both = old.clone().with_new_key();
            let mut fs = SimFs::new();
            let mut envelopes = Vec::new();

            // A kill interrupts the first attempt. The second one uses whatever it finds.
            fs.cut_power_after(cut);
            for masters in [&old, &both, &both] {
                match open(&fs, masters) {
                    Ok(keys) => envelopes.push(keys.keyring().encrypt(context(), b"data")),
                    Err(_) => fs = fs.kill(),
                }
            }

            let keys = open(&fs.crash(&mut Rng::new(seed)), &both).unwrap();
            for envelope in envelopes {
                let data = keys.keyring().decrypt(context(), envelope);
                assert!(data.is_ok(), "power cut after {cut} operations, seed {seed}");
            }
        }
    }
}
