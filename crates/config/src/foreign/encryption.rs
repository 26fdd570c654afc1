//! Interprets TiKV's and PD's encryption settings, whose meanings depend on each other.
//!
//! In TiKV, only `data-encryption-method` enables encryption, and its default is `plaintext`. In
//! tinykv, the key file does. tinykv has one cipher, which stands in for every method.

use types::Code;

use super::{is_set, means_unset};
use crate::{Input, Origin, Problem, SecuritySettings, master_keys::KeyScope};

const METHOD: &str = "security.encryption.data-encryption-method";
const MASTER_KEY: &str = "security.encryption.master-key.path";
const KEY_FILE: &str = "security.encryption.key-file";
const KEY_TYPES: [&str; 2] =
    ["security.encryption.master-key.type", "security.encryption.previous-master-key.type"];

enum Method {
    Plaintext(Origin),
    Cipher(Origin),
}

/// The encryption settings seen so far. A later value replaces an earlier one.
#[derive(Default)]
pub(crate) struct EncryptionSettings {
    method: Option<Method>,
    /// The origin of the key file, if it was set under TiKV's name.
    master_key: Option<Origin>,
    /// For each of [`KEY_TYPES`], its origin if it names a KMS.
    kms: [Option<Origin>; 2],
}

impl EncryptionSettings {
    /// Records a setting. Returns true if it needs no further handling.
    pub(crate) fn record(&mut self, name: &str, input: &Input, origin: &Origin) -> bool {
        let origin = origin.clone();
        let is =
            |word| matches!(input, Input::Text(text) if text.trim().eq_ignore_ascii_case(word));
        let is_plaintext = is("plaintext") || !is_set(input);

        if let Some(index) = KEY_TYPES.iter().position(|setting| *setting == name) {
            self.kms[index] = (!is_plaintext && !is("file")).then_some(origin);
            return true;
        }
        match name {
            METHOD if is_plaintext => self.method = Some(Method::Plaintext(origin)),
            METHOD => self.method = Some(Method::Cipher(origin)),
            MASTER_KEY if !means_unset(input) => self.master_key = Some(origin),
            KEY_FILE => self.master_key = None,
            _ => {}
        }
        name == METHOD
    }

    /// Returns the errors. Settings that are left over while encryption is off cause none.
    pub(crate) fn errors(&self, security: &SecuritySettings) -> Vec<Problem> {
        let Some(Method::Cipher(origin)) = &self.method else { return Vec::new() };
        let mut errors = self.kms_problems(Code::NotAvailableYet);
        if !security.encrypts_data() {
            let message = format!("{METHOD} is set, but there is no key file");
            let remedy = format!("create one with `tinykv key new FILE`, and set {KEY_FILE}");
            errors.push(problem(Code::NotAvailableYet, origin, message, remedy));
        }
        errors
    }

    /// Returns the directories that the key file applies to, and the warnings.
    pub(crate) fn scope(&self, security: &SecuritySettings) -> (KeyScope, Vec<Problem>) {
        let mut warnings = self.kms_problems(Code::IgnoredSetting);
        let (scope, origin, message) = match (&self.method, &self.master_key) {
            (Some(Method::Plaintext(origin)), Some(_)) => (
                KeyScope::Encrypted,
                origin,
                "is \"plaintext\", so the master key only opens a directory that is already encrypted",
            ),
            (Some(Method::Plaintext(origin)), None) if security.encrypts_data() => (
                KeyScope::NewOrEncrypted,
                origin,
                "is \"plaintext\", so the key file encrypts a new directory but not an existing one",
            ),
            (None, Some(origin)) => (
                KeyScope::NewOrEncrypted,
                origin,
                "is not set, so the master key encrypts a new directory but not an existing one",
            ),
            _ => return (KeyScope::All, warnings),
        };

        let remedy = "to encrypt the node permanently, set the method to \"aes256-ctr\"; otherwise \
                      remove the key's setting, unless the node is already encrypted";
        let message = format!("{METHOD} {message}");
        warnings.push(problem(Code::IgnoredSetting, origin, message, remedy.to_owned()));
        (scope, warnings)
    }

    fn kms_problems(&self, code: Code) -> Vec<Problem> {
        let problems = KEY_TYPES.iter().zip(&self.kms).filter_map(|(name, origin)| {
            let message = format!("{name} must be \"file\", because tinykv has no KMS client");
            let remedy = format!("have your secret manager write the key to {KEY_FILE}");
            Some(problem(code, origin.as_ref()?, message, remedy))
        });
        problems.collect()
    }
}

fn problem(code: Code, origin: &Origin, message: String, remedy: String) -> Problem {
    Problem { code, origin: Some(origin.clone()), message, remedy: Some(remedy) }
}
