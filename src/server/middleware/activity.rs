//! Middleware that tracks when kube-apiserver last used the daemon, so that the `status` command
//! can report a daemon that receives no calls.

use std::sync::atomic::{AtomicI64, Ordering};

use http::Request;
use tonic::body::Body;

use super::Method;
use crate::clock::node_time;

/// The time of the last Status, Encrypt or Decrypt call, in seconds since the Unix epoch.
static LAST_CALL: AtomicI64 = AtomicI64::new(0);

/// Records the time of `request`, and returns the request unchanged.
pub(super) fn update_last_call_time(request: Request<Body>) -> Request<Body> {
    let method = Method::from_path(request.uri().path());
    if matches!(method.name, "Status" | "Encrypt" | "Decrypt") {
        LAST_CALL.store(node_time().0, Ordering::Relaxed);
    }
    request
}

/// Returns the number of seconds since the last Status, Encrypt or Decrypt call. If no such call
/// has arrived yet, returns the number of seconds since the Unix epoch.
pub fn seconds_since_last_call() -> u64 {
    u64::try_from(node_time().0 - LAST_CALL.load(Ordering::Relaxed)).unwrap_or_default()
}
