//! A proxied connection. Each direction has its own fault.

use std::io;
use std::net::IpAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Flow, Gate, Plan};

const CHUNK: usize = 16 * 1024;

#[derive(Debug, Clone, Copy)]
pub(super) enum Direction {
    ToNode,
    ToClient,
}

/// How one direction of a connection has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Closed,
    Cut,
}

/// Forwards a connection to the node until one side or the plan ends it.
pub(super) async fn connection(
    client: TcpStream,
    plan_at_accept: Plan,
    (from, target): (IpAddr, String),
    mut plan: watch::Receiver<Plan>,
) {
    if plan_at_accept.gate == Gate::Reset {
        let _ = client.set_zero_linger();
        return;
    }
    let earlier_silences = plan.borrow().silences;
    if !plan_at_accept.connection_delay.is_zero() {
        sleep(plan_at_accept.connection_delay).await;
    }
    let Ok(node) = connect(from, &target).await else {
        let _ = client.set_zero_linger();
        return;
    };
    let _ = (client.set_nodelay(true), node.set_nodelay(true));
    let (client_read, client_write) = client.into_split();
    let (node_read, node_write) = node.into_split();

    let up = pump(client_read, Writer(Some(node_write)), plan.clone(), Direction::ToNode);
    let down = pump(node_read, Writer(Some(client_write)), plan.clone(), Direction::ToClient);
    tokio::pin!(up, down);
    // Leaving the loop early drops the pumps, which resets both connections.
    let mut up_done = None;
    let mut down_done = None;
    while up_done.is_none() || down_done.is_none() {
        let (end, _) = tokio::select! {
            done = &mut up, if up_done.is_none() => up_done.insert(done),
            done = &mut down, if down_done.is_none() => down_done.insert(done),
            changed = plan.changed() => {
                let now = *plan.borrow_and_update();
                if now.silences > earlier_silences {
                    // The pumps are no longer polled, but keep their sockets open.
                    return std::future::pending().await;
                }
                if changed.is_err() || now.resets > plan_at_accept.resets {
                    break;
                }
                continue;
            }
        };
        if *end == End::Cut {
            break;
        }
    }
}

/// The write half of a connection. Dropping it resets the connection, unless `close` was called.
/// Dropping tokio's `OwnedWriteHalf` would close the connection gracefully.
struct Writer(Option<OwnedWriteHalf>);

impl Writer {
    async fn close(mut self) {
        if let Some(mut half) = self.0.take() {
            let _ = half.shutdown().await;
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(half) = self.0.take() {
            let _ = half.as_ref().set_zero_linger();
            half.forget();
        }
    }
}

async fn connect(from: IpAddr, target: &str) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    if from.is_ipv4() {
        socket.bind((from, 0).into())?;
    }
    socket.connect(target.parse().map_err(io::Error::other)?).await
}

/// Forwards data in one direction. Reading and writing are separate, so that a delay adds latency
/// without limiting throughput. Returns the read half, so that the socket stays open until both
/// directions have ended.
async fn pump(
    mut read: OwnedReadHalf,
    mut writer: Writer,
    plan: watch::Receiver<Plan>,
    direction: Direction,
) -> (End, OwnedReadHalf) {
    let (queue, mut due) = mpsc::channel::<(Instant, Vec<u8>)>(64);
    let write_all = async {
        while let (Some((at, bytes)), Some(half)) = (due.recv().await, writer.0.as_mut()) {
            sleep_until(at).await;
            if half.write_all(&bytes).await.is_err() {
                return End::Cut;
            }
        }
        End::Closed
    };
    let ends = tokio::join!(read_all(&mut read, plan, direction, queue), write_all);
    if ends != (End::Closed, End::Closed) {
        return (End::Cut, read);
    }
    writer.close().await;
    (End::Closed, read)
}

async fn read_all(
    read: &mut OwnedReadHalf,
    mut plan: watch::Receiver<Plan>,
    direction: Direction,
    queue: mpsc::Sender<(Instant, Vec<u8>)>,
) -> End {
    let mut buffer = vec![0; CHUNK];
    let mut last_change = u64::MAX;
    let mut left = 0;
    let mut lost = false;
    let mut is_first = true;
    loop {
        let Ok(count) = read.read(&mut buffer).await else { return End::Cut };
        // Apply the plan that is in effect when the data arrives.
        let now = *plan.borrow();
        let flow = now.flow(direction);
        if count == 0 {
            if flow == Flow::Blackhole {
                // A blackhole does not forward the end of the connection either.
                let healed = plan.wait_for(|plan| plan.flow(direction) != Flow::Blackhole).await;
                drop(healed);
                return End::Cut;
            }
            return End::Closed;
        }
        if now.change != last_change {
            last_change = now.change;
            if let Flow::CutAfter(bytes) = flow {
                left = bytes;
            }
        }
        let mut bytes = buffer[..count].to_vec();
        let mut at = Instant::now();
        let mut last = false;
        match flow {
            Flow::Pass => {}
            Flow::DelayAfterHandshake(_) if is_first => {}
            Flow::Delay(delay) | Flow::DelayAfterHandshake(delay) => at += delay,
            Flow::Blackhole => {
                lost = true;
                continue;
            }
            Flow::CutAfter(_) => {
                last = count >= left;
                bytes.truncate(left);
                left -= bytes.len();
            }
        }
        is_first = false;
        // After discarded data, the stream is unusable.
        if lost || queue.send((at, bytes)).await.is_err() || last {
            return End::Cut;
        }
    }
}
