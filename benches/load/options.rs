//! The command-line options of the benchmark. `main.rs` defines terms such as *caller*.

use std::path::PathBuf;

use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum, value_parser};

/// The largest value of `--callers`.
pub(crate) const MAX_CALLERS: usize = 1_024;

/// Compare the daemon, with and without outage protection, with direct requests to OpenBao.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo bench --bench load --")]
pub(crate) struct Options {
    /// Run only these parts [default: all parts].
    #[arg(long, value_name = "PART,...", value_delimiter = ',')]
    only: Vec<Part>,
    /// Measure this binary instead of building one with Cargo.
    #[arg(long, value_name = "FILE")]
    pub(crate) daemon: Option<PathBuf>,
    /// Write the results of the `load` part to this file, as an SVG chart.
    #[arg(long, value_name = "FILE")]
    pub(crate) chart: Option<PathBuf>,
    /// The duration of each measurement in the `load` and `traces` parts.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
    pub(crate) seconds: u32,
    /// The numbers of concurrent callers in the `load` part.
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,4,16,64,256")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=MAX_CALLERS as u64))]
    pub(crate) callers: Vec<usize>,
    /// The number of objects in the `restart` part.
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub(crate) objects: usize,
    /// The duration of the `sizing` part. Use a multiple of 5, because the daemon sends some
    /// requests only every five minutes.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..))]
    pub(crate) minutes: u32,
    /// Passed by `cargo bench`.
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

/// A part of the benchmark, for `--only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Throughput and latency with KMS v2.
    Load,
    /// A restart of kube-apiserver with KMS v1, which decrypts every object once.
    Restart,
    /// The cost of tracing every call.
    Traces,
    /// The CPU time, memory and requests of a daemon in normal operation with KMS v2.
    Sizing,
}

// === impl Options ===

impl Options {
    /// Whether to run `part`. Without `--only`, all parts run.
    pub(crate) fn includes(&self, part: Part) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }
}
