//! A TCP proxy on loopback that injects network faults.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::connection::{Direction, connection};
use crate::{Context, Result, eventually};

mod connection;

/// A fault proxy between the daemon and a node. It stops when dropped. Every change takes effect
/// immediately, including on open connections.
#[derive(Debug)]
pub struct FaultProxy {
    address: SocketAddr,
    plan: watch::Sender<Plan>,
    counters: Arc<Counters>,
    _task: JoinSet<()>,
}

/// How connections are handled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Gate {
    /// Connections are accepted and forwarded to the node.
    #[default]
    Open,
    /// The listener is closed: new connections are refused, open ones are reset.
    Refuse,
    /// New connections are accepted and reset immediately; open ones are reset.
    Reset,
    /// Connection attempts time out, as with a host that is down. Open connections continue.
    Unreachable,
}

/// How the data of one direction is handled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Flow {
    /// Data is forwarded.
    #[default]
    Pass,
    /// Data is forwarded after this delay.
    Delay(Duration),
    /// Like [`Self::Delay`], but the first data, which is Vault's part of the TLS handshake, is
    /// forwarded at once. Vault closes a connection whose handshake takes ten seconds.
    DelayAfterHandshake(Duration),
    /// Data is discarded, and the connection stays open.
    Blackhole,
    /// Each connection is reset after this many more bytes.
    CutAfter(usize),
}

#[derive(Debug, Clone, Copy, Default)]
struct Plan {
    gate: Gate,
    to_node: Flow,
    to_client: Flow,
    // How long an accepted connection waits before it is forwarded to the node.
    connection_delay: Duration,
    // Incremented by every change, so that connections restart their byte count.
    change: u64,
    // Incremented to silence the connections that are open at that moment.
    silences: u64,
    // Incremented to reset the connections that are open at that moment. A connection sees only the
    // latest plan, so it could miss a gate that is opened again at once.
    resets: u64,
    // Replaces the target that the proxy was started with.
    new_target: Option<SocketAddr>,
}

#[derive(Debug, Default)]
struct Counters {
    accepted: AtomicUsize,
    ready: AtomicUsize,
}

// === impl FaultProxy ===

impl FaultProxy {
    /// Starts a proxy in front of `target` (`127.0.0.1:8200`, with or without a scheme).
    pub async fn start(target: &str) -> Result<Self> {
        Self::start_at((Ipv4Addr::LOCALHOST, crate::free_port()?).into(), target).await
    }

    /// Starts a proxy that listens at `address`, and uses the same IP address to connect to
    /// `target`. Every address in 127.0.0.0/8 works, so that one host name can have several
    /// addresses with the same port. Port 0 selects a free port.
    pub async fn start_at(address: SocketAddr, target: &str) -> Result<Self> {
        let target = without_scheme(target).to_owned();
        let listener = bind(address).await?;
        let address = listener.local_addr()?;
        let (plan, plan_receiver) = watch::channel(Plan::default());
        let counters = Arc::new(Counters::default());
        let mut task = JoinSet::new();
        task.spawn(accept_loop(listener, address, target, plan_receiver, Arc::clone(&counters)));
        Ok(Self { address, plan, counters, _task: task })
    }

    /// The address of the listener.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The URL of the proxy with this scheme.
    pub fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}", self.address)
    }

    /// `https://127.0.0.1:<port>`.
    pub fn https(&self) -> String {
        self.url("https")
    }

    /// The number of connections accepted so far.
    pub fn connections(&self) -> usize {
        self.counters.accepted.load(Ordering::Relaxed)
    }

    /// Sets how connections are handled, and waits until that is in effect.
    pub async fn gate(&self, gate: Gate) -> Result {
        let before = self.counters.ready.load(Ordering::SeqCst);
        self.change(|plan| {
            plan.gate = gate;
            if matches!(gate, Gate::Refuse | Gate::Reset) {
                plan.resets += 1;
            }
        });
        eventually("the fault proxy applies the new gate", Duration::from_secs(10), || async {
            Ok((self.counters.ready.load(Ordering::SeqCst) > before).then_some(()))
        })
        .await
    }

    /// Sets the fault for data that flows from the client to the node.
    fn to_node(&self, flow: Flow) {
        self.change(|plan| plan.to_node = flow);
    }

    /// Sets the fault for data that flows from the node to the client.
    fn to_client(&self, flow: Flow) {
        self.change(|plan| plan.to_client = flow);
    }

    /// Closes the listener and resets all connections.
    pub async fn refuse(&self) -> Result {
        self.gate(Gate::Refuse).await
    }

    /// Resets all connections.
    pub async fn reset(&self) -> Result {
        self.gate(Gate::Reset).await
    }

    /// Accepts connections and discards all data.
    pub fn blackhole(&self) {
        self.to_client(Flow::Blackhole);
        self.to_node(Flow::Blackhole);
    }

    /// Stops forwarding on the open connections without closing them, as a load balancer does after
    /// it has lost their state. They ignore all later changes. New connections are not affected.
    pub fn silence_open_connections(&self) {
        self.change(|plan| plan.silences += 1);
    }

    /// Delays responses.
    pub fn delay(&self, delay: Duration) {
        self.to_client(Flow::Delay(delay));
    }

    /// Makes each TLS handshake take `connection`, and each request after it take `request`.
    pub fn slow_down(&self, connection: Duration, request: Duration) {
        self.change(|plan| plan.connection_delay = connection);
        self.to_client(Flow::DelayAfterHandshake(request));
    }

    /// Resets each connection after this many more response bytes.
    pub fn reset_after_response_bytes(&self, bytes: usize) {
        self.to_client(Flow::CutAfter(bytes));
    }

    /// Resets all connections, and forwards new ones to `target`, which has the same form as in
    /// [`FaultProxy::start`]. Faults stay in effect.
    pub fn redirect(&self, target: &str) -> Result {
        let target = without_scheme(target).parse().context(target)?;
        self.change(|plan| {
            plan.new_target = Some(target);
            plan.resets += 1;
        });
        Ok(())
    }

    /// Removes all faults. Connections that have lost data are reset.
    pub async fn heal(&self) -> Result {
        self.change(|plan| {
            plan.to_node = Flow::Pass;
            plan.to_client = Flow::Pass;
            plan.connection_delay = Duration::ZERO;
        });
        self.gate(Gate::Open).await
    }

    fn change(&self, edit: impl FnOnce(&mut Plan)) {
        self.plan.send_modify(|plan| {
            edit(plan);
            plan.change += 1;
        });
    }
}

fn without_scheme(target: &str) -> &str {
    target.split("://").last().unwrap_or(target).trim_end_matches('/')
}

async fn bind(address: SocketAddr) -> Result<TcpListener> {
    // tokio sets SO_REUSEADDR, so the same port can be bound again immediately.
    TcpListener::bind(address).await.context(address)
}

async fn accept_loop(
    listener: TcpListener,
    address: SocketAddr,
    target: String,
    mut plan: watch::Receiver<Plan>,
    counters: Arc<Counters>,
) {
    let mut listener = Some(listener);
    let mut fillers = Vec::new();
    let mut connections = JoinSet::new();
    loop {
        let current = *plan.borrow_and_update();
        let gate = current.gate;
        let target = current.new_target.map_or_else(|| target.clone(), |new| new.to_string());
        if gate == Gate::Refuse {
            listener = None;
        } else if listener.is_none() {
            listener = bind(address).await.ok();
        }
        if let (Gate::Unreachable, Some(listener)) = (gate, &listener) {
            fillers = fill_backlog(listener, address).await;
        } else if !fillers.is_empty() {
            fillers.clear();
            if let Some(listener) = &listener {
                let _ = rustix::net::listen(listener, 1024);
            }
        }
        counters.ready.fetch_add(1, Ordering::SeqCst);

        loop {
            let accepts = matches!(gate, Gate::Open | Gate::Reset);
            tokio::select! {
                changed = plan.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    break;
                }
                Some(_ended) = connections.join_next() => {}
                Ok((client, _)) = accept(listener.as_ref()), if accepts => {
                    counters.accepted.fetch_add(1, Ordering::Relaxed);
                    let target = (address.ip(), target.clone());
                    connections.spawn(connection(client, current, target, plan.clone()));
                }
            }
        }
    }
}

async fn accept(
    listener: Option<&TcpListener>,
) -> std::io::Result<(TcpStream, std::net::SocketAddr)> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

/// Fills the queue of unaccepted connections: Linux then drops further SYN packets.
async fn fill_backlog(listener: &TcpListener, address: SocketAddr) -> Vec<TcpStream> {
    let _ = rustix::net::listen(listener, 0);
    let mut fillers = Vec::new();
    loop {
        let connect = TcpStream::connect(address);
        match tokio::time::timeout(Duration::from_millis(100), connect).await {
            Ok(Ok(stream)) if fillers.len() < 64 => fillers.push(stream),
            _ => return fillers,
        }
    }
}

// === impl Plan ===

impl Plan {
    const fn flow(&self, direction: Direction) -> Flow {
        match direction {
            Direction::ToNode => self.to_node,
            Direction::ToClient => self.to_client,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::WAIT_TIMEOUT;

    #[tokio::test]
    async fn a_reset_that_is_healed_at_once_still_ends_open_connections() -> Result {
        let node = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let proxy = FaultProxy::start(&node.local_addr()?.to_string()).await?;
        let mut client = TcpStream::connect(proxy.address()).await?;
        let _accepted = node.accept().await?;

        // On this single thread, both changes are made before the connection's task runs again.
        tokio::try_join!(biased; proxy.reset(), proxy.heal())?;

        let read = tokio::time::timeout(WAIT_TIMEOUT, client.read_u8()).await;
        let error = read.context("the connection is still open")?.err();
        assert_eq!(error.map(|error| error.kind()), Some(ErrorKind::ConnectionReset));
        Ok(())
    }
}
