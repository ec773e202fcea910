//! Verifies the effects of the fault proxy, which other tests rely on but cannot observe.

use std::io::ErrorKind;
use std::time::Duration;

use lab::{FaultProxy, Gate, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

const SOON: Duration = Duration::from_secs(5);
const SILENCE: Duration = Duration::from_millis(300);

/// Sends a line on a connection, and returns the length of the response.
async fn round_trip(stream: &mut TcpStream) -> std::io::Result<usize> {
    stream.write_all(b"hello\n").await?;
    stream.read_exact(&mut [0; 1000]).await
}

#[tokio::test]
async fn each_fault_has_its_effect_until_it_is_healed() -> Result {
    // A server that answers every line with 1,000 bytes.
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let proxy = FaultProxy::start(&listener.local_addr()?.to_string()).await?;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                while stream.read(&mut [0; 64]).await.is_ok_and(|count| count > 0) {
                    let _ = stream.write_all(&[b'x'; 1000]).await;
                }
            });
        }
    });
    let connect = || TcpStream::connect(proxy.address());

    proxy.gate(Gate::Unreachable).await?;
    assert!(timeout(SILENCE, connect()).await.is_err());
    proxy.heal().await?;
    let mut open = connect().await?;
    assert_eq!(timeout(SOON, round_trip(&mut open)).await??, 1000);

    proxy.blackhole();
    assert!(timeout(SILENCE, round_trip(&mut open)).await.is_err());
    assert!(timeout(SILENCE, round_trip(&mut connect().await?)).await.is_err());
    proxy.heal().await?;

    let mut open = connect().await?;
    proxy.delay(SILENCE);
    let began = Instant::now();
    assert_eq!(round_trip(&mut open).await?, 1000);
    assert!(began.elapsed() >= SILENCE);

    proxy.reset_after_response_bytes(300);
    open.write_all(b"hello\n").await?;
    let mut received = Vec::new();
    let end = timeout(SOON, open.read_to_end(&mut received)).await?;
    assert_eq!((received.len(), end.unwrap_err().kind()), (300, ErrorKind::ConnectionReset));
    Ok(())
}
