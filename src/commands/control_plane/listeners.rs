//! Finds the TCP addresses at which a process listens.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use super::list_directory;

/// The state of a listening socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";

/// Returns the addresses of the process whose directory in `/proc` is `directory`. Only root and the
/// process's own user can see them.
pub(crate) fn addresses(directory: &Path) -> Vec<SocketAddr> {
    let descriptors = list_directory(directory.join("fd")).unwrap_or_default();
    let open: BTreeSet<_> = descriptors.iter().flat_map(fs::read_link).collect();

    let tables = ["net/tcp", "net/tcp6"].map(|name| fs::read_to_string(directory.join(name)));
    let listeners = tables.iter().flatten().flat_map(|table| table.lines()).filter_map(listener);
    let is_open = |inode: &str| open.contains(Path::new(&format!("socket:[{inode}]")));
    listeners.filter(|(_, inode)| is_open(inode)).map(|(address, _)| address).collect()
}

/// Returns the address and the inode in a line of `/proc/net/tcp` or `tcp6`, if that socket listens.
fn listener(line: &str) -> Option<(SocketAddr, &str)> {
    let fields: Vec<_> = line.split_whitespace().collect();
    let [_, local, _, LISTENING, _, _, _, _, _, inode, ..] = fields[..] else { return None };
    let (ip, port) = local.split_once(':')?;

    // The kernel prints each 32 bits of the address as a number in this machine's byte order.
    let mut bytes = Vec::new();
    for start in (0..ip.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some((SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?), inode))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_listening_addresses_include_no_closed_listener() {
        let open = TcpListener::bind("127.0.0.2:0").unwrap();
        let closed = TcpListener::bind("127.0.0.3:0").unwrap().local_addr().unwrap();
        let addresses = addresses(Path::new("/proc/self"));
        assert!(addresses.contains(&open.local_addr().unwrap()), "{addresses:?}");
        assert!(!addresses.contains(&closed), "{addresses:?}");
    }

    #[test]
    fn an_ipv6_listener_is_parsed_and_a_connection_is_not() {
        let last_word = u32::from_ne_bytes([0, 0, 0, 1]);
        let line = |state: &str| {
            format!("0: {:024}{last_word:08X}:2508 0:0 {state} 0:0 0:0 0 0 0 4711 1", 0)
        };
        assert_eq!(listener(&line(LISTENING)), Some(("[::1]:9480".parse().unwrap(), "4711")));
        assert_eq!(listener(&line("01")), None);
    }
}
