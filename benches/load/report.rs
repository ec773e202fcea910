//! Prints the measurements as tables, and compares them with the performance goals.
//!
//! `main.rs` describes the columns, and defines terms such as *target* and *caller*.

use std::time::Duration;

use crate::cold_start::ColdCalls;
use crate::measure::Measurements;
use crate::restart_storm::StormResult;
use crate::target::{Method, Target};

/// The performance goals and the measured values.
#[derive(Default)]
pub(crate) struct Goals(Vec<Goal>);

/// An upper or lower limit, and the value that was measured.
struct Goal {
    name: String,
    measured: f64,
    limit: f64,
    unit: &'static str,
    bound: Bound,
}

/// Whether the limit of a [`Goal`] is a lower or an upper limit.
enum Bound {
    Minimum,
    Maximum,
}

/// Prints the table heading for [`print_rows`].
pub(crate) fn print_heading() {
    println!(
        "\n{:7} {:>7} {:9}| {:>8} {:>6} | {:>8} {:>6} | {:>8} {:>6} | {:>6} | {:>7} {:>6} {:>7} {:>5} \
         | {:>8}",
        "method",
        "callers",
        "target",
        "calls/s",
        "ratio",
        "p50 ms",
        "ratio",
        "p99 ms",
        "ratio",
        "failed",
        "callers",
        "daemon",
        "OpenBao",
        "CPU",
        "batch"
    );
}

/// Prints one line for each target, with ratios relative to the first target.
pub(crate) fn print_rows(
    method: Method,
    callers: usize,
    targets: &[Target],
    results: &[Measurements],
) {
    let reference = &results[0];
    for (target, result) in targets.iter().zip(results) {
        let ratio = |value, reference| format_ratio(value, reference, target.is_direct());
        let micros_per_call = |seconds: f64| seconds * 1e6 / result.latencies.len() as f64;
        let calls_per_request = if result.usage.requests > 0.0 {
            format!("{:.1}", result.usage.batched_calls / result.usage.requests)
        } else {
            String::new()
        };
        println!(
            "{:7} {callers:>7} {:9}| {:>8.0} {:>6} | {:>8.2} {:>6} | {:>8.2} {:>6} | {:>6} | {:>7.0} {:>6.0} \
             {:>7.0} {:>4.0}% | {:>8}",
            format!("{method:?}"),
            target.name,
            result.throughput(),
            ratio(result.throughput(), reference.throughput()),
            result.latency_ms(0.5),
            ratio(result.latency_ms(0.5), reference.latency_ms(0.5)),
            result.latency_ms(0.99),
            ratio(result.latency_ms(0.99), reference.latency_ms(0.99)),
            result.failed,
            micros_per_call(result.usage.load_generator_cpu),
            micros_per_call(result.usage.daemon_cpu),
            micros_per_call(result.usage.openbao_cpu),
            result.usage.cpu_utilization(result.elapsed.as_secs_f64()) * 100.0,
            calls_per_request,
        );
    }
    for (target, result) in targets.iter().zip(results) {
        print_first_failure(target.name, result.first_failure.as_deref());
    }
}

/// Prints the results of `storm` or `restart`, one line for each target.
pub(crate) fn print_storm(objects: usize, targets: &[Target], results: &[StormResult]) {
    let reference = results[0].elapsed.as_secs_f64();
    for (target, result) in targets.iter().zip(results) {
        let elapsed = result.elapsed.as_secs_f64();
        let rate = objects as f64 / elapsed;
        let ratio = format_ratio(elapsed, reference, target.is_direct());
        println!(
            "{:24} | {elapsed:>8.2} s | {rate:>8.0} objects/s | ratio {ratio:>6} | failed {}",
            target.name, result.failed
        );
        print_first_failure(target.name, result.first_failure.as_deref());
    }
}

/// Prints the latencies of the first calls from new clients and to new daemons.
pub(crate) fn print_cold_calls(results: &[ColdCalls; 2]) {
    let [direct, _] = results;
    for result in results {
        let is_direct = std::ptr::eq(result, direct);
        let ratio = |value, reference| format_ratio(value, reference, is_direct);
        let first = result.first.latency_ms(0.5);
        let early = result.early.latency_ms(0.5);
        println!(
            "Cold    {:>7} {:9}| first call p50 {first:>7.2} ms {:>6} | first 20 p50 {early:>7.2} ms \
             {:>6} | slowest {:>7.2} ms",
            result.callers,
            result.name,
            ratio(first, direct.first.latency_ms(0.5)),
            ratio(early, direct.early.latency_ms(0.5)),
            result.early.latency_ms(1.0),
        );
    }
}

/// Formats `value / reference`. The cell stays empty for the direct target, which is the reference.
fn format_ratio(value: f64, reference: f64, is_direct: bool) -> String {
    if is_direct { String::new() } else { format!("{:.2}", value / reference) }
}

fn print_first_failure(target: &str, reason: Option<&str>) {
    if let Some(reason) = reason {
        println!("        {target}: first failure: {reason}");
    }
}

/// Converts a duration to milliseconds.
pub(crate) fn to_millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}

// === impl Goals ===

impl Goals {
    /// Adds a goal with an upper limit.
    pub(crate) fn add_maximum(
        &mut self,
        name: &str,
        measured: f64,
        limit: f64,
        unit: &'static str,
    ) {
        let name = name.to_owned();
        self.0.push(Goal { name, measured, limit, unit, bound: Bound::Maximum });
    }

    /// Adds a goal with a lower limit.
    pub(crate) fn add_minimum(
        &mut self,
        name: &str,
        measured: f64,
        limit: f64,
        unit: &'static str,
    ) {
        let name = name.to_owned();
        self.0.push(Goal { name, measured, limit, unit, bound: Bound::Minimum });
    }

    /// Adds the Decrypt goals that apply to this number of `callers`.
    pub(crate) fn add_decrypt_goals(
        &mut self,
        callers: usize,
        targets: &[Target],
        results: &[Measurements],
    ) {
        let direct = &results[0];
        let proxies =
            targets.iter().zip(results).filter(|(target, _)| target.name.starts_with("proxy"));
        for (target, proxy) in proxies {
            let name = target.name;
            if callers == 1 {
                let p50 = proxy.latency_ms(0.5) / direct.latency_ms(0.5);
                self.add_maximum(&format!("decrypt p50, 1 caller, {name} / direct"), p50, 1.30, "");
            }
            let minimum_speedups = [(16, 3.0), (64, 8.0), (256, 10.0)];
            if let Some((_, minimum)) =
                minimum_speedups.into_iter().find(|(count, _)| *count == callers)
            {
                let goal = format!("decrypts per second, {callers} callers, {name} / direct");
                self.add_minimum(&goal, proxy.throughput() / direct.throughput(), minimum, "");
            }
            if callers == 64 {
                let p99 = proxy.latency_ms(0.99) / direct.latency_ms(0.99);
                self.add_maximum(
                    &format!("decrypt p99, 64 callers, {name} / direct"),
                    p99,
                    0.2,
                    "",
                );
            }
        }
    }

    /// Prints the goals. A missed goal is not an error, because the measurements depend on the
    /// machine.
    pub(crate) fn print(&self) {
        println!("\n{:52} | {:>10} | {:>10} |", "goal", "limit", "measured");
        for Goal { name, measured, limit, unit, bound } in &self.0 {
            let (sign, is_met) = match bound {
                Bound::Minimum => (">=", measured >= limit),
                Bound::Maximum => ("<=", measured <= limit),
            };
            let verdict = if is_met { "met" } else { "missed" };
            let limit = format!("{sign} {limit}{unit}");
            let measured = format!("{measured:.2}{unit}");
            println!("{name:52} | {limit:>10} | {measured:>10} | {verdict}");
        }
    }
}
