//! The `vault-kms-proxy` binary. See `cli` for the subcommands.

use std::process::ExitCode;

use vault_kms_proxy::cli;

/// Zeroes memory before freeing it, because h2, hyper and rustls copy plaintexts and tokens into
/// their own buffers. mimalloc is faster than the system allocator for the many small allocations
/// that a request makes.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<mimalloc::MiMalloc> =
    zeroizing_alloc::ZeroAlloc(mimalloc::MiMalloc);

fn main() -> ExitCode {
    cli::run(std::env::args_os())
}
