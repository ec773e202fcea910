//! Tests with real kube-apiservers. Each test runs in its own network namespace; see [`lab::with_kubernetes`].

mod credentials;
mod decrypt_script;
mod demo;
mod load;
mod migration;
mod progress;
mod promotion;
mod reencrypt;
mod robustness;
mod rollout;
mod slow_vault;
mod troubleshooting;
mod verdicts;
mod versions;

/// Makes a file look as if it was last changed `age` ago.
fn backdate(path: &std::path::Path, age: std::time::Duration) -> lab::Result {
    let file = std::fs::File::open(path)?;
    Ok(file.set_modified(file.metadata()?.modified()? - age)?)
}
