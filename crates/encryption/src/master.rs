//! The operator's key file. It has one key per line, as 64 hexadecimal digits, newest first. TiKV's
//! master key files have the same format.

use std::{fmt, fs::File, io::Read as _, path::Path, sync::Arc};

use zeroize::Zeroizing;

use crate::{
    Entropy, Error, Keyring, Result, Secret,
    entropy::OsEntropy,
    keyring::{hmac_sha256, random_secret},
};

/// The maximum size of a key file. A larger file is a mistake, such as `/dev/urandom`.
pub const KEY_FILE_BYTES_MAX: usize = 64 << 10;

/// Identifies a master key without revealing it.
pub(crate) type Fingerprint = [u8; 8];

/// The keys that encrypt data keys. The default value has none, which disables encryption.
#[derive(Clone)]
pub struct MasterKeys {
    /// The keys, newest first.
    secrets: Vec<Secret>,
    pub(crate) entropy: Arc<dyn Entropy>,
}

impl Default for MasterKeys {
    fn default() -> MasterKeys {
        MasterKeys::with_entropy(Arc::new(OsEntropy))
    }
}

impl MasterKeys {
    /// Creates an empty list. All keys and salts that derive from it come from `entropy`.
    pub fn with_entropy(entropy: Arc<dyn Entropy>) -> MasterKeys {
        MasterKeys { secrets: Vec::new(), entropy }
    }

    /// Returns these keys, preceded by a new random key.
    #[must_use]
    pub fn with_new_key(mut self) -> MasterKeys {
        self.secrets.insert(0, random_secret(&*self.entropy));
        self
    }

    /// Returns these keys, followed by `older`.
    #[must_use]
    pub fn followed_by(mut self, older: MasterKeys) -> MasterKeys {
        self.secrets.extend(older.secrets);
        self
    }

    /// Returns only the newest key.
    #[must_use]
    pub fn newest(&self) -> MasterKeys {
        self.only(self.secrets.first())
    }

    fn only(&self, secret: Option<&Secret>) -> MasterKeys {
        let secrets = Vec::from_iter(secret.cloned());
        MasterKeys { secrets, entropy: Arc::clone(&self.entropy) }
    }

    /// Reads the key file at `path`.
    pub fn read(path: &Path) -> Result<MasterKeys> {
        let mut contents = Zeroizing::new(Vec::with_capacity(KEY_FILE_BYTES_MAX + 1));
        let limit = KEY_FILE_BYTES_MAX as u64 + 1;
        let read = File::open(path).and_then(|file| file.take(limit).read_to_end(&mut contents));
        read.map_err(Error::UnreadableKeyFile)?;
        MasterKeys::parse(&contents)
    }

    /// Parses a key file. Blank lines and lines that start with `#` are ignored.
    pub fn parse(contents: &[u8]) -> Result<MasterKeys> {
        let invalid = |reason: &str| Error::InvalidKeyFile(reason.to_owned());
        if contents.len() > KEY_FILE_BYTES_MAX {
            return Err(invalid("it is too large"));
        }
        let (text, _, is_malformed) = encoding_rs::UTF_8.decode(contents);
        let text = Zeroizing::new(text.into_owned());
        if is_malformed {
            return Err(invalid("it is not valid UTF-8 or UTF-16 text"));
        }

        let mut keys = MasterKeys::default();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            // The library's error is dropped, because it quotes a character of the key.
            let mut secret = Secret::default();
            hex::decode_to_slice(line, &mut secret[..])
                .map_err(|_| invalid(&format!("line {number} must have 64 hexadecimal digits")))?;
            keys.secrets.push(secret);
        }

        if keys.is_empty() {
            return Err(invalid("it has no key"));
        }
        Ok(keys)
    }

    /// Formats the keys as a key file.
    pub fn to_file(&self) -> Zeroizing<String> {
        Zeroizing::new(self.secrets.iter().map(|secret| hex::encode(&secret[..]) + "\n").collect())
    }

    /// Returns whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.secrets.is_empty()
    }

    /// Returns the fingerprints of the keys, newest first.
    pub fn fingerprints(&self) -> Vec<String> {
        self.secrets.iter().map(|secret| hex::encode(fingerprint(secret))).collect()
    }

    /// Returns the fingerprint of the newest key, if there is a key.
    pub fn newest_fingerprint(&self) -> Option<String> {
        self.fingerprints().into_iter().next()
    }

    /// Returns the newest key's fingerprint, and a keyring with that key.
    pub(crate) fn newest_keyring(&self) -> Result<(Fingerprint, Keyring)> {
        let secret = self.secrets.first().ok_or(Error::NoKey)?;
        Ok((fingerprint(secret), Keyring::with_one_key(secret.clone(), Arc::clone(&self.entropy))))
    }

    /// Returns only the key with the fingerprint `needed`.
    pub(crate) fn select(&self, needed: Fingerprint) -> Result<MasterKeys> {
        match self.secrets.iter().find(|secret| fingerprint(secret) == needed) {
            Some(secret) => Ok(self.only(Some(secret))),
            None if self.is_empty() => Err(Error::NoKey),
            None => Err(Error::WrongKey {
                needed: hex::encode(needed),
                given: self.fingerprints().join(", "),
            }),
        }
    }
}

fn fingerprint(secret: &Secret) -> Fingerprint {
    let hash = hmac_sha256(&secret[..], b"tinykv fingerprint");
    std::array::from_fn(|index| hash[index])
}

impl fmt::Debug for MasterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MasterKeys").field(&self.fingerprints()).finish()
    }
}
