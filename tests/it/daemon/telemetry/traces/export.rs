//! The protocols, TLS, reloads and OpenTelemetry's environment variables. These tests need no
//! Vault.

use std::net::TcpListener;

use lab::otlp::{Protocol, Receiver, Span};
use lab::proto::v1beta1::VersionRequest;
use lab::proto::v1beta1::key_management_service_client::KeyManagementServiceClient;
use lab::{
    Authority, Config, Daemon, DaemonBuilder, FaultProxy, Validity, WAIT_TIMEOUT, eventually,
};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::{CALLER, TRACE, exporting_quickly, to};

const VERSION: &str = "v1beta1.KeyManagementService/Version";
const PROTOCOLS: [Protocol; 2] = [Protocol::Grpc, Protocol::Http];

const RELOADED: &str = "Reloaded";
const EXPORT_FAILED: &str = "Failed to export traces";

fn untraced() -> Config {
    Config::new()
        .keys(&["kube"])
        .addresses(&["https://127.0.0.1:1"])
        .token("hvs.nobody")
        .with("admin", json!({ "listen": "127.0.0.1:0" }))
}

fn traced(endpoint: &str, protocol: Protocol) -> Config {
    untraced().with("traces", json!({ "endpoint": endpoint, "protocol": protocol.name() }))
}

/// Calls Version with this `traceparent` header.
async fn call_with_parent(daemon: &Daemon, traceparent: &str) -> lab::Result {
    let mut request = tonic::Request::new(VersionRequest { version: "v1beta1".to_owned() });
    request.metadata_mut().insert("traceparent", traceparent.parse()?);
    KeyManagementServiceClient::new(daemon.kms().channel()).version(request).await?;
    Ok(())
}

/// Makes a call in a new, sampled trace, and waits until `receiver` has its span. Spans are
/// exported in order, so those of earlier calls have then arrived too.
async fn expect_span(daemon: &Daemon, receiver: &Receiver) -> lab::Result<Span> {
    let trace_id = format!("{:032x}", rand::random::<u128>());
    call_with_parent(daemon, &format!("00-{trace_id}-{CALLER}-01")).await?;
    receiver.wait_for(WAIT_TIMEOUT, |span| span.trace_id == trace_id).await
}

/// Makes a call, and returns the warning about its failed export.
async fn expect_failed_export(daemon: &Daemon) -> lab::Result<String> {
    daemon.kms().v1().version().await?;
    daemon.wait_for_log(EXPORT_FAILED, WAIT_TIMEOUT).await
}

/// Starts the daemon, makes 400 calls without a trace context, and returns how many have a span.
async fn count_sampled(builder: DaemonBuilder, receiver: &Receiver) -> lab::Result<usize> {
    let daemon = builder.start().await?;
    let last_call_before = expect_span(&daemon, receiver).await?;
    let kms = daemon.kms().v1();
    for _ in 0..400 {
        kms.version().await?;
    }
    expect_span(&daemon, receiver).await?;
    let spans = receiver.spans().into_iter().skip_while(|span| *span != last_call_before);
    Ok(spans.filter(|span| span.name == VERSION && span.parent_id.is_empty()).count())
}

#[tokio::test]
async fn a_reload_adds_changes_and_removes_the_receiver() -> lab::Result {
    let grpc = Receiver::start().await?;
    let http = Receiver::start_with(Protocol::Http, None).await?;
    let daemon = exporting_quickly(untraced()).start().await?;

    daemon.reload(traced(grpc.endpoint(), Protocol::Grpc), RELOADED).await?;
    expect_span(&daemon, &grpc).await?;
    daemon.reload(traced(http.endpoint(), Protocol::Http), RELOADED).await?;
    let only_for_http = expect_span(&daemon, &http).await?;
    assert_eq!(grpc.trace(&only_for_http.trace_id), []);

    daemon.reload(untraced(), RELOADED).await?;
    call_with_parent(&daemon, &format!("00-{TRACE}-{CALLER}-01")).await?;
    daemon.reload(traced(http.endpoint(), Protocol::Http), RELOADED).await?;
    expect_span(&daemon, &http).await?;
    assert_eq!(http.trace(TRACE), []);
    Ok(())
}

#[tokio::test]
async fn a_rejected_reload_keeps_the_receiver() -> lab::Result {
    let receiver = Receiver::start().await?;
    let daemon = exporting_quickly(untraced().with("traces", to(&receiver))).start().await?;
    daemon.reload(untraced().keys(&["other"]), "Reload failed").await?;
    expect_span(&daemon, &receiver).await.map(drop)
}

#[tokio::test]
async fn a_reload_closes_the_connection_to_a_receiver_that_hangs() -> lab::Result {
    let builder = exporting_quickly(untraced()).env("OTEL_EXPORTER_OTLP_TIMEOUT", "3600000");
    let daemon = builder.start().await?;
    for protocol in PROTOCOLS {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let endpoint = format!("http://{}", silent.local_addr()?);
        daemon.reload(traced(&endpoint, protocol), RELOADED).await?;
        daemon.kms().v1().version().await?;
        let (mut connection, _) = tokio::time::timeout(WAIT_TIMEOUT, silent.accept()).await??;

        daemon.reload(untraced(), RELOADED).await?;
        let mut sink = tokio::io::sink();
        tokio::time::timeout(WAIT_TIMEOUT, tokio::io::copy(&mut connection, &mut sink)).await??;
    }
    Ok(())
}

#[tokio::test]
async fn an_export_to_a_receiver_that_hangs_times_out() -> lab::Result {
    let silent = TcpListener::bind("127.0.0.1:0")?;
    for protocol in PROTOCOLS {
        let config = traced(&format!("http://{}", silent.local_addr()?), protocol);
        let builder = exporting_quickly(config).env("OTEL_EXPORTER_OTLP_TIMEOUT", "100");
        expect_failed_export(&builder.start().await?).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_receiver_outage_is_logged_once() -> lab::Result {
    // An export makes up to four attempts.
    const ATTEMPTS_OF_TWO_EXPORTS: usize = 8;
    let receiver = Receiver::start_with(Protocol::Http, None).await?;
    let proxy = FaultProxy::start(receiver.endpoint().trim_start_matches("http://")).await?;
    proxy.reset_after_response_bytes(1);
    let daemon = exporting_quickly(traced(&proxy.url("http"), Protocol::Http)).start().await?;
    eventually("a third export has started", WAIT_TIMEOUT, || async {
        daemon.kms().v1().version().await?;
        Ok((proxy.connections() > ATTEMPTS_OF_TWO_EXPORTS).then_some(()))
    })
    .await?;

    proxy.heal().await?;
    daemon.kms().v1().version().await?;
    daemon.wait_for_log("Trace export has recovered.", WAIT_TIMEOUT).await?;
    assert_eq!(daemon.log().matches(EXPORT_FAILED).count(), 1, "{}", daemon.log());
    Ok(())
}

#[tokio::test]
async fn the_environment_selects_http() -> lab::Result {
    let receiver = Receiver::start_with(Protocol::Http, None).await?;
    let builder = exporting_quickly(untraced())
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", receiver.endpoint())
        .env("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf");
    expect_span(&builder.start().await?, &receiver).await.map(drop)
}

#[tokio::test]
async fn the_environment_adds_headers_and_compression() -> lab::Result {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let config = traced(&format!("http://{}", listener.local_addr()?), Protocol::Http);
    let daemon = exporting_quickly(config)
        .env("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant=prod-1")
        .env("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip")
        .start()
        .await?;
    daemon.kms().v1().version().await?;

    let (connection, _) = tokio::time::timeout(WAIT_TIMEOUT, listener.accept()).await??;
    let mut lines = BufReader::new(connection).lines();
    let mut headers = Vec::new();
    while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
        headers.push(line);
    }
    for expected in ["x-tenant: prod-1", "content-encoding: gzip"] {
        assert!(headers.contains(&expected.to_owned()), "{headers:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_receiver_is_verified_with_the_systems_cas() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let authority = Authority::new("collector")?;
    let trusted = authority.identity().write(directory.path(), "trusted")?;
    let other = Authority::new("other")?.identity().write(directory.path(), "other")?;
    for protocol in PROTOCOLS {
        let tls = authority.server()?.server_config()?;
        let receiver = Receiver::start_with(protocol, Some(tls)).await?;
        let builder = exporting_quickly(traced(receiver.endpoint(), protocol));

        let distrustful = builder.clone().env("SSL_CERT_FILE", &other.cert).start().await?;
        let warning = expect_failed_export(&distrustful).await?;
        assert!(warning.contains("UnknownIssuer"), "{warning}");
        assert_eq!(receiver.spans(), []);

        expect_span(&builder.env("SSL_CERT_FILE", &trusted.cert).start().await?, &receiver).await?;
    }
    Ok(())
}

#[tokio::test]
async fn each_reload_reads_the_ca_and_the_client_certificate() -> lab::Result {
    let authority = Authority::new("collector")?;
    for protocol in PROTOCOLS {
        let receiver = Receiver::start_with(protocol, Some(authority.mutual_tls_config()?)).await?;
        let directory = tempfile::tempdir()?;
        let issue = |validity| authority.client("cp1", validity)?.write(directory.path(), "client");
        let client = issue(Validity::Expired)?;
        let ca_file = directory.path().join("ca.pem");
        let config = traced(receiver.endpoint(), protocol);
        let daemon = exporting_quickly(config.clone())
            .env("OTEL_EXPORTER_OTLP_CERTIFICATE", &ca_file)
            .env("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &client.cert)
            .env("OTEL_EXPORTER_OTLP_CLIENT_KEY", &client.key)
            .start()
            .await?;
        let warning = daemon.wait_for_log("tracing is disabled", WAIT_TIMEOUT).await?;
        assert!(warning.contains("ca.pem: No such file"), "{warning}");
        daemon.reload(&config, RELOADED).await?;

        std::fs::write(&ca_file, authority.pem())?;
        daemon.reload(&config, RELOADED).await?;
        expect_failed_export(&daemon).await?;

        issue(Validity::Now)?;
        daemon.reload(&config, RELOADED).await?;
        expect_span(&daemon, &receiver).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_environment_names_the_service() -> lab::Result {
    let receiver = Receiver::start().await?;
    for (name, attributes, expected) in [
        ("", "", "vault-kms-proxy"),
        ("", "service.name=from-attributes", "from-attributes"),
        ("kms-prod-1", "service.name=from-attributes", "kms-prod-1"),
    ] {
        let builder = exporting_quickly(untraced().with("traces", to(&receiver)))
            .env("OTEL_SERVICE_NAME", name)
            .env("OTEL_RESOURCE_ATTRIBUTES", attributes);
        let Span { resource, .. } = expect_span(&builder.start().await?, &receiver).await?;
        assert_eq!(resource["service.name"], expected);
        assert_eq!(resource["service.version"], env!("CARGO_PKG_VERSION"));
        assert_eq!(resource["service.instance.id"].len(), 32);
    }
    Ok(())
}

#[tokio::test]
async fn the_sampler_of_the_environment_applies_unless_the_file_has_a_ratio() -> lab::Result {
    let receiver = Receiver::start().await?;
    for (ratio_in_file, sampler, expected) in [
        (None, "parentbased_always_off", 0..=0),
        (None, "parentbased_traceidratio", 120..=280),
        (Some(0.5), "always_off", 120..=280),
        (Some(1.0), "always_off", 400..=400),
    ] {
        let mut traces = to(&receiver);
        if let Some(ratio) = ratio_in_file {
            traces["sampleRatio"] = json!(ratio);
        }
        let builder = exporting_quickly(untraced().with("traces", traces))
            .env("OTEL_TRACES_SAMPLER", sampler)
            .env("OTEL_TRACES_SAMPLER_ARG", "0.5");
        let sampled = count_sampled(builder, &receiver).await?;
        assert!(expected.contains(&sampled), "{ratio_in_file:?}, {sampler}: {sampled}");
    }
    Ok(())
}

#[tokio::test]
async fn a_call_that_its_caller_has_not_sampled_has_no_span() -> lab::Result {
    let receiver = Receiver::start().await?;
    for traces in [to(&receiver), json!({ "endpoint": receiver.endpoint(), "sampleRatio": 1 })] {
        let daemon = exporting_quickly(untraced().with("traces", traces)).start().await?;
        call_with_parent(&daemon, &format!("00-{TRACE}-{CALLER}-00")).await?;
        expect_span(&daemon, &receiver).await?;
        assert_eq!(receiver.trace(TRACE), []);
    }
    Ok(())
}

#[tokio::test]
async fn an_invalid_traceparent_starts_a_new_trace() -> lab::Result {
    let receiver = Receiver::start().await?;
    let daemon = exporting_quickly(untraced().with("traces", to(&receiver))).start().await?;
    let before = expect_span(&daemon, &receiver).await?;
    call_with_parent(&daemon, &format!("00-{TRACE}-zz-01")).await?;
    expect_span(&daemon, &receiver).await?;

    let later = receiver.spans().into_iter().skip_while(|span| *span != before).skip(1);
    let calls: Vec<_> = later.filter(|span| span.name == VERSION).collect();
    assert!(calls[0].parent_id.is_empty() && calls[0].trace_id != TRACE, "{calls:#?}");
    Ok(())
}

#[tokio::test]
async fn no_value_of_a_variable_prevents_a_start_or_a_reload() -> lab::Result {
    let page = crate::support::manual::TRACING;
    let variables: Vec<_> = page.split('`').filter(|word| word.starts_with("OTEL_")).collect();
    let receiver = Receiver::start().await?;
    let values = [
        "grpc://otel:4317",
        "http://user:hunter2@otel",
        "0",
        "4294967295",
        "=%,\n€",
        &u64::MAX.to_string(),
    ];
    for value in values {
        let builder = variables
            .iter()
            .fold(exporting_quickly(untraced()), |builder, name| builder.env(name, value));
        let daemon = builder.start().await?;
        for protocol in PROTOCOLS {
            daemon.reload(traced(receiver.endpoint(), protocol), RELOADED).await?;
            daemon.kms().v1().version().await?;
        }
        assert!(daemon.metrics().await?.contains("target_info{host_name="), "{value}");
        assert!(!daemon.admin_get("/configz").await?.1.contains("hunter2"));
        let log = daemon.log();
        assert_eq!(log.matches("Tracing is enabled.").count(), 2, "{log}");
        assert!(!log.contains("hunter2") && !log.contains("panic"), "{log}");
    }
    Ok(())
}
