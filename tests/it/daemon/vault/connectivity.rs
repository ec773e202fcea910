//! How the daemon reaches Vault: below a path, through an HTTP proxy, with IPv6, and with the wrong scheme.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::response::IntoResponse as _;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use lab::{Config, Daemon, DevNode, FakeResponse, FakeVault, FaultProxy, WAIT_TIMEOUT};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{Run as _, cli};
use crate::{DAEMON, write_private};

/// Runs `check` with this configuration and only these environment variables. Returns its exit code
/// and its output.
async fn check(
    config: &Config,
    options: &[&str],
    environment: &[(&str, &str)],
) -> lab::Result<(i32, String)> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("vault-plugin.yaml");
    write_private(&file, &config.to_string())?;
    let mut command = cli(["check", "--config"]);
    command.arg(&file).args(options).envs(environment.iter().copied());
    Ok(command.run().await?.code_and_text())
}

/// Starts a gateway that forwards the requests below `/vault` to `target`.
async fn gateway(target: &str) -> lab::Result<SocketAddr> {
    let (client, target) = (Client::builder(TokioExecutor::new()).build_http(), target.to_owned());
    let forward = move |mut request: Request<Body>| async move {
        let path = request.uri().path_and_query().map_or("", |path| path.as_str());
        let Some(path) = path.strip_prefix("/vault/") else {
            return StatusCode::NOT_FOUND.into_response();
        };
        *request.uri_mut() = format!("{target}/{path}").parse().unwrap();
        client.request(request).await.unwrap().into_response()
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let router = Router::new().fallback(forward);
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(address)
}

/// Starts an HTTP proxy whose tunnels all lead to `target`, and open after `delay`. Returns its
/// address, and the heads of the requests that it gets.
pub(super) async fn proxy(
    target: &str,
    delay: Duration,
) -> lab::Result<(SocketAddr, Arc<Mutex<Vec<String>>>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (address, target) = (listener.local_addr()?, target.to_owned());
    let heads = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&heads);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(tunnel(client, target.clone(), delay, Arc::clone(&seen)));
        }
    });
    Ok((address, heads))
}

async fn tunnel(
    mut client: TcpStream,
    target: String,
    delay: Duration,
    heads: Arc<Mutex<Vec<String>>>,
) -> std::io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await?);
    }
    heads.lock().unwrap().push(String::from_utf8_lossy(&head).into_owned());
    tokio::time::sleep(delay).await;
    let mut node = TcpStream::connect(target).await?;
    client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await?;
    tokio::io::copy_bidirectional(&mut client, &mut node).await?;
    Ok(())
}

#[tokio::test]
async fn vault_can_be_behind_a_path_prefix() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let address = format!("http://{}/vault", gateway(bao.http()).await?);
    let config = bao.config(&["kube"]).await?.addresses(&[format!("{address}/")]);
    for options in [&["--online"][..], &["--online", "--oracle"]] {
        let (code, text) = check(&config, options, &[]).await?;
        assert_eq!(code, 0, "{text}");
        assert!(text.contains(&format!("  ok   {address}: active, ")), "{text}");
    }
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    Ok(())
}

#[tokio::test]
async fn a_request_url_is_not_a_valid_address() -> lab::Result {
    for address in
        ["https://v:8200/v1", "https://v:8200/v1/transit/encrypt/kube", "https://gateway/vault/v1/"]
    {
        let config = Config::new().keys(&["kube"]).addresses(&[address]).token("t");
        let (code, text) = check(&config, &[], &[]).await?;
        assert_eq!(code, 64, "{text}");
        assert!(
            text.contains("contains `/v1`, which is added to every request automatically"),
            "{text}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn vault_can_be_behind_an_http_proxy() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let (proxy, requests) =
        proxy(bao.address().trim_start_matches("https://"), Duration::ZERO).await?;
    let variable = format!("http://kms:hunter%32@{proxy}");
    // Only the proxy knows this name.
    let config = bao.config(&["kube"]).await?.addresses(&["https://vault.corp.test:8200"]);
    let config = config.with("tlsServerName", "localhost");

    let (code, text) = check(&config, &["--online"], &[("HTTPS_PROXY", &variable)]).await?;
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("private `EnvironmentFile=`") && !text.contains("systemctl edit"));
    let through = format!("through http://{proxy}");
    let line = format!("  ok   https://vault.corp.test:8200 ({through}): active, ");
    assert!(text.contains(&line), "{text}");

    let daemon = Daemon::builder(DAEMON).config(&config).env("HTTPS_PROXY", &variable);
    let daemon = daemon.start().await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let line = daemon.wait_for_log("Vault is reached through an HTTP proxy.", WAIT_TIMEOUT).await?;
    assert!(line.contains(&through), "{line}");

    let shown = text + &daemon.log();
    assert!(!shown.contains("hunter") && !shown.contains("a21zOmh1bnRlcjI="), "{shown}");
    let requests = requests.lock().unwrap().clone();
    assert!(requests.len() >= 2, "{requests:?}");
    for request in requests {
        assert!(request.starts_with("CONNECT vault.corp.test:8200 HTTP/1.1\r\n"), "{request}");
        let authorization = "\r\nproxy-authorization: Basic a21zOmh1bnRlcjI=\r\n";
        assert!(request.contains(authorization), "{request}");
    }
    Ok(())
}

#[tokio::test]
async fn an_unusable_proxy_url_is_an_error() -> lab::Result {
    let config = Config::new().keys(&["kube"]).addresses(&["https://a", "https://b"]).token("t");
    for url in ["socks5://kms:hunter2@p:1080", "https://kms:hunter2@p", "http://kms:hunter2@p:x"] {
        let (code, text) = check(&config, &[], &[("HTTPS_PROXY", url)]).await?;
        assert_eq!(code, 64, "{text}");
        let error = "variable HTTPS_PROXY: error: this is not the URL of an HTTP proxy";
        assert_eq!(text.matches(error).count(), 1, "{text}");
        assert!(!text.contains("hunter2"), "{text}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_wrong_scheme_is_reported() -> lab::Result {
    let bao = DevNode::start().await?;
    let config = Config::new().keys(&["kube"]).token(bao.root_token());
    let plain = bao.address().replace("https://", "http://");
    let secure = bao.http().replace("http://", "https://");
    for (address, error) in [
        (&plain, "the server expects HTTPS on this port; use https:// in `addr`"),
        (&secure, "it does not speak TLS on this port; is it an http:// address?"),
    ] {
        let config = config.clone().addresses(&[address]);
        let (code, text) = check(&config, &["--online", "--timeout", "2s"], &[]).await?;
        assert_eq!(code, 2, "{text}");
        assert!(text.contains(&format!("  FAIL {address}: TLS failed; {error}\n")), "{text}");
    }
    let daemon = Daemon::start(DAEMON, config.addresses(&[plain])).await?;
    daemon.wait_for_log("the server expects HTTPS on this port", WAIT_TIMEOUT).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_redirect_to_https_is_reported() -> lab::Result {
    let redirect = || async {
        let to = ("location", "https://vault.example:8443/v1/sys/health");
        (StatusCode::MOVED_PERMANENTLY, [to])
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = format!("http://{}", listener.local_addr()?);
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(redirect)).await });
    let config = Config::new().keys(&["kube"]).token("t").addresses(&[&address]);
    let (code, text) = check(&config, &["--online", "--timeout", "2s"], &[]).await?;
    assert_eq!(code, 2, "{text}");
    let advice = "redirects to https://vault.example:8443; add this address to `addr`";
    assert!(text.contains(advice), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn the_target_of_every_redirect_is_reported() -> lab::Result {
    let fake = FakeVault::start().await?;
    let redirect = FakeResponse::raw(307, "").header("Location", "https://vault.example:8443/v1/x");
    let config = Config::new().keys(&["kube"]).token("t").addresses(&[fake.address()]);
    let problem = "redirects to https://vault.example:8443 (HTTP 307)";
    // First a standby that does not forward requests, then a proxy that redirects all of them.
    for path in ["auth/", ""] {
        fake.on(path, redirect.clone());
        let (code, text) = check(&config, &["--online", "--timeout", "2s"], &[]).await?;
        assert_eq!(code, 2, "{text}");
        assert!(text.contains(&format!("FAIL no token. {}: {problem}", fake.address())), "{text}");
    }
    let daemon = Daemon::start(DAEMON, &config).await?;
    lab::eventually("status names the redirect", WAIT_TIMEOUT, || async {
        let (_, status) = daemon.admin_get("/statusz").await?;
        let error = format!("{}: {problem}", fake.address());
        Ok(status.contains(&error).then_some(()))
    })
    .await
}

/// Before Vault 1.10, the response to a login does not contain the number of uses.
#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn check_finds_a_use_limit_that_the_login_response_omits() -> lab::Result {
    let fake = FakeVault::start().await?;
    let login = json!({ "auth": { "client_token": "t", "lease_duration": 3_600 } });
    fake.on("auth/approle/login", FakeResponse::json(200, login));
    let token = json!({ "data": { "ttl": 3_600, "num_uses": 9 } });
    fake.on("auth/token/lookup-self", FakeResponse::json(200, token));
    let config = Config::new().keys(&["kube"]).addresses(&[fake.address()]).with("roleID", "r");
    let (code, text) = check(&config, &["--online", "--timeout", "2s"], &[]).await?;
    assert_eq!(code, 2, "{text}");
    let problem = "  FAIL AppRole: the token is valid for only 9 requests; run `vault write \
                   auth/approle/role/ROLE token_num_uses=0`\n";
    assert!(text.contains(problem), "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs IPv6 on loopback"]
async fn an_ipv6_address_works_and_appears_in_errors() -> lab::Result {
    let bao = DevNode::start().await?;
    bao.create_keys(&["kube"]).await?;
    let at = SocketAddr::from((Ipv6Addr::LOCALHOST, 0));
    let proxy = FaultProxy::start_at(at, bao.address()).await?;
    let address = format!("https://[::1]:{}", proxy.address().port());
    let config = bao.config(&["kube"]).await?.addresses(&[&address]);
    let daemon = Daemon::start(DAEMON, config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let encrypted = daemon.kms().v2().encrypt(&[7; 32], "uid").await?;
    assert_eq!(daemon.kms().v2().decrypt(&encrypted, "uid").await?, [7; 32]);
    proxy.refuse().await?;
    let error = daemon.kms().with_apiserver_deadline().v1().encrypt(&[7; 32]).await.unwrap_err();
    assert!(error.message().contains(&format!("{address}: ")), "{}", error.message());
    let attempts = "vault_kms_proxy_vault_request_duration_seconds_count";
    let labels = format!("endpoint=\"{address}\"");
    assert!(daemon.metric(attempts, &labels).await? > 0.0, "no metric of {address}");
    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}
