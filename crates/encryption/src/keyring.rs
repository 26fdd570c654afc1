//! Encrypts and decrypts envelopes.
//!
//! ```text
//! key ID u32 | salt (16) | counter u32 | ciphertext | tag (16)
//! ```
//!
//! The cipher is AES-256-GCM. Its key is derived from a data key and the salt, and its nonce is the
//! counter. A keyring draws its salts at random, and never stores or restores its counter. A nonce
//! therefore cannot repeat after a crash, or in a copy of a directory.
//!
//! Nonces do repeat in a copy of the process's memory, such as a VM snapshot that is resumed twice. A
//! process cannot reliably detect that, so docs/operating/encryption.md rules it out.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::Arc,
};

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hkdf, hmac,
};
use types::{
    codec,
    sync::{Mutex, RwLock},
};

use crate::{Context, Entropy, Error, Result, Salt, Secret, entropy::OsEntropy};

const HEADER_BYTES: usize = 4 + size_of::<Salt>() + 4;
const TAG_BYTES: usize = 16;

/// The size of an envelope in addition to its plaintext.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + TAG_BYTES;

/// The bit that marks an envelope in a record's version or an entry's kind.
pub const ENCRYPTED: u8 = 0x80;

/// A keyring draws a new salt after this many envelopes or bytes, far within the limits of GCM.
const SALT_ENVELOPES_MAX: u32 = 1 << 20;
const SALT_BYTES_MAX: u64 = 4 << 30;

/// The maximum number of derived keys that are cached. They cover up to 16 TiB of data.
const CIPHERS_MAX: usize = 4096;

/// The number of a data key. Each rotation adds the next number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u32);

impl KeyId {
    /// Stands for data that is not encrypted.
    pub const PLAINTEXT: KeyId = KeyId(0);

    /// The first data key.
    pub(crate) const FIRST: KeyId = KeyId(1);
}

/// The data keys of one directory or repository. Clones are cheap and share their state. The default
/// keyring is *disabled*: it has no keys, and its users write plaintext.
#[derive(Clone, Default)]
pub struct Keyring(Option<Arc<Keys>>);

struct Keys {
    secrets: BTreeMap<KeyId, Secret>,
    newest: KeyId,
    accepts_plaintext: bool,
    entropy: Arc<dyn Entropy>,
    writer: Mutex<Option<Writer>>,
    ciphers: RwLock<HashMap<(KeyId, Salt), Arc<LessSafeKey>>>,
}

/// The salt of new envelopes, and how much it has been used.
struct Writer {
    salt: Salt,
    cipher: Arc<LessSafeKey>,
    envelopes: u32,
    bytes: u64,
}

/// Whether data without encryption may still exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plaintext {
    Rejected = 0,
    Accepted = 1,
}

impl Keyring {
    pub(crate) fn new(
        secrets: BTreeMap<KeyId, Secret>,
        plaintext: Plaintext,
        entropy: Arc<dyn Entropy>,
    ) -> Keyring {
        let Some((&newest, _)) = secrets.last_key_value() else { return Keyring::default() };
        Keyring(Some(Arc::new(Keys {
            secrets,
            newest,
            accepts_plaintext: plaintext == Plaintext::Accepted,
            entropy,
            writer: Mutex::default(),
            ciphers: RwLock::default(),
        })))
    }

    pub(crate) fn with_one_key(secret: Secret, entropy: Arc<dyn Entropy>) -> Keyring {
        Keyring::new(BTreeMap::from([(KeyId::FIRST, secret)]), Plaintext::Rejected, entropy)
    }

    /// Creates a keyring whose key exists only in memory, for temporary files.
    pub fn ephemeral() -> Keyring {
        Keyring::with_one_key(random_secret(&OsEntropy), Arc::new(OsEntropy))
    }

    /// Returns whether new data is encrypted.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the key of new data. Data with any other key is *stale*, and must be rewritten.
    pub fn key_id(&self) -> KeyId {
        self.0.as_ref().map_or(KeyId::PLAINTEXT, |keys| keys.newest)
    }

    /// Checks that data with this key may exist and can be read.
    pub fn check(&self, id: KeyId) -> Result<()> {
        match (&self.0, id) {
            (None, KeyId::PLAINTEXT) => Ok(()),
            (None, _) => Err(Error::NoKey),
            (Some(keys), KeyId::PLAINTEXT) if keys.accepts_plaintext => Ok(()),
            (Some(_), KeyId::PLAINTEXT) => Err(Error::Plaintext),
            (Some(keys), _) => keys.secret(id).map(drop),
        }
    }

    /// Returns a random number that distinguishes a new file, or 0 if the keyring is disabled.
    pub fn new_file_id(&self) -> u64 {
        let mut bytes = [0; 8];
        if let Some(keys) = &self.0 {
            keys.entropy.fill(&mut bytes);
        }
        u64::from_be_bytes(bytes)
    }

    /// Returns the envelope of `plaintext`.
    ///
    /// # Panics
    /// Panics if the keyring is disabled.
    pub fn encrypt(&self, context: Context, plaintext: &[u8]) -> Vec<u8> {
        let mut envelope = Vec::with_capacity(plaintext.len() + OVERHEAD_BYTES);
        envelope.extend_from_slice(plaintext);
        self.encrypt_in_place(context, &mut envelope, 0);
        envelope
    }

    /// Replaces `buffer[start..]` with its envelope.
    ///
    /// # Panics
    /// Panics if the keyring is disabled.
    pub fn encrypt_in_place(&self, context: Context, buffer: &mut Vec<u8>, start: usize) {
        let keys = self.0.as_ref().expect("only an enabled keyring can encrypt");
        let (cipher, salt, counter) = keys.next_nonce(buffer.len() - start);
        let header = Header { key_id: keys.newest, salt, counter };

        let tag = cipher
            .seal_in_place_separate_tag(header.nonce(), header.aad(context), &mut buffer[start..])
            .expect("a record should be smaller than the 64 GiB that GCM allows");
        buffer.splice(start..start, header.to_bytes());
        buffer.extend_from_slice(tag.as_ref());
    }

    /// Authenticates and decrypts an envelope.
    pub fn decrypt(&self, context: Context, mut envelope: Vec<u8>) -> Result<Vec<u8>> {
        let keys = self.0.as_ref().ok_or(Error::NoKey)?;
        let header = Header::parse(&envelope).ok_or(Error::BadTag)?;
        let cipher = keys.cipher(header.key_id, &header.salt)?;

        let opened =
            cipher.open_within(header.nonce(), header.aad(context), &mut envelope, HEADER_BYTES..);
        let len = opened.map_err(|_| Error::BadTag)?.len();
        envelope.truncate(len);
        Ok(envelope)
    }

    /// Returns the key that an envelope names.
    pub fn key_of(envelope: &[u8]) -> Option<KeyId> {
        Header::parse(envelope).map(|header| header.key_id)
    }

    /// Encrypts `contents` into a checksummed record. A disabled keyring returns them unchanged.
    pub fn wrap(&self, context: Context, mut contents: Vec<u8>) -> Vec<u8> {
        if !self.is_enabled() {
            return contents;
        }
        self.encrypt_in_place(context, &mut contents, 0);
        let mut record = Vec::new();
        codec::put_record(&mut record, ENCRYPTED, &contents);
        record
    }

    /// Reverses [`wrap`](Keyring::wrap) for contents that start with a record. Also returns their key.
    ///
    /// A damaged file is returned unchanged, so that the caller's decoder reports the damage.
    pub fn unwrap_record(&self, context: Context, file: Vec<u8>) -> Result<(Vec<u8>, KeyId)> {
        if !self.is_enabled() && file.get(codec::RECORD_HEADER - 1) != Some(&ENCRYPTED) {
            return Ok((file, KeyId::PLAINTEXT));
        }

        match codec::get_record(&file) {
            Ok((ENCRYPTED, envelope, _)) => {
                let key_id = Keyring::key_of(envelope).ok_or(Error::BadTag)?;
                Ok((self.decrypt(context, envelope.to_vec())?, key_id))
            }
            Ok(_) => self.check(KeyId::PLAINTEXT).map(|()| (file, KeyId::PLAINTEXT)),
            Err(_) => Ok((file, KeyId::PLAINTEXT)),
        }
    }

    /// Returns the HMAC-SHA256 of `bytes` under a key for `purpose`, or `None` if the keyring is
    /// disabled.
    pub fn keyed_hash(&self, purpose: &str, bytes: &[u8]) -> Option<[u8; 32]> {
        let keys = self.0.as_ref()?;
        let key = hmac_sha256(&keys.secrets[&keys.newest][..], purpose.as_bytes());
        Some(hmac_sha256(&key, bytes))
    }
}

impl Keys {
    fn secret(&self, id: KeyId) -> Result<&Secret> {
        self.secrets.get(&id).ok_or(Error::UnknownKey(id.0))
    }

    /// Returns a cipher with its salt, and a counter that was never used with that salt.
    fn next_nonce(&self, bytes: usize) -> (Arc<LessSafeKey>, Salt, u32) {
        let mut writer = self.writer.lock();
        writer.take_if(|writer| {
            writer.envelopes >= SALT_ENVELOPES_MAX || writer.bytes >= SALT_BYTES_MAX
        });
        let writer = writer.get_or_insert_with(|| {
            let mut salt = Salt::default();
            self.entropy.fill(&mut salt);
            let cipher = Arc::new(derive(&self.secrets[&self.newest], &salt));
            Writer { salt, cipher, envelopes: 0, bytes: 0 }
        });

        let counter = writer.envelopes;
        writer.envelopes += 1;
        writer.bytes += bytes as u64;
        self.entropy.on_nonce(&writer.salt, counter);
        (Arc::clone(&writer.cipher), writer.salt, counter)
    }

    fn cipher(&self, id: KeyId, salt: &Salt) -> Result<Arc<LessSafeKey>> {
        if let Some(cipher) = self.ciphers.read().get(&(id, *salt)) {
            return Ok(Arc::clone(cipher));
        }

        let cipher = Arc::new(derive(self.secret(id)?, salt));
        let mut ciphers = self.ciphers.write();
        if ciphers.len() >= CIPHERS_MAX {
            ciphers.clear();
        }
        ciphers.insert((id, *salt), Arc::clone(&cipher));
        Ok(cipher)
    }
}

/// The plaintext start of an envelope.
struct Header {
    key_id: KeyId,
    salt: Salt,
    counter: u32,
}

impl Header {
    fn parse(envelope: &[u8]) -> Option<Header> {
        let (key_id, rest) = envelope.split_first_chunk()?;
        let (salt, rest) = rest.split_first_chunk()?;
        let counter = u32::from_be_bytes(*rest.first_chunk()?);
        Some(Header { key_id: KeyId(u32::from_be_bytes(*key_id)), salt: *salt, counter })
    }

    fn to_bytes(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&self.key_id.0.to_be_bytes());
        bytes[4..20].copy_from_slice(&self.salt);
        bytes[20..].copy_from_slice(&self.counter.to_be_bytes());
        bytes
    }

    fn nonce(&self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[8..].copy_from_slice(&self.counter.to_be_bytes());
        Nonce::assume_unique_for_key(nonce)
    }

    /// Returns the associated data: the header, the file kind and the place.
    fn aad(&self, context: Context) -> Aad<[u8; HEADER_BYTES + 33]> {
        let mut aad = [0; HEADER_BYTES + 33];
        aad[..HEADER_BYTES].copy_from_slice(&self.to_bytes());
        aad[HEADER_BYTES] = context.kind as u8;
        aad[HEADER_BYTES + 1..].copy_from_slice(&context.place);
        Aad::from(aad)
    }
}

fn derive(secret: &Secret, salt: &Salt) -> LessSafeKey {
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&secret[..]);
    let expanded = extracted.expand(&[b"tinykv envelope"], &AES_256_GCM);
    LessSafeKey::new(UnboundKey::from(expanded.expect("HKDF should yield 32 bytes")))
}

pub(crate) fn hmac_sha256(key: &[u8], bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), bytes).as_ref());
    hash
}

pub(crate) fn random_secret(entropy: &dyn Entropy) -> Secret {
    let mut secret = Secret::default();
    entropy.fill(&mut secret[..]);
    secret
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyring").field(&self.key_id()).finish()
    }
}

/// Keyrings are equal if one is a clone of the other, or both are disabled.
impl PartialEq for Keyring {
    fn eq(&self, other: &Keyring) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }
}

impl Eq for Keyring {}
