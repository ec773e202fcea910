//! The Unix socket, and gRPC as different clients send it.

mod activation;
mod http2_frames;
mod independent_client;
mod socket;
