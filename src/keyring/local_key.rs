//! Derives local keys, which encrypt and decrypt without Vault, and defines their ciphertext
//! format. See [`super::outage`] for when local keys are used.
//!
//! Every control plane node derives the same local key from a given version of the Transit key.
//! Each ciphertext also embeds the local key, *wrapped* (encrypted) by Vault, so the ciphertext
//! stays readable even if the local key can no longer be derived. The format is:
//!
//! ```text
//! <name>:vN:local2:<wrapped>:<fingerprint>:<encrypted>
//! ```
//!
//! | Part | Content |
//! |---|---|
//! | `wrapped` | [`MARKER`] and the local key, encrypted by Vault: the payload of `vault:vN:<payload>` |
//! | `fingerprint` | 16 hex digits that identify the local key |
//! | `encrypted` | base64 of 32 random bytes, followed by the plaintext encrypted with AES-256-GCM |
//!
//! Each ciphertext has its own AES key, which is derived from the local key with HKDF-SHA256, using
//! the random bytes as the salt. The nonce can therefore be zero. Everything before `encrypted` is
//! the associated data. This format must never change. The test `the_format_is_frozen` enforces
//! this.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::TryRng as _;
use rand::rngs::SysRng;

use crate::clock::UnixSeconds;
use crate::config::settings::KekName;
use crate::secret::Plaintext;
use crate::transit::VaultCiphertext;

/// The tag that starts the payload of a local ciphertext.
const FORMAT_TAG: &str = "local2";

/// Precedes the local key in the plaintext that Vault wraps, so that Decrypt can recognize a local
/// key and never return it.
const MARKER: &[u8; 16] = b"vkp local key 2\n";

// The HKDF labels, one for each derived value.
const KEY_LABEL: &[u8] = b"vault-kms-proxy/local-key/v1/key";
const FINGERPRINT_LABEL: &[u8] = b"vault-kms-proxy/local-key/v1/fingerprint";
const MESSAGE_LABEL: &[u8] = b"vault-kms-proxy/local-key/v1/message";

/// The length of the random salt in a ciphertext, in bytes.
const SALT_LEN: usize = 32;

/// The length of a local key, in bytes.
const KEY_LEN: usize = 32;

/// The length of a fingerprint before hex encoding, in bytes.
const FINGERPRINT_LEN: usize = 8;

/// The local key of one version of a Transit key.
#[derive(Clone, Debug)]
pub(crate) struct LocalKey {
    pub(super) secret: Plaintext,
    /// 16 hex digits that identify the key.
    pub(crate) fingerprint: String,
}

/// A ciphertext that was produced by a local key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalCiphertext {
    text: String,
    /// The local key, encrypted by Vault.
    pub(crate) wrapped: VaultCiphertext,
}

/// Returns the input to `transit/hmac` for the key version that was created at `created`. The local
/// key is derived from the resulting HMAC.
pub(crate) fn hmac_input(created: UnixSeconds) -> Vec<u8> {
    format!("vault-kms-proxy/local-key/v2/{}", created.0).into_bytes()
}

/// Whether `payload` belongs to a ciphertext that was produced by a local key.
pub(crate) fn is_local(payload: &str) -> bool {
    payload.split_once(':').is_some_and(|(tag, _)| tag == FORMAT_TAG)
}

/// Whether `plaintext` starts with [`MARKER`], which identifies it as a local key.
pub(crate) fn has_key_marker(plaintext: &Plaintext) -> bool {
    plaintext.expose().starts_with(MARKER)
}

// === impl LocalKey ===

impl LocalKey {
    /// Derives the local key from Transit's HMAC of [`hmac_input`].
    pub(crate) fn derive(hmac: &Plaintext) -> Self {
        Self::new(derive_bytes(hmac, KEY_LABEL))
    }

    pub(super) fn new(secret: Plaintext) -> Self {
        let fingerprint =
            hex::encode(&derive_bytes(&secret, FINGERPRINT_LABEL).expose()[..FINGERPRINT_LEN]);
        Self { secret, fingerprint }
    }

    /// Returns the plaintext for Vault to wrap: [`MARKER`] followed by the local key.
    pub(crate) fn to_plaintext(&self) -> Plaintext {
        Plaintext::new([&MARKER[..], self.secret.expose()].concat())
    }

    /// Parses a local key that Vault has decrypted. Returns `None` if it lacks [`MARKER`] or does
    /// not match `fingerprint`.
    pub(crate) fn from_plaintext(plaintext: &Plaintext, fingerprint: &str) -> Option<Self> {
        let secret = plaintext.expose().strip_prefix(MARKER)?;
        let key = Self::new(Plaintext::new(secret.to_vec()));
        (key.fingerprint == fingerprint).then_some(key)
    }

    /// Encrypts `plaintext`. `wrapped` is this key, encrypted by Vault. Returns `None` if
    /// encryption fails, or if the result does not decrypt to `plaintext`.
    pub(crate) fn encrypt(
        &self,
        kek: &KekName,
        wrapped: &VaultCiphertext,
        plaintext: &Plaintext,
    ) -> Option<LocalCiphertext> {
        let mut salt = [0; SALT_LEN];
        // Avoid AWS-LC's random number generator, whose first call on each thread takes 300 ms.
        SysRng.try_fill_bytes(&mut salt).ok()?;
        self.encrypt_with_salt(salt, kek, wrapped, plaintext)
    }

    fn encrypt_with_salt(
        &self,
        salt: [u8; SALT_LEN],
        kek: &KekName,
        wrapped: &VaultCiphertext,
        plaintext: &Plaintext,
    ) -> Option<LocalCiphertext> {
        let version = wrapped.version();
        let payload = wrapped.payload();
        let mut text = format!("{kek}:v{version}:{FORMAT_TAG}:{payload}:{}:", self.fingerprint);
        let encrypted = encrypt_with_salt(&self.secret, salt, text.as_bytes(), plaintext)?;
        text.push_str(&encrypted);
        let ciphertext = LocalCiphertext { text, wrapped: wrapped.clone() };

        // Without this check, a corrupt ciphertext would go unnoticed until kube-apiserver
        // restarts.
        (self.decrypt(&ciphertext).as_ref() == Some(plaintext)).then_some(ciphertext)
    }

    /// Decrypts `ciphertext`. Returns `None` if it is corrupted or was not produced by this key.
    pub(crate) fn decrypt(&self, ciphertext: &LocalCiphertext) -> Option<Plaintext> {
        let (header, encrypted) = ciphertext.text.split_at(ciphertext.text.rfind(':')? + 1);
        decrypt(&self.secret, header.as_bytes(), encrypted)
    }
}

/// Encrypts a state file record with the state key (see [`super::state_key`]).
///
/// The salt is derived from the record instead of being random. An unchanged record therefore
/// produces the same ciphertext, and the file is written only when something has changed.
pub(super) fn encrypt_record(
    state_key: &Plaintext,
    associated_data: &str,
    record: &Plaintext,
) -> Option<String> {
    let hmac_key = hmac::Key::new(hmac::HMAC_SHA256, state_key.expose());
    let digest = hmac::sign(&hmac_key, &[associated_data.as_bytes(), record.expose()].concat());
    encrypt_with_salt(
        state_key,
        digest.as_ref().try_into().ok()?,
        associated_data.as_bytes(),
        record,
    )
}

/// Decrypts a state file record. Returns `None` if it was modified or was not encrypted with
/// `state_key`.
pub(super) fn decrypt_record(
    state_key: &Plaintext,
    associated_data: &str,
    encrypted: &str,
) -> Option<Plaintext> {
    decrypt(state_key, associated_data.as_bytes(), encrypted)
}

/// Encrypts `plaintext`, and returns the base64 encoding of `salt` followed by the ciphertext.
fn encrypt_with_salt(
    secret: &Plaintext,
    salt: [u8; SALT_LEN],
    associated_data: &[u8],
    plaintext: &Plaintext,
) -> Option<String> {
    let mut encrypted = Vec::with_capacity(plaintext.len() + AES_256_GCM.tag_len());
    encrypted.extend_from_slice(plaintext.expose());
    let key = message_key(secret, &salt)?;
    key.seal_in_place_append_tag(zero_nonce(), Aad::from(associated_data), &mut encrypted).ok()?;
    Some(STANDARD.encode([&salt[..], &encrypted].concat()))
}

/// Decrypts the output of [`encrypt_with_salt`].
fn decrypt(secret: &Plaintext, associated_data: &[u8], encrypted: &str) -> Option<Plaintext> {
    let mut bytes = STANDARD.decode(encrypted).ok()?;
    let (salt, ciphertext) = bytes.split_first_chunk_mut::<SALT_LEN>()?;
    let key = message_key(secret, salt)?;
    let decrypted = key.open_in_place(zero_nonce(), Aad::from(associated_data), ciphertext).ok()?;
    let plaintext = Plaintext::new(decrypted.to_vec());
    (!plaintext.is_empty()).then_some(plaintext)
}

/// Derives the AES key for a single ciphertext.
fn message_key(secret: &Plaintext, salt: &[u8; SALT_LEN]) -> Option<LessSafeKey> {
    let prk = Salt::new(HKDF_SHA256, salt).extract(secret.expose());
    let okm = prk.expand(&[MESSAGE_LABEL], &AES_256_GCM).ok()?;
    Some(LessSafeKey::new(UnboundKey::from(okm)))
}

/// Derives [`KEY_LEN`] bytes from `secret` with HKDF-SHA256.
fn derive_bytes(secret: &Plaintext, label: &[u8]) -> Plaintext {
    let mut output = vec![0; KEY_LEN];
    let prk = Salt::new(HKDF_SHA256, &[]).extract(secret.expose());
    prk.expand(&[label], HKDF_SHA256)
        .and_then(|okm| okm.fill(&mut output))
        .expect("HKDF-SHA256 can derive 32 bytes");
    Plaintext::new(output)
}

/// Returns the all-zero nonce, which is safe because each ciphertext has its own AES key.
fn zero_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

// === impl LocalCiphertext ===

impl LocalCiphertext {
    /// Parses a ciphertext in the format that the module documentation describes. Returns `None`
    /// for any other input.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let [_, version, tag, payload, fingerprint, encrypted] = parts[..] else { return None };
        let is_fingerprint = fingerprint.len() == 2 * FINGERPRINT_LEN
            && fingerprint.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let min_encrypted_len = SALT_LEN + AES_256_GCM.tag_len() + 1;
        let has_encrypted_part =
            STANDARD.decode(encrypted).is_ok_and(|encrypted| encrypted.len() >= min_encrypted_len);
        if tag != FORMAT_TAG || !is_fingerprint || !has_encrypted_part {
            return None;
        }

        let wrapped = VaultCiphertext::parse(&format!("vault:{version}:{payload}"))?;
        Some(Self { text: text.to_owned(), wrapped })
    }

    /// Returns the string that kube-apiserver stores.
    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the fingerprint of the local key that produced this ciphertext.
    pub(crate) fn fingerprint(&self) -> &str {
        self.text.rsplit(':').nth(1).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computed independently (Python, `cryptography`) from the description in the module
    /// documentation.
    const FROZEN: &str = "kube:v12:local2:AAEC:c12736950ddf5e48:AgICAgICAgICAgICAgICAgICAgICAgIC\
        AgICAgICAgL9HT2Am3AVccxe/l1BTfKPaFl5jgUx3BizlQBMXQpMk6ZWJx2HTGWcV6x/x4mFBc4=";

    fn key() -> LocalKey {
        LocalKey::derive(&Plaintext::new(vec![1; 32]))
    }

    fn wrapped() -> VaultCiphertext {
        VaultCiphertext::parse("vault:v12:AAEC").unwrap()
    }

    fn kek() -> KekName {
        KekName::try_new("kube").unwrap()
    }

    fn dek_seed() -> Plaintext {
        Plaintext::new(vec![7; 32])
    }

    // Never change this value: every release must read the ciphertexts of all earlier ones.
    #[test]
    fn the_format_is_frozen() {
        let encrypted =
            key().encrypt_with_salt([2; SALT_LEN], &kek(), &wrapped(), &dek_seed()).unwrap();
        assert_eq!(encrypted.as_str(), FROZEN);
        let parsed = LocalCiphertext::parse(FROZEN).unwrap();
        assert_eq!((&parsed, &parsed.wrapped), (&encrypted, &wrapped()));
        assert_eq!(parsed.fingerprint(), key().fingerprint);
        assert_eq!(key().decrypt(&parsed), Some(dek_seed()));
        assert_eq!(hmac_input(UnixSeconds(7)), b"vault-kms-proxy/local-key/v2/7");
    }

    #[test]
    fn encrypted_record_requires_its_state_key() {
        let state_key = Plaintext::new(vec![3; 32]);
        let record = dek_seed();
        let encrypted = encrypt_record(&state_key, "kube", &record).unwrap();
        assert_eq!(encrypt_record(&state_key, "kube", &record).as_ref(), Some(&encrypted));
        assert_eq!(decrypt_record(&state_key, "kube", &encrypted), Some(record));
        assert_eq!(decrypt_record(&state_key, "other", &encrypted), None);
        assert_eq!(decrypt_record(&Plaintext::new(vec![4; 32]), "kube", &encrypted), None);
        for index in 0..encrypted.len() {
            let mut changed = encrypted.clone().into_bytes();
            changed[index] = if changed[index] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).unwrap();
            assert_eq!(decrypt_record(&state_key, "kube", &changed), None, "{index}");
            assert_eq!(decrypt_record(&state_key, "kube", &encrypted[..index]), None, "{index}");
        }
    }

    #[test]
    fn from_plaintext_checks_the_marker_and_the_fingerprint() {
        let key = key();
        let unmarked_key = Plaintext::new(key.secret.expose().to_vec());
        assert!(has_key_marker(&key.to_plaintext()) && !has_key_marker(&unmarked_key));
        assert!(LocalKey::from_plaintext(&key.to_plaintext(), &key.fingerprint).is_some());
        assert!(LocalKey::from_plaintext(&key.to_plaintext(), "0000000000000000").is_none());
        assert!(LocalKey::from_plaintext(&unmarked_key, &key.fingerprint).is_none());
    }

    #[test]
    fn ciphertexts_are_unique_and_fit_kms_v2() {
        // The worst case: the longest KEK name, the highest version, and the longest wrapped key
        // (marker, local key, XChaCha20 nonce and tag).
        let kek = KekName::try_new(&"x".repeat(128)).unwrap();
        let wrapped = format!("vault:v4294967295:{}", STANDARD.encode([0; 16 + 32 + 24 + 16]));
        let wrapped = VaultCiphertext::parse(&wrapped).unwrap();
        let encrypt = || key().encrypt(&kek, &wrapped, &dek_seed()).unwrap();
        let one = encrypt();
        let other = encrypt();
        assert_ne!(one, other);
        assert!(one.as_str().len() < 512, "{}", one.as_str().len());
        assert!(key().decrypt(&one).is_some() && key().decrypt(&one) == key().decrypt(&other));
    }

    #[test]
    fn detects_any_changed_byte() {
        for index in 0..FROZEN.len() {
            let mut changed = FROZEN.as_bytes().to_vec();
            changed[index] = if changed[index] == b'2' { b'3' } else { b'2' };
            let changed = LocalCiphertext::parse(std::str::from_utf8(&changed).unwrap());
            assert!(changed.is_none_or(|changed| key().decrypt(&changed).is_none()), "{index}");
        }
        let other = LocalKey::new(dek_seed());
        assert!(other.decrypt(&LocalCiphertext::parse(FROZEN).unwrap()).is_none());
    }

    #[test]
    fn parses_only_well_formed_ciphertexts() {
        for (tag, fingerprint, encrypted_len, is_valid) in [
            ("local2", "0123456789abcdef", 49, true),
            ("local2", "0123456789abcdef", 48, false),
            ("local3", "0123456789abcdef", 49, false),
            ("local2", "0123456789abcde", 49, false),
            ("local2", "0123456789abcdef0", 49, false),
            ("local2", "0123456789abcdeF", 49, false),
        ] {
            let encrypted = STANDARD.encode(vec![0; encrypted_len]);
            let text = format!("kube:v1:{tag}:AAEC:{fingerprint}:{encrypted}");
            assert_eq!(LocalCiphertext::parse(&text).is_some(), is_valid, "{text}");
        }
    }

    #[test]
    fn an_unknown_tag_is_not_local() {
        assert!(!is_local("local3:AAEC"));
    }

    #[test]
    fn does_not_produce_a_ciphertext_that_it_would_not_decrypt() {
        assert_eq!(key().encrypt(&kek(), &wrapped(), &Plaintext::new(Vec::new())), None);
    }
}
