//! The faults that [`super::table`] lists.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Allowed, Group, HIGH_CONCURRENCY_CALLERS, KEY, RecoveryFrom, Route, Row, Stage, Step, Victim,
    WithVault,
};
use crate::{Authority, FaultProxy, Gate, Node, Result};

/// Faults in Vault nodes, to which the daemon connects directly.
pub(super) fn nodes() -> Vec<Row> {
    let row = |name, victim, inject| Row::new(name, Group::Nodes, victim, inject);
    vec![
        Row {
            recovery: RecoveryFrom::Election,
            with_vault: WithVault::Outage,
            ..row("kill -9 of the leader", Victim::Leader, |stage| {
                Box::pin(async {
                    stage.victim()?.kill();
                    Ok(())
                })
            })
        },
        row("kill -9 of a standby", Victim::Standby, |stage| {
            Box::pin(async {
                stage.victim()?.kill();
                Ok(())
            })
        }),
        Row {
            with_vault: WithVault::Outage,
            ..row("SIGTERM to the leader", Victim::Leader, |stage| {
                Box::pin(async { stage.victim()?.terminate().await })
            })
        },
        Row {
            with_vault: WithVault::Outage,
            ..row("step-down of the leader", Victim::Leader, |stage| {
                Box::pin(async { stage.victim()?.step_down().await })
            })
        },
        Row {
            // OpenBao hangs until it has finished sealing, which can take two seconds. Until then,
            // v2 Encrypt waits 250 ms for it, as it does for a frozen leader.
            hanging: 1,
            recovery: RecoveryFrom::Injected,
            with_vault: WithVault::Outage,
            ..row("the leader is sealed", Victim::Leader, |stage| {
                Box::pin(async { stage.victim()?.seal().await })
            })
        },
        Row {
            hanging: 1,
            recovery: RecoveryFrom::Undo, // v2 Encrypt waits 250 ms for the leader meanwhile
            with_vault: WithVault::Outage,
            ..row("SIGSTOP of the leader", Victim::Leader, |stage| {
                Box::pin(async { stage.victim()?.freeze() })
            })
        },
        Row {
            hanging: 1,
            with_vault: WithVault::Election,
            ..row("SIGSTOP of a standby", Victim::Standby, |stage| {
                Box::pin(async { stage.victim()?.freeze() })
            })
        },
        Row {
            hanging: 2,
            recovery: RecoveryFrom::Undo,
            with_vault: WithVault::Outage,
            ..row("SIGSTOP of two nodes", Victim::Leader, |stage| {
                Box::pin(async {
                    stage.cluster().standby().await?.freeze()?;
                    stage.victim()?.freeze()
                })
            })
        },
        Row {
            recovery: RecoveryFrom::Injected,
            ..row("rolling restart of all three", Victim::Nobody, |stage| {
                Box::pin(async {
                    let cluster = stage.cluster();
                    for node in cluster.nodes() {
                        node.terminate().await?;
                        node.start().await?;
                        cluster.heal().await?;
                    }
                    Ok(())
                })
            })
        },
    ]
}

/// Network faults: each node is behind a fault proxy.
pub(super) fn network() -> Vec<Row> {
    let row = |name, victim, inject: Step| Row {
        route: Route::Proxied,
        ..Row::new(name, Group::Network, victim, inject)
    };
    vec![
        Row {
            hanging: 1,
            recovery: RecoveryFrom::Undo, // as for SIGSTOP, if it is the leader's address
            ..row("one address is a blackhole", Victim::InUse, |stage| {
                Box::pin(async {
                    let proxy = stage.proxy()?;
                    proxy.blackhole();
                    proxy.gate(Gate::Unreachable).await
                })
            })
        },
        Row {
            hanging: 1,
            recovery: RecoveryFrom::Undo, // as for SIGSTOP, if it is the leader's address
            ..row("one address answers 1 s late", Victim::InUse, |stage| {
                Box::pin(async {
                    stage.proxy()?.delay(Duration::from_secs(1));
                    Ok(())
                })
            })
        },
        Row {
            // All nodes are slow, so hedged requests do not help. At most three calls send them at
            // the same time.
            max_requests_per_call: 3.0,
            recovery: RecoveryFrom::Undo,
            ..row("all answer 600 ms late", Victim::Nobody, |stage| {
                Box::pin(async {
                    for proxy in stage.proxies() {
                        proxy.delay(Duration::from_millis(600));
                    }
                    Ok(())
                })
            })
        },
        row("one address resets during answers", Victim::InUse, |stage| {
            Box::pin(async {
                // Enough for a TLS handshake and one or two responses.
                stage.proxy()?.reset_after_response_bytes(4000);
                Ok(())
            })
        }),
    ]
}

/// Changes to tokens, certificates and keys.
pub(super) fn trust() -> Vec<Row> {
    let row = |name, victim, inject| Row::new(name, Group::Trust, victim, inject);
    vec![
        Row {
            route: Route::Proxied,
            undo: |stage| {
                Box::pin(async {
                    let cluster = stage.cluster();
                    cluster.replace_certificate_of(stage.victim()?, cluster.ca()).await?;
                    stage.heal().await
                })
            },
            ..row("one node has a wrong certificate", Victim::InUse, |stage| {
                Box::pin(async {
                    let wrong = Authority::new("wrong")?;
                    stage.cluster().replace_certificate_of(stage.victim()?, &wrong).await?;
                    // Existing connections still use the good certificate, so reset them.
                    let proxy = stage.proxy()?;
                    proxy.gate(Gate::Reset).await?;
                    proxy.gate(Gate::Open).await
                })
            })
        },
        row("the token is revoked, twice", Victim::Nobody, |stage| {
            Box::pin(async {
                for _ in 0..2 {
                    stage.cluster().admin().revoke_prefix("auth/approle/login").await?;
                    sleep(stage.phases().fault / 2).await;
                }
                Ok(())
            })
        }),
        Row {
            undo: |stage| {
                Box::pin(async {
                    // Change back to the old authority in the same way. This must not cause errors
                    // either.
                    let old = stage.cluster().ca();
                    stage.trust(&format!("{}{}", old.pem(), stage.trusted()?)).await?;
                    change_certificates(stage, old).await?;
                    stage.trust(old.pem()).await?;
                    stage.heal().await
                })
            },
            ..row("the authority changes, with overlap", Victim::Nobody, |stage| {
                Box::pin(async {
                    let old = stage.cluster().ca();
                    let new = Authority::new("next")?;
                    stage.trust(&format!("{}{}", old.pem(), new.pem())).await?;
                    change_certificates(stage, &new).await?;
                    stage.trust(new.pem()).await
                })
            })
        },
        row("the key gets a version each second", Victim::Nobody, |stage| {
            Box::pin(async {
                let end = Instant::now() + stage.phases().fault;
                let mut next = Instant::now();
                while next < end {
                    stage.cluster().admin().rotate(KEY).await?;
                    next += Duration::from_secs(1);
                    sleep_until(next).await;
                }
                Ok(())
            })
        }),
    ]
}

/// Replaces the certificates of all nodes, and waits until they present them.
async fn change_certificates(stage: &Stage, authority: &Authority) -> Result {
    stage.cluster().replace_certificate(&authority.server()?)?;
    for node in stage.cluster().nodes() {
        node.wait_trusted_by(authority).await?;
    }
    Ok(())
}

/// Outages: no node can respond for some time.
pub(super) fn outage() -> Vec<Row> {
    let row = |name, victim, inject| Row::new(name, Group::Outage, victim, inject).as_outage();
    vec![
        row("kill -9 of all three, and back", Victim::Nobody, |stage| {
            Box::pin(async {
                stage.cluster().nodes().iter().for_each(Node::kill);
                Ok(())
            })
        }),
        Row {
            route: Route::Proxied,
            ..row("all three are blackholes, and back", Victim::Nobody, |stage| {
                Box::pin(async {
                    for proxy in stage.proxies() {
                        proxy.blackhole();
                    }
                    Ok(())
                })
            })
        },
        Row {
            standbys_serve: false,
            ..row("leader killed, standbys forward", Victim::Leader, |stage| {
                Box::pin(async {
                    stage.victim()?.kill();
                    Ok(())
                })
            })
        },
    ]
}

/// A load balancer hides the nodes, or a firewall blocks health checks.
pub(super) fn load_balancer() -> Vec<Row> {
    let row = |name, route, victim, inject: Step| Row {
        route,
        with_vault: WithVault::Outage,
        ..Row::new(name, Group::LoadBalancer, victim, inject)
    };
    vec![
        Row {
            // The load balancer does not notice the fault, and sends every third request to the
            // killed node.
            max_requests_per_call: 3.0,
            recovery: RecoveryFrom::Undo,
            ..row(
                "leader killed behind a load balancer",
                Route::LoadBalancer,
                Victim::Nobody,
                |stage| {
                    Box::pin(async {
                        stage.cluster().leader().await?.kill();
                        Ok(())
                    })
                },
            )
        },
        Row {
            recovery: RecoveryFrom::Election,
            ..row("leader killed, sys/health blocked", Route::NoHealth, Victim::Leader, |stage| {
                Box::pin(async {
                    stage.victim()?.kill();
                    Ok(())
                })
            })
        },
    ]
}

/// The open connections through a load balancer go silent, while new connections work.
pub(super) fn silent_connections() -> Vec<Row> {
    let row = |name, addresses, inject: Step| Row {
        route: Route::TcpLoadBalancer(addresses),
        ..Row::new(name, Group::LoadBalancer, Victim::Nobody, inject)
    };
    let silence: Step = |stage| {
        Box::pin(async {
            stage.proxies().iter().for_each(FaultProxy::silence_open_connections);
            Ok(())
        })
    };
    vec![
        // More callers could use up the silent connections, so that no hedge would get one.
        Row { callers: 2, ..row("silent connections, one address", 1, silence) },
        row("silent connections, two addresses", 2, silence),
        row("silent connections, three addresses", 3, silence),
        row("silent connections, 0.4 s of refusal", 1, |stage| {
            Box::pin(async {
                let proxy = &stage.proxies()[0];
                proxy.silence_open_connections();
                proxy.refuse().await?;
                sleep(Duration::from_millis(400)).await;
                proxy.heal().await
            })
        }),
    ]
}

/// Many callers at the same time.
pub(super) fn high_concurrency() -> Vec<Row> {
    let row = |name, inject: Step| Row {
        callers: HIGH_CONCURRENCY_CALLERS,
        recovery: RecoveryFrom::Undo,
        max_requests_per_call: 3.0,
        ..Row::new(name, Group::HighConcurrency, Victim::Nobody, inject)
    };
    vec![
        Row {
            recovery: RecoveryFrom::Return, // batches stay rejected, so calls stay slower
            ..row("256 callers, batches are rejected", |stage| {
                Box::pin(async { stage.reject_batches().await })
            })
        },
        Row {
            route: Route::Proxied,
            ..row("256 callers, all answer 600 ms late", |stage| {
                Box::pin(async {
                    for proxy in stage.proxies() {
                        proxy.delay(Duration::from_millis(600));
                    }
                    Ok(())
                })
            })
        },
        Row {
            allowed: Allowed::Unavailable,
            recovery: RecoveryFrom::Return,
            max_requests_per_second: 20.0,
            ..row("256 callers, kill -9 of all three", |stage| {
                Box::pin(async {
                    stage.cluster().nodes().iter().for_each(Node::kill);
                    Ok(())
                })
            })
        },
    ]
}
