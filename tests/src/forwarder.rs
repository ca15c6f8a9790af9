//! A TCP proxy between a node and its Redis. It can switch to another server, and add latency.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    task::JoinHandle,
    time::{self, Instant},
};

/// The maximum number of chunks buffered per direction before the proxy stops reading.
const MAX_CHUNKS: usize = 4_096;

/// A running proxy. It stops when this is dropped.
#[derive(Debug)]
pub struct Forwarder {
    address: SocketAddr,
    /// The server port.
    to: watch::Sender<u16>,
    delay_ms: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Forwarder {
    /// Starts a proxy to this loopback port.
    pub async fn start(port: u16) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let (to, target) = watch::channel(port);
        let delay_ms = Arc::new(AtomicU64::new(0));
        let delay = Arc::clone(&delay_ms);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, target.clone(), Arc::clone(&delay)));
            }
        });
        Ok(Self { address, to, delay_ms, task })
    }

    /// Returns the URL to use in a node's store settings.
    pub fn url(&self) -> String {
        format!("redis://{}/0", self.address)
    }

    /// Returns the listening port.
    pub const fn port(&self) -> u16 {
        self.address.port()
    }

    /// Forwards new connections to another port, and closes the open ones.
    pub fn forward_to(&self, port: u16) {
        self.to.send_replace(port);
    }

    /// Sets the delay applied to subsequent responses.
    pub fn delay(&self, by: Duration) {
        let ms = u64::try_from(by.as_millis()).expect("a short time");
        self.delay_ms.store(ms, Ordering::Relaxed);
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward(client: TcpStream, mut target: watch::Receiver<u16>, delay_ms: Arc<AtomicU64>) {
    let port = *target.borrow_and_update();
    let Ok(server) = TcpStream::connect(("127.0.0.1", port)).await else { return };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let at_once = AtomicU64::new(0);
    tokio::select! {
        () = copy(from_client, to_server, &at_once) => {}
        () = copy(from_server, to_client, &delay_ms) => {}
        _ = target.changed() => {}
    }
}

/// Copies chunks in order, delaying each by the delay in effect when it arrived.
async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay_ms: &AtomicU64) {
    let (sender, mut chunks) = tokio::sync::mpsc::channel::<(Instant, Vec<u8>)>(MAX_CHUNKS);
    let read = async move {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let delay = Duration::from_millis(delay_ms.load(Ordering::Relaxed));
            let chunk = (Instant::now() + delay, buffer[..length].to_vec());
            if sender.send(chunk).await.is_err() {
                break;
            }
        }
    };
    let write = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            time::sleep_until(due).await;
            if to.write_all(&chunk).await.is_err() {
                break;
            }
        }
    };
    tokio::join!(read, write);
}
