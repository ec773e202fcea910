//! Free ports on loopback.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::Ipv4Addr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

use tokio::net::TcpSocket;

use crate::{Error, Result};

// Below Linux's range for outgoing connections (32768 and up), so that a stopped node keeps its
// port until it is restarted.
const FIRST: u16 = 16_000;
const COUNT: u16 = 16_000;

static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| {
    let random = RandomState::new().build_hasher().finish();
    AtomicU16::new((random % u64::from(COUNT)) as u16 & !1)
});

/// Returns a free port of 127.0.0.1. Within one process, ports repeat only after all were used. Two
/// processes can get the same port, so callers retry if a server finds it in use.
pub fn free_port() -> Result<u16> {
    for _ in 0..COUNT {
        // OpenBao also uses the next port.
        let port = FIRST + NEXT.fetch_add(2, Ordering::Relaxed) % COUNT;
        // Do not listen: a process that starts at this moment would inherit the socket, and hold
        // the port until it executes its program.
        let probe = TcpSocket::new_v4()?;
        probe.set_reuseaddr(true)?;
        if probe.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok() {
            return Ok(port);
        }
    }
    Err(Error::new("no free port on 127.0.0.1 between 16000 and 31999"))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_concurrently_spawned_process_does_not_hold_the_port() -> Result {
        std::thread::scope(|scope| {
            let starter = scope.spawn(|| {
                for _ in 0..1_000 {
                    Command::new("true").status()?;
                }
                Ok(())
            });
            while !starter.is_finished() {
                let port = free_port()?;
                let _server = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
            }
            starter.join().expect("no panic")
        })
    }
}
