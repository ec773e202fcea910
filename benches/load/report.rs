//! Prints the measurements as tables.
//!
//! `main.rs` describes the columns, and defines terms such as *target* and *caller*.

use crate::measure::Measurements;
use crate::restart_storm::StormResult;
use crate::target::{Method, Target};

/// Prints the table heading for [`print_rows`].
pub(crate) fn print_heading() {
    println!(
        "method  callers {:32} |  calls/s  ratio |   p50 ms   p99 ms | failed | \
         generator daemon OpenBao  CPU | requests",
        "target"
    );
}

/// Prints one line for each target, with its throughput relative to the first target.
pub(crate) fn print_rows(
    method: Method,
    callers: usize,
    targets: &[Target],
    results: &[Measurements],
) {
    for (target, result) in targets.iter().zip(results) {
        let calls = result.latencies.len() as f64;
        let micros_per_call = |seconds: f64| seconds * 1e6 / calls;
        println!(
            "{method:?} {callers:>7} {:32} | {:>8.0} {:>6.2} | {:>8.2} {:>8.2} | {:>6} | \
             {:>9.0} {:>6.0} {:>7.0} {:>3.0}% | {:>8.3}",
            target.name,
            result.throughput(),
            result.throughput() / results[0].throughput(),
            result.latency_ms(0.5),
            result.latency_ms(0.99),
            result.failed,
            micros_per_call(result.usage.load_generator_cpu),
            micros_per_call(result.usage.daemon_cpu),
            micros_per_call(result.usage.openbao_cpu),
            result.usage.cpu_utilization(result.elapsed.as_secs_f64()) * 100.0,
            result.usage.requests / calls,
        );
        print_first_failure(result.first_failure.as_deref());
    }
}

/// Prints the results of the `restart` part, one line for each target.
pub(crate) fn print_storm(targets: &[Target], results: &[StormResult]) {
    for (target, result) in targets.iter().zip(results) {
        let seconds = result.elapsed.as_secs_f64();
        println!("{:32} | {seconds:>8.2} s | failed {}", target.name, result.failed);
        print_first_failure(result.first_failure.as_deref());
    }
}

fn print_first_failure(reason: Option<&str>) {
    if let Some(reason) = reason {
        println!("        first failure: {reason}");
    }
}
