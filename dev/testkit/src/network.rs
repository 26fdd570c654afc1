//! TCP proxies that inject partitions and latency. Each node's advertised address is a proxy.
//!
//! A proxy identifies the source node of a connection by matching the kernel's TCP table against
//! the open file descriptors of the node processes. Each pair of nodes thus has a separate link in
//! each direction. A cut link stalls data and delivers it when the link heals, as TCP does during a
//! short partition. New connections also stall.
//!
//! Identifying a source is slow on a busy machine, so it happens in the background. Data waits for
//! the result only while one of the target node's links is impaired.
//!
//! Data within a connection is never lost, modified or reordered.

use std::{
    collections::BTreeMap,
    fs::DirEntry,
    net::SocketAddr,
    sync::{Arc, mpsc},
    time::Duration,
};

use anyhow::Context;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    task::JoinSet,
};
use types::sync::Mutex;

use crate::cluster::{Cluster, NodeId};

/// The state of a link in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Flow {
    /// Forwards data immediately.
    #[default]
    Open,
    /// Stalls data until the link heals.
    Cut,
    /// Delays each forwarded chunk of data by this duration.
    Slow(Duration),
}

type Links = BTreeMap<(NodeId, NodeId), Flow>;

/// The proxies of a cluster. Dropping this value stops them.
#[derive(Debug)]
pub struct Network {
    links: watch::Sender<Links>,
    sources: Arc<Sources>,
    _listeners: JoinSet<()>,
}

/// The size of a proxy's read buffer in bytes.
const BUFFER_BYTES: usize = 64 << 10;

impl Network {
    /// Starts a proxy on the advertised address of every node in `cluster`, which must use
    /// [`crate::cluster::Addresses::Proxied`].
    ///
    /// # Errors
    /// Returns an error if an address cannot be bound.
    pub async fn start(cluster: &Cluster) -> anyhow::Result<Network> {
        let (links, link_states) = watch::channel(Links::new());
        let sources = Arc::new(Sources::start());
        let mut listeners = JoinSet::new();
        // A single process has no links to cut.
        for node in cluster.nodes().iter().filter(|_| !cluster.is_one_store()) {
            let listener = TcpListener::bind(&node.advertised)
                .await
                .with_context(|| format!("cannot listen on {}", node.advertised))?;
            let proxy = Proxy {
                to: node.node_id,
                addr: node.addr.clone(),
                links: link_states.clone(),
                sources: Arc::clone(&sources),
            };
            listeners.spawn(proxy.serve(listener));
        }
        Ok(Network { links, sources, _listeners: listeners })
    }

    /// Updates the process IDs used to identify the source of a connection. Must be called after
    /// starting a node.
    pub fn update_pids(&self, cluster: &Cluster) {
        *self.sources.processes.lock() = cluster.pids();
    }

    /// Sets the state of the link from `from` to `to`.
    pub fn set(&self, from: NodeId, to: NodeId, flow: Flow) {
        self.links.send_modify(|links| {
            links.insert((from, to), flow);
        });
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.links.send_modify(Links::clear);
    }
}

/// The proxy in front of one node.
#[derive(Clone)]
struct Proxy {
    to: NodeId,
    addr: String,
    links: watch::Receiver<Links>,
    sources: Arc<Sources>,
}

impl Proxy {
    async fn serve(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    if let Ok((stream, peer)) = accepted {
                        connections.spawn(self.clone().connect(stream, peer));
                    }
                }
                // Reap finished connection tasks.
                Some(_) = connections.join_next() => {}
            }
        }
    }

    async fn connect(self, inbound: TcpStream, peer: SocketAddr) {
        let Ok(local) = inbound.local_addr() else { return };
        let source = self.sources.identify((peer.port(), local.port()));
        let mut request_link =
            Link { links: self.links, source, target: self.to, is_reverse: false };
        let response_link = Link { is_reverse: true, ..request_link.clone() };
        request_link.wait().await;

        // If the node refuses the connection, close the incoming connection too.
        let Ok(outbound) = TcpStream::connect(&self.addr).await else { return };
        let _ = (inbound.set_nodelay(true), outbound.set_nodelay(true));
        let (inbound_read, inbound_write) = inbound.into_split();
        let (outbound_read, outbound_write) = outbound.into_split();
        let mut halves = JoinSet::new();
        halves.spawn(pump(inbound_read, outbound_write, request_link));
        halves.spawn(pump(outbound_read, inbound_write, response_link));
        // A clean EOF closes only one direction. An error closes both directions.
        while let Some(Ok(Ok(()))) = halves.join_next().await {}
    }
}

async fn pump(
    mut read: OwnedReadHalf,
    mut write: OwnedWriteHalf,
    mut link: Link,
) -> std::io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = read.read(&mut buffer).await;
        link.wait().await;
        match count? {
            0 => return write.shutdown().await,
            count => write.write_all(&buffer[..count]).await?,
        }
    }
}

/// The link that one direction of a connection uses.
#[derive(Clone)]
struct Link {
    links: watch::Receiver<Links>,
    /// The node that opened the connection, once it is identified.
    source: watch::Receiver<Option<NodeId>>,
    target: NodeId,
    /// Whether data flows from the target to the source.
    is_reverse: bool,
}

impl Link {
    /// Waits until the link lets data through.
    async fn wait(&mut self) {
        let target = self.target;
        if !self.links.borrow().keys().any(|(from, to)| *from == target || *to == target) {
            return;
        }

        let source = self.source.wait_for(Option::is_some).await.ok().and_then(|source| *source);
        let source = source.unwrap_or(NodeId::Client);
        let ends = if self.is_reverse { (target, source) } else { (source, target) };
        let flow = |links: &Links| links.get(&ends).copied().unwrap_or_default();
        let now = flow(&self.links.borrow());
        if let Flow::Slow(delay) = now {
            tokio::time::sleep(delay).await;
        }
        // `wait_for` only fails if the `Network` was dropped, and then this task is aborted anyway.
        let _ = self.links.wait_for(|links| flow(links) != Flow::Cut).await;
    }
}

/// A connection's source and target port. Connections to different targets can share a source port.
type Ports = (u16, u16);

/// A connection to identify, and the channel for the result.
type Query = (Ports, watch::Sender<Option<NodeId>>);

/// Identifies the nodes that open connections.
#[derive(Debug)]
struct Sources {
    processes: Arc<Mutex<Vec<(NodeId, u32)>>>,
    queries: mpsc::Sender<Query>,
}

impl Sources {
    /// Starts a thread that serves the queries until the value is dropped.
    fn start() -> Sources {
        let processes = Arc::new(Mutex::new(Vec::new()));
        let (queries, queued) = mpsc::channel();

        let known = Arc::clone(&processes);
        let thread = std::thread::Builder::new().name("proxy-sources".to_owned());
        thread.spawn(move || serve_queries(&queued, &known)).expect("a thread should start");
        Sources { processes, queries }
    }

    /// Starts to identify the source of a connection that was just accepted.
    fn identify(&self, ports: Ports) -> watch::Receiver<Option<NodeId>> {
        let (sender, receiver) = watch::channel(None);
        self.queries.send((ports, sender)).expect("the thread should outlive its queue");
        receiver
    }
}

/// Identifies the source of each queued connection.
///
/// Reading `/proc` can take 100 ms on a busy machine, and nodes open dozens of connections per
/// second during a fault. One read therefore serves all waiting queries. A backlog would stall the
/// open links too, and nodes would then time out and reconnect, which prolongs the backlog.
fn serve_queries(queued: &mpsc::Receiver<Query>, processes: &Mutex<Vec<(NodeId, u32)>>) {
    while let Ok(first) = queued.recv() {
        let batch = Vec::from_iter([first].into_iter().chain(queued.try_iter()));
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap_or_else(|error| {
            eprintln!("cannot read /proc/net/tcp, so link faults miss these connections: {error}");
            String::new()
        });
        let inodes = socket_inodes(&table);
        let processes = processes.lock().clone();
        let owners = socket_owners(&processes);

        for (ports, result) in batch {
            let owner = inodes.get(&ports).and_then(|inode| owners.get(inode));
            result.send_replace(Some(owner.copied().unwrap_or(NodeId::Client)));
        }
    }
}

/// Returns the node that owns each open socket of `processes`, by inode.
fn socket_owners(processes: &[(NodeId, u32)]) -> BTreeMap<u64, NodeId> {
    let inode_of = |file: DirEntry| {
        let link = std::fs::read_link(file.path()).ok()?;
        link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u64>().ok()
    };

    let mut owners = BTreeMap::new();
    for &(node_id, pid) in processes {
        // The process may have been killed.
        let Ok(files) = std::fs::read_dir(format!("/proc/{pid}/fd")) else { continue };
        owners.extend(files.flatten().filter_map(inode_of).map(|inode| (inode, node_id)));
    }
    owners
}

/// Returns the inode of each open loopback socket in `table`, the contents of `/proc/net/tcp`.
fn socket_inodes(table: &str) -> BTreeMap<Ports, u64> {
    let port = |digits| u16::from_str_radix(digits, 16).ok();
    let sockets = table.lines().skip(1).filter_map(|line| {
        let mut columns = line.split_ascii_whitespace();
        // The columns are: slot, local address, remote address, state, queues, timer, retransmits,
        // uid, timeout, inode.
        let source = port(columns.nth(1)?.strip_prefix("0100007F:")?)?;
        let target = port(columns.next()?.split_once(':')?.1)?;
        let inode = columns.nth(6)?.parse().ok()?;
        (inode != 0).then_some(((source, target), inode))
    });
    sockets.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts an echo server behind a proxy. Returns the proxy's address, its link states and its
    /// tasks.
    async fn echo() -> (SocketAddr, watch::Sender<Links>, JoinSet<()>) {
        let mut tasks = JoinSet::new();
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = server.local_addr().unwrap().to_string();
        tasks.spawn(async move {
            loop {
                let (mut stream, _) = server.accept().await.unwrap();
                let (mut read, mut write) = stream.split();
                let _ = tokio::io::copy(&mut read, &mut write).await;
            }
        });

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = listener.local_addr().unwrap();
        let (links, link_states) = watch::channel(Links::new());
        // Register the test process as store 2, so that its connections use that store's links.
        let sources = Arc::new(Sources::start());
        *sources.processes.lock() = vec![(NodeId::Store(2), std::process::id())];
        let proxy = Proxy { to: NodeId::Store(1), addr, links: link_states, sources };
        tasks.spawn(proxy.serve(listener));
        (dialled, links, tasks)
    }

    async fn round_trip(stream: &mut TcpStream, word: [u8; 4]) {
        stream.write_all(&word).await.unwrap();
        expect_echo(stream, word).await;
    }

    async fn expect_echo(stream: &mut TcpStream, word: [u8; 4]) {
        let mut response = [0; 4];
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(response, word);
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    async fn cut_link_stalls_data_until_healed() {
        let (addr, links, _tasks) = echo().await;
        let mut stream = TcpStream::connect(addr).await.unwrap();
        round_trip(&mut stream, *b"ping").await;
        let (other, _open, _others) = echo().await;
        let mut other = TcpStream::connect(other).await.unwrap();

        for (from, to) in [(2, 1), (1, 2)] {
            links.send_modify(|links| {
                links.insert((NodeId::Store(from), NodeId::Store(to)), Flow::Cut);
            });
            stream.write_all(b"late").await.unwrap();
            // Do some round trips through another proxy. This takes long enough that data would
            // have crossed the link if the cut did not work.
            for _ in 0..50 {
                round_trip(&mut other, *b"tick").await;
            }
            let early = stream.try_read(&mut [0; 4]).map_err(|error| error.kind());
            assert_eq!(
                early,
                Err(std::io::ErrorKind::WouldBlock),
                "data crossed the cut link from {from} to {to}"
            );
            links.send_modify(Links::clear);
            expect_echo(&mut stream, *b"late").await;
        }
        links.send_modify(|links| {
            links.insert((NodeId::Store(3), NodeId::Store(1)), Flow::Cut);
        });
        round_trip(&mut stream, *b"pong").await;
    }

    #[test]
    fn parses_proc_net_tcp() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  \
             timeout inode\n\
             \x20  0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     \
             0        0 4711 1 0 100 0 0 10 0\n\
             \x20  1: 0100007F:9C40 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     \
             0        0 4712 1 0 20 4 30 10 -1\n";
        assert_eq!(socket_inodes(table), [((8080, 0), 4711), ((40_000, 8080), 4712)].into());
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    async fn identifies_each_connection_of_a_burst() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let sources = Sources::start();
        *sources.processes.lock() = vec![(NodeId::Store(2), std::process::id())];

        let mut connections = Vec::new();
        for _ in 0..50 {
            let stream = TcpStream::connect(addr).await.unwrap();
            let port = stream.local_addr().unwrap().port();
            connections.push((stream, sources.identify((port, addr.port()))));
        }
        let mut unknown = sources.identify((1, addr.port()));

        for (_stream, source) in &mut connections {
            assert_eq!(*source.wait_for(Option::is_some).await.unwrap(), Some(NodeId::Store(2)));
        }
        assert_eq!(*unknown.wait_for(Option::is_some).await.unwrap(), Some(NodeId::Client));
    }
}
