//! Reads a real etcd: with TLS and client certificates, in pages, after a compaction, and when a
//! member is down. `scan` counts what is stored in it.

use std::time::Duration;

use crate::support::{Run as _, cli};
use lab::Etcd as Server;
use vault_kms_proxy::commands::etcd::{Etcd, EtcdError, EtcdSettings, Range, Revision};
use vault_kms_proxy::config::settings::{ClientIdentity, TlsSettings};

const SECRETS: &[u8] = b"/registry/secrets/";

fn settings(server: &Server, endpoints: &[&str]) -> EtcdSettings {
    let file = |name: &str| server.directory().join(name);
    let client = ClientIdentity { cert_file: file("client.pem"), key_file: file("client-key.pem") };
    EtcdSettings {
        endpoints: endpoints.iter().map(|url| url.parse().unwrap()).collect(),
        prefix: Default::default(),
        tls: TlsSettings { ca_file: Some(file("ca.pem")), client: Some(client), server_name: None },
    }
}

fn page(from: Option<&[u8]>, limit: u32, revision: Option<Revision>) -> Range<'_> {
    Range { prefix: SECRETS, from, limit, revision }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_is_read_in_pages_at_a_single_revision() -> lab::Result {
    let server = Server::start_with_tls().await?;
    let values: Vec<_> = (0..25_u8)
        .map(|n| (format!("/registry/secrets/default/s{n:02}"), vec![n; 40]))
        .chain([("/registry/secretz".to_owned(), vec![0])])
        .collect();
    server.client().put_all(&values).await?;

    // The first member does not answer, so the next one is used.
    let closed = format!("https://127.0.0.1:{}", lab::free_port()?);
    let mut etcd = Etcd::try_new(&settings(&server, &[&closed, server.endpoint()]))?;
    let first = etcd.range(page(None, 10, None)).await?;
    assert_eq!((first.entries.len(), first.more, first.count), (10, true, 25));
    assert_eq!(first.entries[0].key_lossy(), "/registry/secrets/default/s00");
    assert_eq!(first.entries[9].value, vec![9; 40]);

    // The next pages do not show changes that were made after the first page.
    server.client().put_all(&[(values[15].0.clone(), b"changed".to_vec())]).await?;
    let from = [&first.entries[9].key[..], b"\0"].concat();
    let at = Some(first.revision);
    let second = etcd.range(page(Some(&from), 100, at)).await?;
    assert_eq!((second.entries.len(), second.more, second.count), (15, false, 15));
    assert_eq!(second.entries[5].value, vec![15; 40]);
    let now = etcd.get(values[15].0.as_bytes()).await?.unwrap();
    assert_eq!(now.value, b"changed".as_slice());
    assert!(now.mod_revision > first.revision);
    assert_eq!(etcd.get(b"/registry/secrets/none").await?, None);

    server.client().compact(server.client().revision().await?).await?;
    match etcd.range(page(Some(&from), 100, at)).await {
        Err(EtcdError::Compacted) => {}
        other => panic!("{other:?}"),
    }

    // 40 values of 1 MiB do not fit into one response.
    let large: Vec<_> = (0..40).map(|n| (format!("/large/{n:02}"), vec![b'x'; 1 << 20])).collect();
    for one in large.chunks(1) {
        server.client().put_all(one).await?;
    }
    let large = Range { prefix: b"/large/", from: None, limit: 100, revision: None };
    match etcd.range(large).await {
        Err(EtcdError::TooLarge) => {}
        other => panic!("{:?}", other.map(|page| page.entries.len())),
    }
    assert_eq!(etcd.range(Range { limit: 5, ..large }).await?.entries.len(), 5);
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_page_that_timed_out_is_requested_with_fewer_keys() -> lab::Result {
    let server = Server::start_with_tls().await?;
    server.client().fill("/registry/secrets/default/", 25, 40).await?;
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let silent_url = format!("https://{}", silent.local_addr()?);
    let mut etcd = Etcd::try_new(&settings(&server, &[&silent_url, server.endpoint()]))?;
    let first = etcd.range(page(None, 20, None)).await?;
    assert_eq!((first.entries.len(), first.more), (5, true));
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn members_of_two_etcd_clusters_are_rejected() -> lab::Result {
    let (one, other) = (Server::start().await?, Server::start().await?);
    for server in [&one, &other] {
        server.client().put_all(&[("/registry/secrets/a/b".into(), b"k8s".to_vec())]).await?;
    }
    let both = [one.endpoint(), other.endpoint()];
    let down = format!("http://127.0.0.1:{}", lab::free_port()?);
    let plain = |endpoints: &[&str]| EtcdSettings {
        endpoints: endpoints.iter().map(|url| url.parse().unwrap()).collect(),
        prefix: Default::default(),
        tls: TlsSettings::default(),
    };
    let mut etcd = Etcd::try_new(&plain(&[both[0], &down]))?;
    etcd.check_single_cluster().await?;
    let mut etcd = Etcd::try_new(&plain(&both))?;
    let error = etcd.check_single_cluster().await.unwrap_err().to_string();
    let expected =
        format!("{} belongs to a different etcd cluster than {}", name(both[1]), name(both[0]));
    assert!(error.starts_with(&expected), "{error}");

    // The other cluster is also noticed if the first member fails while etcd is read.
    let mut etcd = Etcd::try_new(&plain(&both))?;
    assert_eq!(etcd.range(page(None, 10, None)).await?.count, 1);
    one.kill();
    match etcd.range(page(None, 10, None)).await {
        Err(EtcdError::TwoClusters { .. }) => {}
        other => panic!("{other:?}"),
    }

    let options = ["--endpoints", &both.join(","), "--require-none-on=kube"];
    let output = cli(["scan"]).args(options).run().await?;
    assert_eq!(output.code, 2, "one cluster is down: {output}");
    Ok(())
}

fn name(endpoint: &str) -> &str {
    endpoint.trim_end_matches('/')
}

async fn range_error(settings: EtcdSettings) -> lab::Result<String> {
    let mut etcd = Etcd::try_new(&settings)?;
    let error = etcd.range(page(None, 1, None)).await.map(|page| page.count).unwrap_err();
    Ok(error.to_string())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_connection_errors_name_the_cause() -> lab::Result {
    let server = Server::start_with_tls().await?;
    let good = settings(&server, &[server.endpoint()]);
    let mut anonymous = good.clone();
    anonymous.tls.client = None;
    let error = range_error(anonymous).await?;
    assert!(error.contains("pass --cert and --key"), "{error}");

    let mut wrong_ca = good.clone();
    let other = server.directory().join("other.pem");
    std::fs::write(&other, lab::Authority::new("another")?.pem())?;
    wrong_ca.tls.ca_file = Some(other);
    let error = range_error(wrong_ca).await?;
    assert!(error.contains("not signed by the CA in --cacert"), "{error}");

    let mut missing = good.clone();
    missing.tls.ca_file = Some("/nonexistent/ca.pem".into());
    let error = Etcd::try_new(&missing).unwrap_err().to_string();
    assert!(error.contains("cannot read /nonexistent/ca.pem"), "{error}");

    server.kill();
    let error = range_error(good).await?;
    let endpoint = server.endpoint();
    assert!(error.contains(&format!("{endpoint}: connection refused")), "{error}");
    Ok(())
}

/// Runs a subcommand. Returns its exit code, its standard output and its peak memory in KiB.
async fn run(server: &Server, what: &str, arguments: &[&str]) -> lab::Result<(i32, String, u64)> {
    let mut command = cli([what]);
    command.args(server.options()).args(arguments).stdout(std::process::Stdio::piped());
    let mut child = command.spawn()?;
    let pid = child.id();
    let mut out = child.stdout.take().unwrap();
    let mut text = String::new();
    let reading = tokio::io::AsyncReadExt::read_to_string(&mut out, &mut text);
    let mut reading = std::pin::pin!(reading);
    let mut peak = 0;
    while tokio::time::timeout(Duration::from_millis(10), &mut reading).await.is_err() {
        let status = std::fs::read_to_string(format!("/proc/{}/status", pid.unwrap_or(0)));
        let status = status.unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let now = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
        peak = peak.max(now.unwrap_or(0));
    }
    Ok((child.wait().await?.code().unwrap_or(-1), text, peak))
}

/// Runs `scan` with a configuration of four keys.
async fn scan(server: &Server, arguments: &[&str]) -> lab::Result<(i32, String, u64)> {
    let file = server.directory().join("vault-plugin.yaml");
    let token = server.directory().join("token");
    let text = format!(
        "addr: https://127.0.0.1:1\nauth: {{ tokenFile: {} }}\n\
         keyNames: [kube-2026, kube-2025, kube-2030, {{ name: again, transitKey: kube-2025 }}]\n",
        token.display()
    );
    std::fs::write(&file, text)?;
    let file = file.display().to_string();
    run(server, "scan", &[&["--config", &file], arguments].concat()).await
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_counts_objects_and_shows_if_a_key_is_needed() -> lab::Result {
    let server = Server::start_with_tls().await?;
    let objects: Vec<_> = (0..5_000).map(lab::apiserver::sample::object).collect();
    server.client().put_all(&objects).await?;

    let (code, text, peak) = scan(&server, &[]).await?;
    assert!(text.starts_with("5,000 objects in etcd "), "{text}");
    assert!(code == 1 && text.contains("Not tested: "), "there is no kube-apiserver: {text}");
    let on = |kek: &str, api: &str| -> u64 {
        let rows = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let matching = rows.filter(|row| row.get(3) == Some(&api) && row[4].starts_with(kek));
        matching.map(|row| row[1].replace(',', "").parse::<u64>().unwrap()).sum()
    };
    assert_eq!(on("kube-2026", "v2"), 1_250);
    assert_eq!(on("kube-2025", "v2"), 1_250);
    assert_eq!(on("kube-2025", "v1"), 1_250);
    assert_eq!(on("-", "-"), 1_250);
    // All objects together have 10 MiB; a page has 4 MiB.
    assert!(peak < 100 << 10, "{peak} KiB");

    let (code, text, _) = scan(&server, &["--require-none-on", "kube-2025"]).await?;
    assert_eq!(code, 2, "{text}");
    assert!(text.contains(
        "--require-none-on kube-2025: failed\n  objects that need it: 2,500, such as /registry/"
    ));
    assert_eq!(scan(&server, &["--require-none-on=kube-2030:v2"]).await?.0, 0);

    let gate = "--require-none-on=kube-2030";
    assert_eq!(scan(&server, &[gate]).await?.0, 0);
    let misspelled = "--require-none-on=kube-2052";
    let (code, text, _) = scan(&server, &[misspelled]).await?;
    assert!(code == 2 && text.contains("check the spelling"), "{code}: {text}");
    let (code, text, _) = run(&server, "scan", &[misspelled]).await?;
    assert!(code == 2 && text.contains("(--config FILE)"), "{code}: {text}");
    // Another name of the same Transit key.
    let (code, text, _) = scan(&server, &["--require-none-on=again"]).await?;
    assert!(code == 2 && text.contains("objects that may need it: 2,500"), "{code}: {text}");
    let (code, text, _) = scan(&server, &["--require-none-on=kube-2026"]).await?;
    assert!(code == 2 && text.contains("so it encrypts new objects"), "{code}: {text}");
    assert_eq!(scan(&server, &["--require-none-on=k8s:enc:kms:v3"]).await?.0, 64);

    // Another cluster has its own prefix, and a provider name can contain any character.
    let provider = format!("a\t{}", "b".repeat(290));
    let value = lab::apiserver::sample::v1(&provider, "kube-2030:v1:AAAA");
    server.client().put_all(&[("/other/secrets/default/a".to_owned(), value)]).await?;
    assert_eq!(scan(&server, &[gate]).await?.0, 0);
    assert_eq!(scan(&server, &[gate, "--etcd-prefix=/typo"]).await?.0, 1);
    let (code, text, _) = scan(&server, &[gate, "--etcd-prefix=/other"]).await?;
    let expected = "objects that need it: 1, such as /other/";
    assert!(code == 2 && text.contains(expected) && !text.contains('\t'), "{code}: {text}");

    // If one value cannot be read, no key is known to be unused.
    let damaged =
        ("/registry/secrets/default/damaged".to_owned(), b"k8s:enc:kms:v2:vault:\x0a".to_vec());
    server.client().put_all(&[damaged]).await?;
    let (code, text, _) = scan(&server, &["--require-none-on=kube-2030"]).await?;
    assert_eq!(code, 2, "{text}");
    let damaged = "objects that may need it: 1, such as /registry/secrets/default/damaged";
    assert!(text.contains(damaged), "{text}");

    let (key, _) = &objects[0];
    let (code, text, _) = scan(&server, &["--object", key]).await?;
    println!("{text}");
    assert_eq!(code, 0, "{text}");
    assert!(text.lines().count() == 4 && text.contains("  kube-202"), "{text}");
    assert_eq!(scan(&server, &["--object", "/registry/none"]).await?.0, 1);

    server.kill();
    assert_eq!(scan(&server, &[]).await?.0, 1);
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_shows_names_with_colons() -> lab::Result {
    let server = Server::start().await?;
    let names =
        ["aescbckey-2026-01-02T03:04:05+01:00", "aescbckey-2026-01-02T03:30:00Z", "corp:key1"];
    let local = names.map(|name| format!("k8s:enc:aescbc:v1:{name}:0123:56789abcdef").into_bytes());
    let values =
        local.into_iter().chain([b"k8s:enc:kms:v1:corp:vault:\0\x0ckube:v1:QQ==object".to_vec()]);
    let objects: Vec<_> =
        values.enumerate().map(|(n, value)| (format!("/registry/secrets/a/{n}"), value)).collect();
    server.client().put_all(&objects).await?;
    let file = server.directory().join("encryption.yaml");
    let entry = "secrets: {aescbc: {keys: [{name: 'corp:key1'}]}}";
    std::fs::write(&file, lab::encryption_config(entry, "".as_ref()))?;
    let (_, text, _) = scan(&server, &[&format!("--file={}", file.display())]).await?;
    let has = |name: &str| text.contains(&format!(" {name} "));
    assert!(names.into_iter().all(has) && has("corp:vault") && !has("UNKNOWN"), "{text}");
    Ok(())
}

/// kube-apiserver accepts `secret` without the `s`, and encrypts nothing.
#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_detects_a_configuration_that_omits_secrets() -> lab::Result {
    let server = Server::start().await?;
    server.client().put_all(&[("/registry/secrets/a/b".to_owned(), b"k8s\0".to_vec())]).await?;
    let file = server.directory().join("encryption.yaml");
    std::fs::write(&file, lab::encryption_config("secret: V2, PLAIN", "/kms.sock".as_ref()))?;
    let (code, text, _) = scan(&server, &[&format!("--file={}", file.display())]).await?;
    assert!(code == 2 && text.contains("does not list `secrets`"), "{code}: {text}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn scan_finds_an_unencrypted_secret() -> lab::Result {
    let server = Server::start().await?;
    // Among them are unencrypted pods, which are no problem.
    let objects: Vec<_> = (0..8).map(lab::apiserver::sample::object).collect();
    server.client().put_all(&objects).await?;
    let gate = ["--require-none-on=identity"];
    assert_eq!(scan(&server, &gate).await?.0, 0);
    let plain = ("/registry/secrets/default/plain".to_owned(), b"k8s\0Secret".to_vec());
    server.client().put_all(&[plain]).await?;
    let (code, text, _) = scan(&server, &gate).await?;
    let expected = "objects that need it: 1, such as /registry/secrets/default/plain";
    assert!(code == 2 && text.contains(expected), "{code}: {text}");
    Ok(())
}
