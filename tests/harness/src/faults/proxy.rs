//! A proxy that disturbs the connections to one listener: it resets, half-closes, replays or holds them. It forwards
//! bytes without parsing them, so it works with every protocol. Packet-level faults belong to [`super::shaper`].

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy, copy_bidirectional},
    net::{TcpListener, TcpStream},
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};
use tokio_util::task::TaskTracker;

/// Maximum bytes buffered per connection for replay.
const STORED_MAX: usize = 256 * 1024;
const CHUNK_BYTES: usize = 16 * 1024;
/// After this pause the client is assumed to have sent a complete request and to wait for the response.
const REQUEST_END_PAUSE: Duration = Duration::from_millis(20);
/// How long responses to delayed requests are read and discarded.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for a late delivery, measured from the client's disconnection.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyFault {
    /// Resets each connection after this time.
    Reset(Duration),
    /// Closes the direction to the client after this time. What the client sends still arrives.
    HalfClose(Duration),
    /// After this time, replays everything the client sent over a new connection.
    Replay(Duration),
    /// After the first response, takes what the client sends, disconnects the client, and delivers it to the server
    /// after this time.
    Hold(Duration),
}

/// Requests that are delivered late, even if their proxy no longer exists.
#[derive(Debug, Clone, Default)]
pub struct LateDeliveries(TaskTracker);

impl LateDeliveries {
    /// Starts a delivery. It ends after [`DELIVERY_TIMEOUT`], since the receiver may be unreachable.
    fn deliver(&self, delivery: impl Future<Output = Result<()>> + Send + 'static) {
        self.0.spawn(timeout(DELIVERY_TIMEOUT, delivery));
    }

    /// Waits until all deliveries have ended.
    pub async fn wait_delivered(&self) {
        self.0.close();
        self.0.wait().await;
    }
}

/// A proxy in front of one listener. Dropping it ends its connections, but not the [`LateDeliveries`].
#[derive(Debug)]
pub struct Proxy {
    /// The listener that it forwards to.
    pub target: SocketAddr,
    pub address: SocketAddr,
    affected: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Listens on a free port of the address `on`.
    pub async fn open(
        on: IpAddr,
        target: SocketAddr,
        fault: ProxyFault,
        late_deliveries: &LateDeliveries,
    ) -> Result<Self> {
        let listener = TcpListener::bind((on, 0)).await.context("the proxy cannot listen")?;
        let address = listener.local_addr()?;
        let affected = Arc::<AtomicU64>::default();
        let forwarder =
            Forwarder { target, fault, affected: Arc::clone(&affected), late_deliveries: late_deliveries.clone() };
        Ok(Self { target, address, affected, task: tokio::spawn(accept(listener, forwarder)) })
    }

    /// How many connections were disturbed.
    pub fn affected(&self) -> u64 {
        self.affected.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, forwarder: Forwarder) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            // Errors are expected: connections break.
            Ok((client, _)) = listener.accept() => drop(connections.spawn(forwarder.clone().forward(client))),
            Some(_) = connections.join_next() => {}
            else => return,
        }
    }
}

#[derive(Debug, Clone)]
struct Forwarder {
    target: SocketAddr,
    fault: ProxyFault,
    affected: Arc<AtomicU64>,
    late_deliveries: LateDeliveries,
}

impl Forwarder {
    fn count(&self) {
        self.affected.fetch_add(1, Ordering::Relaxed);
    }

    async fn forward(self, client: TcpStream) -> Result<()> {
        client.set_nodelay(true)?;
        match self.fault {
            ProxyFault::Reset(after) => self.reset(client, after).await,
            ProxyFault::HalfClose(after) => self.half_close(client, after).await,
            ProxyFault::Replay(after) => self.replay(client, after).await,
            ProxyFault::Hold(time) => self.hold(client, time).await,
        }
    }

    async fn server(&self) -> Result<TcpStream> {
        let server = TcpStream::connect(self.target).await?;
        server.set_nodelay(true)?;
        Ok(server)
    }

    async fn reset(self, mut client: TcpStream, after: Duration) -> Result<()> {
        let mut server = self.server().await?;
        // The outer error is the timeout, the inner one a connection that closed first.
        if timeout(after, copy_bidirectional(&mut client, &mut server)).await.is_err() {
            self.count();
        }
        reset(client)?;
        reset(server)
    }

    async fn half_close(self, client: TcpStream, after: Duration) -> Result<()> {
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_server, mut to_server) = self.server().await?.into_split();
        let requests = async { anyhow::Ok(copy(&mut from_client, &mut to_server).await?) };
        let responses = async {
            if timeout(after, copy(&mut from_server, &mut to_client)).await.is_err() {
                self.count();
            }
            Ok(to_client.shutdown().await?)
        };
        let (requests, responses) = tokio::join!(requests, responses);
        requests.map(drop).and(responses)
    }

    async fn replay(self, client: TcpStream, after: Duration) -> Result<()> {
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_server, mut to_server) = self.server().await?.into_split();
        let mut stored = Vec::new();
        let mut fits = true;
        let requests = async {
            let mut chunk = vec![0; CHUNK_BYTES];
            loop {
                let length = from_client.read(&mut chunk).await?;
                if length == 0 {
                    return anyhow::Ok(to_server.shutdown().await?);
                }
                // Only a prefix without gaps makes sense to the server.
                fits &= stored.len() + length <= STORED_MAX;
                if fits {
                    stored.extend_from_slice(&chunk[..length]);
                }
                to_server.write_all(&chunk[..length]).await?;
            }
        };
        let both = async { tokio::join!(requests, copy(&mut from_server, &mut to_client)) };
        // A timeout and the end of the connection both lead to the replay.
        let _ = timeout(after, both).await;
        let again = self.clone();
        self.late_deliveries.deliver(async move { again.send(again.server().await?, &stored).await });
        Ok(())
    }

    async fn hold(self, mut client: TcpStream, time: Duration) -> Result<()> {
        let mut server = self.server().await?;
        self.pass_until_response(&mut client, &mut server).await?;
        let mut stored = Vec::new();
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut read_timeout = RESPONSE_TIMEOUT;
        while let Ok(Ok(length @ 1..)) = timeout(read_timeout, client.read(&mut chunk)).await {
            stored.extend_from_slice(&chunk[..length]);
            if stored.len() > STORED_MAX {
                break;
            }
            read_timeout = REQUEST_END_PAUSE;
        }
        reset(client)?;
        let later = self.clone();
        self.late_deliveries.deliver(async move {
            sleep(time).await;
            later.send(server, &stored).await
        });
        Ok(())
    }

    /// Forwards both directions until the server has sent something: a greeting that the client waits for, or the response to
    /// the first request.
    async fn pass_until_response(&self, client: &mut TcpStream, server: &mut TcpStream) -> Result<()> {
        let mut sent = vec![0; CHUNK_BYTES];
        let mut response = vec![0; CHUNK_BYTES];
        loop {
            tokio::select! {
                length = client.read(&mut sent) => match length? {
                    0 => bail!("the client closed the connection"),
                    length => server.write_all(&sent[..length]).await?,
                },
                length = server.read(&mut response) => match length? {
                    0 => bail!("the server closed the connection"),
                    length => return Ok(client.write_all(&response[..length]).await?),
                },
            }
        }
    }

    /// Delivers stored requests, and discards the responses.
    async fn send(&self, mut server: TcpStream, stored: &[u8]) -> Result<()> {
        if stored.is_empty() {
            return Ok(());
        }
        server.write_all(stored).await?;
        self.count();
        let _ = timeout(RESPONSE_TIMEOUT, tokio::io::copy(&mut server, &mut tokio::io::sink())).await;
        reset(server)
    }
}

/// Closes a connection with a TCP reset.
fn reset(stream: TcpStream) -> Result<()> {
    stream.set_zero_linger()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{net::Ipv4Addr, time::Duration};

    use anyhow::{Result, ensure};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpStream},
        sync::mpsc,
        time::Instant,
    };

    use super::{LateDeliveries, Proxy, ProxyFault};

    const SOON: Duration = Duration::from_millis(50);

    /// A proxy in front of an echo server. The receiver gets everything that came over a connection when that ends.
    async fn proxy_with(fault: ProxyFault) -> Result<(Proxy, mpsc::UnboundedReceiver<Vec<u8>>)> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let proxy =
            Proxy::open(Ipv4Addr::LOCALHOST.into(), listener.local_addr()?, fault, &LateDeliveries::default()).await?;
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let sender = sender.clone();
                tokio::spawn(async move {
                    let mut all = Vec::new();
                    let mut byte = [0];
                    while stream.read_exact(&mut byte).await.is_ok() {
                        all.push(byte[0]);
                        let _ = stream.write_all(&byte).await;
                    }
                    let _ = sender.send(all);
                });
            }
        });
        Ok((proxy, receiver))
    }

    #[tokio::test]
    async fn connections_are_reset_after_the_given_time() -> Result<()> {
        let (proxy, mut received) = proxy_with(ProxyFault::Reset(SOON)).await?;
        let began = Instant::now();
        let mut client = TcpStream::connect(proxy.address).await?;
        ensure!(client.read_to_end(&mut Vec::new()).await.is_err() && began.elapsed() >= SOON);
        ensure!(received.recv().await.is_some() && proxy.affected() == 1);
        Ok(())
    }

    #[tokio::test]
    async fn after_a_half_close_requests_arrive_and_responses_do_not() -> Result<()> {
        let (proxy, mut received) = proxy_with(ProxyFault::HalfClose(SOON)).await?;
        let mut client = TcpStream::connect(proxy.address).await?;
        client.write_all(b"a").await?;
        client.read_to_end(&mut Vec::new()).await?;
        client.write_all(b"b").await?;
        client.shutdown().await?;
        ensure!(received.recv().await.as_deref() == Some(&b"ab"[..]) && proxy.affected() == 1);
        Ok(())
    }

    #[tokio::test]
    async fn replayed_requests_arrive_twice() -> Result<()> {
        let (proxy, mut received) = proxy_with(ProxyFault::Replay(crate::wait::WAIT_MAX)).await?;
        let mut client = TcpStream::connect(proxy.address).await?;
        client.write_all(b"abc").await?;
        // The end of the connection starts the replay too.
        client.shutdown().await?;
        for _ in 0..2 {
            ensure!(received.recv().await.as_deref() == Some(&b"abc"[..]));
        }
        ensure!(proxy.affected() == 1);
        Ok(())
    }

    #[tokio::test]
    async fn held_requests_arrive_after_client_and_proxy_are_gone() -> Result<()> {
        let (proxy, mut received) = proxy_with(ProxyFault::Hold(SOON)).await?;
        let mut client = TcpStream::connect(proxy.address).await?;
        client.write_all(b"a").await?;
        ensure!(client.read_u8().await? == b'a', "the first response is forwarded");
        client.write_all(b"bc").await?;
        ensure!(client.read_u8().await.is_err() && received.try_recv().is_err());
        drop(proxy);
        ensure!(received.recv().await.as_deref() == Some(&b"abc"[..]));
        Ok(())
    }
}
