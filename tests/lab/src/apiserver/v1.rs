//! A model of a KMS v1 provider. kube-apiserver generates a data encryption key (DEK) for each
//! write, and sends it to the plugin to be encrypted.

use super::{KEY, KeyCache, Object, Store, open, random, seal, stored, without_prefix};
use crate::kms;
use crate::{Context, Result, fail};

/// A kube-apiserver with a KMS v1 provider.
#[derive(Debug)]
pub struct Server {
    kms: kms::V1,
    provider: String,
    version_checked: bool,
    deks: KeyCache,
}

// === impl Server ===

impl Server {
    /// Models a newly started kube-apiserver. `provider` is the name in the
    /// EncryptionConfiguration.
    pub fn new(kms: kms::V1, provider: &str) -> Self {
        let version_checked = false;
        let deks = KeyCache::new();
        Self { kms, provider: provider.to_owned(), version_checked, deks }
    }

    /// The prefix of every stored value.
    pub fn prefix(&self) -> String {
        format!("k8s:enc:kms:v1:{}:", self.provider)
    }

    /// Switches to another connection, for example after a restart of the plugin.
    pub fn connect(&mut self, kms: kms::V1) {
        self.kms = kms;
    }

    /// Clears all state in memory, as a restart does.
    pub fn restart(&mut self) {
        self.version_checked = false;
        self.deks.clear();
    }

    /// kube-apiserver's health check: encrypts and decrypts `ping`.
    pub async fn health(&mut self) -> Result {
        let cipher = self.encrypt(b"ping").await?;
        if self.decrypt(&cipher).await? != b"ping" {
            fail!("the health check got a wrong plaintext");
        }
        Ok(())
    }

    /// Writes an object with a new DEK, which the plugin encrypts.
    pub async fn write(&mut self, store: &mut Store, etcd_key: &str, value: &[u8]) -> Result {
        let dek = random::<KEY>()?.to_vec();
        let cipher = self.encrypt(&dek).await?;
        let stored = layout(&self.prefix(), &cipher, &seal(&dek, value, etcd_key)?)?;
        self.deks.insert(cipher, dek);
        store.insert(etcd_key.to_owned(), stored);
        Ok(())
    }

    /// Reads an object, and calls Decrypt if its DEK is not cached. With KMS v1, an object is never
    /// stale, because the plugin does not report which key it uses.
    pub async fn read(&mut self, store: &Store, etcd_key: &str) -> Result<Object> {
        let (cipher, sealed) = self.parts(etcd_key, stored(store, etcd_key)?)?;
        let dek = match self.deks.get(cipher) {
            Some(dek) => dek.clone(),
            None => {
                let dek = self.decrypt(cipher).await.context(etcd_key)?;
                self.deks.insert(cipher.to_vec(), dek.clone());
                dek
            }
        };
        let value = open(&dek, sealed, etcd_key)?;
        Ok(Object { value, stale: false })
    }

    /// The encrypted DEK of a stored object.
    pub fn stored_encrypted_dek<'a>(&self, store: &'a Store, etcd_key: &str) -> Result<&'a [u8]> {
        Ok(self.parts(etcd_key, stored(store, etcd_key)?)?.0)
    }

    /// The encrypted DEK and the encrypted object.
    fn parts<'a>(&self, etcd_key: &str, stored: &'a [u8]) -> Result<(&'a [u8], &'a [u8])> {
        parse(without_prefix(stored, etcd_key, &self.prefix())?)
            .context(format!("{etcd_key} is not in the format of KMS v1"))
    }

    async fn encrypt(&mut self, plain: &[u8]) -> Result<Vec<u8>> {
        self.check_version().await?;
        let cipher = self.kms.encrypt(plain).await.context("KMS v1 Encrypt")?;
        if cipher.is_empty() {
            fail!("Encrypt returned an empty cipher; storing it is data loss");
        }
        Ok(cipher)
    }

    async fn decrypt(&mut self, cipher: &[u8]) -> Result<Vec<u8>> {
        self.check_version().await?;
        self.kms.decrypt(cipher).await.context("KMS v1 Decrypt")
    }

    async fn check_version(&mut self) -> Result {
        if !self.version_checked {
            let response = self.kms.version().await.context("KMS v1 Version")?;
            if response.version != "v1beta1" {
                fail!(
                    "Version returned {:?}; kube-apiserver requires \"v1beta1\"",
                    response.version
                );
            }
            self.version_checked = true;
        }
        Ok(())
    }
}

/// The storage format: prefix, length of the encrypted DEK (big-endian u16), encrypted DEK,
/// encrypted object.
fn layout(prefix: &str, cipher: &[u8], sealed: &[u8]) -> Result<Vec<u8>> {
    let message = format!("a cipher of {} bytes does not fit its 16-bit length", cipher.len());
    let length = u16::try_from(cipher.len()).context(message)?;
    Ok([prefix.as_bytes(), &length.to_be_bytes(), cipher, sealed].concat())
}

fn parse(stored: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = stored.split_first_chunk::<2>()?;
    rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))
}
