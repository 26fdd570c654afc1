//! The contents of a `KEYS` file: data keys that are encrypted with a master key.

use std::{collections::BTreeMap, fmt, sync::Arc};

use types::codec::{self, DecodeError, Reader, Writer};
use zeroize::Zeroizing;

use crate::{
    Context, ENCRYPTED, FileKind, KeyId, Keyring, MasterKeys, Result, Secret,
    keyring::{Plaintext, random_secret},
    master::Fingerprint,
};

/// The version of the record. A release without encryption takes it for a newer format.
const VERSION: u8 = ENCRYPTED | 1;

/// The data keys of a directory or a backup repository.
#[derive(Clone)]
pub struct KeySet {
    /// The number of changes so far. Of two copies, the one with the higher number is valid.
    generation: u64,
    secrets: BTreeMap<KeyId, Secret>,
    plaintext: Plaintext,
    /// The one master key that encrypts this set.
    master: MasterKeys,
}

/// An intact file that has not been decrypted yet.
struct Stored<'a> {
    generation: u64,
    fingerprint: Fingerprint,
    envelope: &'a [u8],
}

impl KeySet {
    /// Creates a set with one data key, which accepts plaintext until its old keys are retired.
    pub fn new(masters: &MasterKeys) -> KeySet {
        let secrets = BTreeMap::from([(KeyId::FIRST, random_secret(&*masters.entropy))]);
        KeySet { generation: 1, secrets, plaintext: Plaintext::Accepted, master: masters.newest() }
    }

    /// Decrypts the newest intact one of `copies`. Returns `None` if there is no copy.
    pub fn decode(copies: &[Vec<u8>], masters: &MasterKeys) -> Result<Option<KeySet>> {
        let parsed = copies.iter().map(|copy| Stored::parse(copy));
        let newest = parsed.max_by_key(|copy| copy.as_ref().ok().map(|copy| copy.generation));
        let Some(Stored { generation, fingerprint, envelope }) = newest.transpose()? else {
            return Ok(None);
        };

        let master = masters.select(fingerprint)?;
        let (_, keyring) = master.newest_keyring()?;
        let payload = Zeroizing::new(keyring.decrypt(context(generation), envelope.to_vec())?);

        let mut fields = Reader::new(&payload);
        let plaintext = if fields.u8()? == 0 { Plaintext::Rejected } else { Plaintext::Accepted };
        let mut secrets = BTreeMap::new();
        while fields.remaining() > 0 {
            secrets.insert(KeyId(fields.u32()?), Secret::new(take_array(&mut fields)?));
        }
        Ok(Some(KeySet { generation, secrets, plaintext, master }))
    }

    /// Encrypts the set with its master key.
    ///
    /// # Errors
    /// Returns `NoKey` if the set was created without a master key.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut secrets = Zeroizing::new(Vec::with_capacity(1 + 36 * self.secrets.len()));
        secrets.push(self.plaintext as u8);
        for (id, secret) in &self.secrets {
            secrets.extend(id.0.to_be_bytes());
            secrets.extend_from_slice(&secret[..]);
        }

        let (fingerprint, keyring) = self.master.newest_keyring()?;
        let mut payload = Writer::new().u64(self.generation).finish();
        payload.extend(fingerprint);
        payload.extend(keyring.encrypt(context(self.generation), &secrets));

        let mut record = Vec::new();
        codec::put_record(&mut record, VERSION, &payload);
        Ok(record)
    }

    /// Returns a keyring with the data keys.
    pub fn keyring(&self) -> Keyring {
        Keyring::new(self.secrets.clone(), self.plaintext, Arc::clone(&self.master.entropy))
    }

    /// Returns the master key that encrypts this set.
    pub fn master(&self) -> &MasterKeys {
        &self.master
    }

    /// Switches to the newest of `masters`. Returns false if the set uses that key already.
    pub fn rewrap(&mut self, masters: &MasterKeys) -> bool {
        let newest = masters.newest();
        if newest.fingerprints() == self.master.fingerprints() {
            return false;
        }
        self.master = newest;
        self.generation += 1;
        true
    }

    /// Adds a data key for all new data.
    pub(crate) fn add_key(&mut self) {
        let newest = self.secrets.last_key_value().map_or(KeyId::PLAINTEXT, |(id, _)| *id);
        self.secrets.insert(KeyId(newest.0 + 1), random_secret(&*self.master.entropy));
        self.generation += 1;
    }

    /// Returns whether the set can read data that is plaintext or has an older key.
    pub fn has_old_keys(&self) -> bool {
        self.secrets.len() > 1 || self.plaintext == Plaintext::Accepted
    }

    /// Keeps only the newest data key, and stops accepting plaintext.
    pub fn retire_old_keys(&mut self) {
        while self.secrets.len() > 1 {
            self.secrets.pop_first();
        }
        self.plaintext = Plaintext::Rejected;
        self.generation += 1;
    }
}

impl Stored<'_> {
    fn parse(file: &[u8]) -> Result<Stored<'_>, DecodeError> {
        let (VERSION, payload, _) = codec::get_record(file)? else {
            return Err(DecodeError::NewerKind("a file"));
        };
        let mut fields = Reader::new(payload);
        let generation = fields.u64()?;
        let fingerprint = take_array(&mut fields)?;
        Ok(Stored { generation, fingerprint, envelope: fields.take(fields.remaining())? })
    }
}

fn take_array<const N: usize>(fields: &mut Reader<'_>) -> Result<[u8; N], DecodeError> {
    fields.take(N)?.try_into().map_err(|_| DecodeError::Truncated)
}

fn context(generation: u64) -> Context {
    Context::numbered(FileKind::Keys, [generation])
}

impl fmt::Debug for KeySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeySet").field("ids", &self.secrets.keys()).finish_non_exhaustive()
    }
}
