//! A TCP link between a client and a node, in one of the states that the `outages` cases name.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    select,
    sync::oneshot,
    task::{JoinHandle, JoinSet},
};

pub(super) struct Link {
    /// Keeps the port while nothing listens on it.
    port: TcpSocket,
    node: String,
    loses: Arc<AtomicBool>,
    /// The task ends when the sender is dropped.
    listening: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Link {
    pub(super) async fn to(node: &str) -> Self {
        let port = bind(([127, 0, 0, 1], 0).into());
        let mut link = Self { port, node: node.into(), loses: Arc::default(), listening: None };
        link.set("up").await;
        link
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.port.local_addr().expect("it is bound")
    }

    pub(super) async fn set(&mut self, state: &str) {
        self.loses.store(state == "loses", Ordering::SeqCst);
        if state == "down" {
            if let Some((stop, task)) = self.listening.take() {
                drop(stop);
                task.await.expect("the link ends");
            }
        } else if self.listening.is_none() {
            let listener = bind(self.address()).listen(64).expect("a listener");
            let (stop, stopped) = oneshot::channel();
            let task = serve(listener, self.node.clone(), Arc::clone(&self.loses), stopped);
            self.listening = Some((stop, tokio::spawn(task)));
        }
    }
}

fn bind(address: SocketAddr) -> TcpSocket {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("a socket option");
    socket.bind(address).expect("a port");
    socket
}

async fn serve(
    listener: TcpListener,
    node: String,
    loses: Arc<AtomicBool>,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut connections = JoinSet::new();
    loop {
        select! {
            Ok((client, _)) = listener.accept() => {
                connections.spawn(relay(client, node.clone(), Arc::clone(&loses)));
            }
            _ = &mut stopped => break,
        }
    }
    drop(listener);
    connections.shutdown().await;
}

async fn relay(mut client: TcpStream, node: String, loses: Arc<AtomicBool>) -> io::Result<()> {
    let mut node = TcpStream::connect(node).await?;
    let (mut request, mut response) = (Vec::new(), Vec::new());
    loop {
        select! {
            read = client.read_buf(&mut request) => {
                if read? == 0 {
                    return Ok(());
                }
                node.write_all(&request).await?;
                request.clear();
            }
            read = node.read_buf(&mut response) => {
                if read? == 0 || loses.load(Ordering::SeqCst) {
                    return Ok(());
                }
                client.write_all(&response).await?;
                response.clear();
            }
        }
    }
}
