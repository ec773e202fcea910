//! The command-line options of the benchmark. `main.rs` describes its parts, such as `storm`, and
//! defines terms such as *caller* and *lister*.

use std::path::PathBuf;

use lab::{Result, fail};

use crate::target::Method;

/// The parsed and validated options.
pub(crate) struct Options {
    /// How long to measure each target, for each method and number of callers.
    pub(crate) seconds: f64,
    /// The concurrency levels to measure, each given as a number of callers.
    pub(crate) callers: Vec<usize>,
    /// The methods to measure.
    pub(crate) methods: Vec<Method>,
    /// The number of objects in `storm` and `restart`.
    pub(crate) storm_objects: usize,
    /// The number of listers in `storm`.
    pub(crate) listers: usize,
    /// The number of daemons that the `cold` part starts.
    pub(crate) cold_starts: usize,
    /// The socket of another plugin to compare with.
    pub(crate) baseline: Option<PathBuf>,
    /// The daemon binary to measure. If it is not set, the benchmark builds one.
    pub(crate) daemon: Option<PathBuf>,
    /// The parts to run.
    pub(crate) parts: Vec<Part>,
}

/// A part of the benchmark, for `--only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Load,
    Storm,
    Restart,
    Status,
    Traces,
    Cold,
    Memory,
}

const PARTS: [(&str, Part); 7] = [
    ("load", Part::Load),
    ("storm", Part::Storm),
    ("restart", Part::Restart),
    ("status", Part::Status),
    ("traces", Part::Traces),
    ("cold", Part::Cold),
    ("memory", Part::Memory),
];

const USAGE: &str = "--quick, --seconds N, --callers 1,16, --verbs decrypt,encrypt, \
                     --storm N, --listers N, \
                     --baseline SOCKET, --daemon FILE, \
                     --only load,storm,restart,status,traces,cold,memory";

// === impl Options ===

impl Options {
    /// Parses the arguments of this process.
    pub(crate) fn from_arguments() -> Result<Self> {
        Self::parse(std::env::args().skip(1).collect())
    }

    fn parse(arguments: Vec<String>) -> Result<Self> {
        let is_quick = arguments.iter().any(|argument| argument == "--quick");
        let mut options = if is_quick { Self::quick() } else { Self::full() };
        let mut remaining = arguments.into_iter();
        while let Some(argument) = remaining.next() {
            let mut value = || match remaining.next() {
                Some(value) => Ok(value),
                None => Err(lab::Error::new(format!("{argument} requires a value"))),
            };
            match argument.as_str() {
                // Cargo passes `--bench` to every benchmark.
                "--bench" | "--quick" => {}
                "--seconds" => options.seconds = value()?.parse()?,
                "--callers" => options.callers = parse_list(&value()?, |item| Ok(item.parse()?))?,
                "--verbs" => options.methods = parse_list(&value()?, Method::parse)?,
                "--storm" => options.storm_objects = value()?.parse()?,
                "--listers" => options.listers = value()?.parse()?,
                "--baseline" => options.baseline = Some(value()?.into()),
                "--daemon" => options.daemon = Some(value()?.into()),
                "--only" => options.parts = parse_list(&value()?, Part::parse)?,
                _ => fail!("unknown option {argument}; the options are {USAGE}"),
            }
        }
        options.validate()?;
        Ok(options)
    }

    /// The defaults without `--quick`.
    fn full() -> Self {
        Self {
            seconds: 4.0,
            callers: vec![1, 4, 16, 64, 256, 1024],
            methods: vec![Method::Decrypt, Method::Encrypt],
            storm_objects: 10_000,
            listers: 8,
            cold_starts: 10,
            baseline: None,
            daemon: None,
            parts: PARTS.iter().map(|(_, part)| *part).collect(),
        }
    }

    /// The defaults with `--quick`.
    fn quick() -> Self {
        let callers = vec![1, 16, 64, 256];
        Self { seconds: 0.6, callers, storm_objects: 2_000, cold_starts: 3, ..Self::full() }
    }

    fn validate(&self) -> Result {
        if !(0.5..=600.0).contains(&self.seconds) {
            fail!("--seconds must be between 0.5 and 600");
        }
        if self.callers.is_empty() || !self.callers.iter().all(|count| (1..=1024).contains(count)) {
            fail!("--callers must be a comma-separated list of numbers between 1 and 1024");
        }
        if !(1..=100_000).contains(&self.storm_objects) || !(1..=256).contains(&self.listers) {
            fail!("--storm must be between 1 and 100000, and --listers between 1 and 256");
        }
        Ok(())
    }

    /// Whether `part` is selected.
    pub(crate) fn includes(&self, part: Part) -> bool {
        self.parts.contains(&part)
    }
}

// === impl Part ===

impl Part {
    fn parse(argument: &str) -> Result<Self> {
        match PARTS.iter().find(|(name, _)| *name == argument) {
            Some((_, part)) => Ok(*part),
            None => fail!("--only {argument}: unknown part; the options are {USAGE}"),
        }
    }
}

/// Parses a comma-separated list.
fn parse_list<T>(list: &str, parse_item: impl Fn(&str) -> Result<T>) -> Result<Vec<T>> {
    list.split(',').map(parse_item).collect()
}
