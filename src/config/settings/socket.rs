//! Settings for the Unix socket that kube-apiserver connects to.

use std::path::PathBuf;

use crate::config::merged::Field;
use crate::config::report::{Report, WORLD_WRITE, printable};

/// The path, ownership and permissions of the socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketSettings {
    pub path: PathBuf,
    /// Permission bits of the socket file.
    pub mode: u32,
    /// The owner of the socket file, by name or number.
    pub owner: Option<String>,
    /// The group of the socket file, by name or number.
    pub group: Option<String>,
    /// Whether the socket is allowed to be in a world-writable directory.
    pub shared_directory: bool,
}

/// The maximum length of a socket path. `sockaddr_un.sun_path` holds 108 bytes, including the NUL
/// terminator.
const MAX_SUN_PATH: usize = 107;

/// Parses a socket path, which may start with `unix://` as in an EncryptionConfiguration.
///
/// # Errors
/// If `text` is not the path of a socket file. The error explains how to correct the path.
pub fn socket_path(text: &str) -> Result<PathBuf, &'static str> {
    let path = match text.strip_prefix("unix:") {
        Some(rest) => rest.strip_prefix("//").unwrap_or(rest),
        None => text,
    };
    if path.trim_start_matches('/').starts_with('@') {
        Err("abstract sockets have no permissions; use a file path")
    } else if path.is_empty() || path.contains("://") || path.contains('\0') {
        Err("use a path such as /run/vault-kms-proxy/kms.sock")
    } else {
        Ok(PathBuf::from(path))
    }
}

/// Reads the `socket` mapping.
pub(super) fn read_socket(report: &mut Report<'_>, root: &Field<'_>) -> SocketSettings {
    let get_string = |path| root.get_str(path).map(str::to_owned);
    SocketSettings {
        path: read_path(report, root),
        mode: read_mode(report, root),
        owner: get_string("socket.owner"),
        group: get_string("socket.group"),
        shared_directory: report.read_boolean(root, "socket.sharedDirectory"),
    }
}

fn read_path(report: &mut Report<'_>, root: &Field<'_>) -> PathBuf {
    const KEY: &str = "socket.path";
    let text = root.get_str(KEY).unwrap_or_default();
    let quoted = printable(text);
    let path = match socket_path(text) {
        Ok(path) => path,
        Err(advice) => {
            report.error(KEY, format!("`{quoted}` is not a Unix socket path"), advice);
            return PathBuf::new();
        }
    };

    let path_text = path.display().to_string();
    if path_text.len() > MAX_SUN_PATH {
        report.error(
            KEY,
            format!("the path is {} bytes, but the limit is {MAX_SUN_PATH}", path_text.len()),
            "use a shorter path, such as /run/vault-kms-proxy/kms.sock",
        );
    } else if path_text.ends_with('/') || path_text.ends_with("/..") {
        let advice = "add the name of the socket, such as kms.sock";
        report.error(KEY, format!("`{quoted}` is a directory"), advice);
    } else if path.is_relative() {
        report.error_if_native_format(
            KEY,
            format!("`{quoted}` is a relative path"),
            "use the same absolute path as in the EncryptionConfiguration",
        );
    }
    path
}

/// Reads an octal file mode, such as `660`, `0660` or `0o660`.
fn read_mode(report: &mut Report<'_>, root: &Field<'_>) -> u32 {
    const KEY: &str = "socket.mode";
    let text = root.get_str(KEY).unwrap_or_default();
    let digits = text.strip_prefix("0o").unwrap_or(text);
    let is_octal =
        (3..=4).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_digit());
    let mode = u32::from_str_radix(digits, 8).ok().filter(|mode| is_octal && *mode <= 0o777);
    let Some(mode) = mode else {
        let message = format!("`{}` is not a file mode", printable(text));
        report.error(KEY, message, "use three or four octal digits, such as \"0660\"");
        return 0;
    };
    if mode & WORLD_WRITE != 0 {
        report.error(
            KEY,
            format!("with mode {mode:04o}, any user on this machine can decrypt every Secret"),
            "use \"0660\", and set socket.group to kube-apiserver's group",
        );
    }
    mode
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_socket_path_with_or_without_a_scheme() {
        for text in ["/run/k.sock", "unix:///run/k.sock", "unix:/run/k.sock"] {
            assert_eq!(socket_path(text), Ok("/run/k.sock".into()), "{text}");
        }
        for text in ["", "unix://", "@kms", "unix:@kms", "unix:///@kms"] {
            assert!(socket_path(text).is_err(), "{text}");
        }
    }
}
