//! Parses certificates and private keys in PEM format.
//!
//! The errors of the PEM parser are never reported, because they quote the input. If a private key
//! has lost its line breaks, they contain the whole key.

use std::borrow::Cow;
use std::path::Path;

use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// The start of a PEM block.
const BEGIN: &str = "-----BEGIN";

/// The start of a PEM block that has been encoded in Base64.
const BEGIN_IN_BASE64: &str = "LS0tLS1CRUdJT";

/// A longer path is presumably data, such as a whole kubeconfig in Base64.
const MAX_PRINTABLE_PATH_BYTES: usize = 512;

/// Why a private key cannot be used with a certificate. In the messages, "it" is the key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyError {
    #[error("it is missing or malformed; write it in PEM format, without a passphrase")]
    Malformed,
    #[error(
        "it is damaged or has an unsupported type; use RSA with 2048 to 8192 bits, ECDSA with \
         P-256, P-384 or P-521, or Ed25519"
    )]
    Unsupported,
    #[error("it belongs to another certificate; replace both files together")]
    Mismatch,
    #[error("the certificate is missing or malformed; provide an X.509 certificate in PEM format")]
    Certificate,
}

/// Parses all blocks of type `T`. Malformed blocks are skipped, as in Go's standard library.
pub(crate) fn parse<T: PemObject>(pem: &[u8]) -> Vec<T> {
    // Malformed bytes cannot be part of a valid block, and CA bundles can have them between blocks.
    let text = crate::file::decode_lossy(pem);
    // Do not require a block to start on a new line. If files without a final newline were
    // concatenated, one block begins on the line where the previous block ends.
    let blocks = text.split(BEGIN).skip(1).map(|rest| format!("{BEGIN}{rest}"));
    blocks.filter_map(|block| T::from_pem_slice(block.as_bytes()).ok()).collect()
}

/// Finds the private key in `key_pem` that belongs to the first certificate of `chain`.
pub(crate) fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key_pem: &[u8],
) -> Result<CertifiedKey, KeyError> {
    // Use the parser for trust anchors, because it is the only one that accepts X.509 version 1.
    // Before OpenSSL 3.2, `openssl x509 -req` issues that version by default.
    let certificate = chain.first().ok_or(KeyError::Certificate)?;
    let parsed =
        webpki::anchor_from_trusted_cert(certificate).map_err(|_| KeyError::Certificate)?;
    let public_key = webpki::spki_for_anchor(&parsed);

    let mut error = KeyError::Malformed;
    for labeled in parse::<PrivateKeyDer<'_>>(key_pem) {
        // Go detects the format from the content, whatever the label of the block is.
        let detected = PrivateKeyDer::try_from(labeled.secret_der());
        match any_supported_type(detected.as_ref().unwrap_or(&labeled)) {
            Ok(key) if key.public_key().as_ref() == Some(&public_key) => {
                return Ok(CertifiedKey::new(chain, key));
            }
            Ok(_) => error = KeyError::Mismatch,
            Err(_) => error = KeyError::Unsupported,
        }
    }
    Err(error)
}

/// Formats `path` for a message, unless the operator has entered the file's content instead.
pub(crate) fn printable_path(path: &Path) -> Cow<'_, str> {
    let text = path.to_string_lossy();
    let has_marker = [BEGIN, BEGIN_IN_BASE64, "\n"].iter().any(|marker| text.contains(marker));
    if has_marker || text.len() > MAX_PRINTABLE_PATH_BYTES {
        return "(the content of a file instead of its path)".into();
    }
    text
}
