//! Compares what the client sends with what an `h2` server decodes.

use std::time::Duration;

use proptest::prelude::*;

use super::super::RewriteAuthority;
use super::ChunkedReader;
use super::client::{Request, encode_requests, traffic};

/// A request as the server decodes it.
#[derive(Debug, PartialEq, Eq)]
struct Decoded {
    authority: Vec<u8>,
    path: String,
    headers: Vec<(String, Vec<u8>)>,
}

/// What the server should decode, calculated without the code under test.
fn expected(request: &Request) -> Decoded {
    let authority = String::from_utf8(request.authority.clone()).unwrap();
    let authority = authority.replace(['/', '%'], "-").into_bytes();
    let mut headers: Vec<_> = request
        .headers
        .iter()
        .map(|(name, value)| ((*name).to_owned(), value.clone().into_bytes()))
        .collect();
    headers.sort_by(|a, b| a.0.cmp(&b.0)); // stable: equal names keep their order
    Decoded { authority, path: "/v2.KeyManagementService/Status".to_owned(), headers }
}

fn decode(request: &http::Request<h2::RecvStream>) -> Decoded {
    let authority = request.uri().authority().map(|a| a.as_str().as_bytes().to_vec());
    let mut headers: Vec<_> = request
        .headers()
        .iter()
        .map(|(name, value)| (name.as_str().to_owned(), value.as_bytes().to_vec()))
        .collect();
    headers.sort_by(|a, b| a.0.cmp(&b.0));
    Decoded {
        authority: authority.unwrap_or_default(),
        path: request.uri().path().to_owned(),
        headers,
    }
}

/// Returns the requests that an `h2` server accepts, up to the first one that it rejects.
async fn decode_with_h2(
    input: Vec<u8>,
    chunk_sizes: &[usize],
    request_count: usize,
) -> Vec<Decoded> {
    let mut chunks = ChunkedReader::new(input, chunk_sizes);
    // Keep the stream open, because at the end of the stream, h2 drops the requests that it has not
    // accepted yet.
    chunks.stay_open = true;
    let timeout = Duration::from_secs(1); // virtual time
    let stream = tokio::io::join(RewriteAuthority::new(chunks), tokio::io::sink());
    let mut server = h2::server::handshake(stream).await.unwrap();
    let mut requests = Vec::new();
    while requests.len() < request_count {
        match tokio::time::timeout(timeout, server.accept()).await {
            Ok(Some(Ok((request, _respond)))) => requests.push(decode(&request)),
            Ok(Some(Err(_)) | None) | Err(_) => break,
        }
    }
    requests
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn the_server_decodes_what_the_client_sent(
        traffic in traffic(),
        chunk_sizes in proptest::collection::vec(1_usize..600, 1..5),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let expected: Vec<_> = traffic.iter().map(expected).collect();
        let decoded = runtime.block_on(decode_with_h2(encode_requests(&traffic), &chunk_sizes, traffic.len()));
        prop_assert_eq!(decoded, expected);
    }
}
