//! Certificates and keys in the forms that operators supply: self-signed, damaged, binary,
//! encrypted.

use std::fs;
use std::path::Path;
use std::time::Duration;

use lab::{Authority, Config, Daemon, DevNode, FakeVault, Identity, Validity, WAIT_TIMEOUT};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::json;
use vault_kms_proxy::clock::node_time;

use crate::support::{Run as _, cli, contains_key};
use crate::{DAEMON, write_private};

const HERE: &[&str] = &["127.0.0.1"];

/// A configuration for the server at `address`. `trusted` becomes the CA file in `directory`.
fn config(directory: &Path, address: &str, trusted: impl AsRef<[u8]>) -> lab::Result<Config> {
    let file = directory.join("ca.pem");
    fs::write(&file, trusted)?;
    let config = Config::new().keys(&["kube"]).addresses(&[address]).token("s.token");
    let admin = json!({ "listen": "127.0.0.1:0" });
    Ok(config.with("admin", admin).with("vaultCACert", file.display().to_string()))
}

/// Prints the results of `check --online`.
async fn check(directory: &Path, config: &Config) -> lab::Result<String> {
    let file = directory.join("checked.yaml");
    write_private(&file, &config.to_string())?;
    Ok(cli(["check", "--online", "--timeout", "1s", "--config"]).arg(file).run().await?.stdout)
}

#[tokio::test]
async fn no_credential_is_sent_to_a_server_of_another_ca() -> lab::Result {
    const LOGIN: &str = "auth/approle/login";
    let vault = DevNode::start().await?;
    vault.create_keys(&["kube"]).await?;
    let config = vault.config(&["kube"]).await?;
    let other_ca = vault.directory().join("other-ca.pem");
    fs::write(&other_ca, Authority::new("other")?.pem())?;

    let daemon = Daemon::start(DAEMON, config.clone().with("vaultCACert", json!(other_ca))).await?;
    daemon.wait_readyz("is not signed by the CA in vaultCACert", WAIT_TIMEOUT).await?;
    assert_eq!(vault.count_requests(LOGIN), 0);

    // With the right CA, the same configuration logs in.
    Daemon::start(DAEMON, config).await?.wait_ready(WAIT_TIMEOUT).await?;
    assert_eq!(vault.count_requests(LOGIN), 1);
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_self_signed_server_certificate_can_be_the_ca_file() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let other = Authority::new("other")?;
    for is_ca in [true, false] {
        let server = Identity::self_signed(HERE, Validity::Now, is_ca)?;
        let vault = FakeVault::start_with(&server).await?;
        // `cat` joins files without a line break if the first one does not end with one.
        let bundle = format!("{}{}", other.pem().trim_end(), server.cert_pem);
        for trusted in [&server.cert_pem, &bundle] {
            let config = config(directory.path(), &vault.address(), trusted)?;
            let printed = check(directory.path(), &config).await?;
            let expected = format!("  ok   {}: active", vault.address());
            assert!(printed.contains(&expected), "is_ca={is_ca}\n{printed}");
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn dates_and_names_of_a_self_signed_server_are_checked() -> lab::Result {
    let directory = tempfile::tempdir()?;
    for (names, validity, expected) in [
        (HERE, Validity::Expired, "its certificate or an intermediate CA certificate has expired"),
        (HERE, Validity::NotYet, "its certificate is not valid yet"),
        (&["vault.example"], Validity::Now, "only valid for DnsName(\"vault.example\")"),
        (&[], Validity::Now, "is not valid for any names"),
    ] {
        let server = Identity::self_signed(names, validity, true)?;
        let vault = FakeVault::start_with(&server).await?;
        let config = config(directory.path(), &vault.address(), &server.cert_pem)?;
        let printed = check(directory.path(), &config).await?;
        assert!(printed.contains(expected), "no {expected:?} in:\n{printed}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn another_self_signed_certificate_is_rejected() -> lab::Result {
    let directory = tempfile::tempdir()?;
    for (is_ca, expected) in [
        (true, "it presents a CA certificate that is not in the CA file"),
        (false, "the CA file may hold an older CA of the same name"),
    ] {
        let server = Identity::self_signed(HERE, Validity::Now, is_ca)?;
        let vault = FakeVault::start_with(&server).await?;
        let other = Identity::self_signed(HERE, Validity::Now, is_ca)?;
        let config = config(directory.path(), &vault.address(), &other.cert_pem)?;
        let printed = check(directory.path(), &config).await?;
        assert!(printed.contains(expected), "no {expected:?} in:\n{printed}");
    }
    Ok(())
}

#[tokio::test]
async fn an_unusable_ca_file_is_explained() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let good = Authority::new("good")?;
    let binary = CertificateDer::from_pem_slice(good.pem().as_bytes())?;
    for content in [&binary[..], &good.pem().as_bytes()[..200], damaged(&good).as_bytes()] {
        let config = config(directory.path(), "https://127.0.0.1:1", content)?;
        let printed = check(directory.path(), &config).await?;
        assert!(printed.contains("ca.pem contains no certificate in PEM format"), "{printed}");
    }
    Ok(())
}

#[tokio::test]
async fn an_unusable_client_key_is_explained() -> lab::Result {
    const PKCS_8: &str = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIGj\n\
                          -----END ENCRYPTED PRIVATE KEY-----\n";
    const PKCS_1: &str = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\
                          DEK-Info: AES-256-CBC,00\n\nMIGj\n-----END RSA PRIVATE KEY-----\n";
    let directory = tempfile::tempdir()?;
    let authority = Authority::new("clients")?;
    let client = authority.client("kms", Validity::Now)?;
    let other = authority.client("kms", Validity::Now)?;
    let binary = PrivateKeyDer::from_pem_slice(client.key_pem.as_bytes())?;
    let cert_file = directory.path().join("client.crt");
    let key_file = directory.path().join("client.key");
    write_private(&key_file, "")?;
    let config = config(directory.path(), "https://127.0.0.1:1", authority.pem())?
        .with("clientCert", cert_file.display().to_string())
        .with("clientKey", key_file.display().to_string());

    let one_line = client.key_pem.replace('\n', " ");
    for key in [
        one_line.as_bytes(),
        PKCS_8.as_bytes(),
        PKCS_1.as_bytes(),
        binary.secret_der(),
        other.key_pem.as_bytes(),
    ] {
        fs::write(&cert_file, &client.cert_pem)?;
        fs::write(&key_file, key)?;
        let printed = check(directory.path(), &config).await?;
        let expected = format!("cannot use the key in {}", key_file.display());
        assert!(!contains_key(&printed, &client.key_pem), "the output contains the key");
        assert!(printed.contains(&expected), "no {expected:?} in:\n{printed}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_damaged_certificate_does_not_disable_the_others() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let (good, bad) = (Authority::new("good")?, Authority::new("bad")?);
    let vault = FakeVault::start_tls(&good).await?;
    let trusted = format!("# ours\n{}{}", damaged(&bad), good.pem());
    let config = config(directory.path(), &vault.address(), trusted)?;
    let printed = check(directory.path(), &config).await?;
    assert!(printed.contains(&format!("  ok   {}: active", vault.address())), "{printed}");
    Ok(())
}

#[tokio::test]
async fn a_certificate_that_expires_soon_is_reported() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let authority = Authority::new("good")?;
    let vault = FakeVault::start_with(&authority.server_for(HERE, Validity::Soon)?).await?;
    let config = config(directory.path(), &vault.address(), authority.pem())?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    let expected = format!("[-] TLS certificate of {}: expires in ", vault.address());
    daemon.wait_readyz(&expected, Duration::from_secs(15)).await?;
    let metric = "vault_kms_proxy_certificate_expiry_timestamp_seconds";
    let left = daemon.metric(metric, &vault.address()).await? - node_time().0 as f64;
    assert!((3_500.0..=3_600.0).contains(&left), "{left} s");
    Ok(())
}

/// The certificate of `authority` with a character that base64 does not have.
fn damaged(authority: &Authority) -> String {
    authority.pem().replacen("MII", "M!I", 1)
}
