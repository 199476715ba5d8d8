//! The generator's view of the crowd: its links to the hosts, and their ledgers.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use parking_lot::Mutex;
use posthorn_chaos::cluster::Cluster;
use tokio::sync::watch;

use super::crowd::ledger::{Fault, RemoteLedger};
use super::dialer::Dialer;
use super::link::{self, Event, Order};
use super::observer::Longest;
use super::options::LargeNode;
use super::{NODES, host};
use crate::client::edge;
use crate::usage::process;

pub struct Hosts {
    /// One for each node, and then the one with sockets. None after a node's end.
    hosts: Vec<Option<Host>>,
    clients: u32,
    pub dialer: Arc<Mutex<Dialer>>,
}

/// Sums over the clients that have a stream.
#[derive(Default)]
pub struct Census {
    pub messages: u64,
    /// Clients that lack the last accepted message of a publisher.
    pub behind: u64,
    /// Clients for each of [`Fault::ALL`].
    pub faults: [u64; 3],
}

struct Host {
    orders: Sender<Order>,
    reported: watch::Receiver<Reported>,
    ledger: RemoteLedger,
}

#[derive(Clone, Default)]
struct Reported {
    ledger_address: u64,
    longest: Arc<Longest>,
    /// Answers to [`Order::TakeLongest`].
    answers: u64,
    is_drained: bool,
}

impl Hosts {
    pub async fn connect(cluster: &Cluster, options: LargeNode) -> io::Result<Hosts> {
        let mut links = Vec::new();
        for node in NODES {
            let path = host::link_path(&cluster.config_path(node));
            links.push((process(cluster, node), UnixStream::connect(path)?));
        }
        if options.sockets {
            let edges = NODES.map(|node| edge(cluster, node));
            links.push((std::process::id(), host::with_sockets(options.shape(), edges)?));
        }
        let senders = links.iter().map(|(_, stream)| link::sender(stream));
        let senders = senders.collect::<io::Result<Vec<_>>>()?;
        let dialer = Arc::new(Mutex::new(Dialer::new(options, senders.clone())));
        let mut hosts = Vec::new();
        for ((process, stream), orders) in links.into_iter().zip(senders) {
            let mut reported = listen(hosts.len(), stream, dialer.clone())?;
            reported.changed().await.map_err(|_| exited(hosts.len()))?;
            let ledger =
                RemoteLedger::open(process, reported.borrow().ledger_address, options.shape())?;
            hosts.push(Some(Host { orders, reported, ledger }));
        }
        Ok(Hosts { hosts, clients: options.clients, dialer })
    }

    pub fn check_running(&self) -> io::Result<()> {
        let gone = self.running().find(|(_, host)| host.reported.has_changed().is_err());
        gone.map_or(Ok(()), |(node, _)| Err(exited(node)))
    }

    pub fn is_drained(&self, node: usize) -> bool {
        self.hosts[node].as_ref().is_some_and(|host| host.reported.borrow().is_drained)
    }

    /// The times since the last call.
    pub async fn take_longest(&self, node: usize) -> io::Result<Arc<Longest>> {
        let host = self.hosts[node].as_ref().ok_or_else(|| exited(node))?;
        let (mut reported, before) = (host.reported.clone(), host.reported.borrow().answers);
        host.orders.send(Order::TakeLongest).map_err(|_| exited(node))?;
        let answer = reported.wait_for(|reported| reported.answers > before).await;
        Ok(answer.map_err(|_| exited(node))?.longest.clone())
    }

    pub fn census(&self, accepted: &[u32]) -> io::Result<Census> {
        let dialer = self.dialer.lock();
        let place = |client| dialer.host_of(client).map(|host| host as u8);
        let places: Vec<_> = (0..self.clients).map(place).collect();
        drop(dialer);
        let mut census = Census::default();
        for (index, host) in
            self.running().filter(|(index, _)| places.contains(&Some(*index as u8)))
        {
            host.ledger.read(|client, row| {
                if places[client as usize] != Some(index as u8) {
                    return;
                }
                census.messages += u64::from(row.messages());
                census.behind += u64::from(!row.has_reached(accepted));
                for (clients, fault) in census.faults.iter_mut().zip(Fault::ALL) {
                    *clients += u64::from(row.has_fault(fault));
                }
            })?;
        }
        Ok(census)
    }

    /// Takes the clients out of a process that SIGSTOP has stopped. They have lost their streams.
    pub fn evacuate(&mut self, node: usize) -> io::Result<()> {
        let host = self.hosts[node].take().ok_or_else(|| exited(node))?;
        let mut dialer = self.dialer.lock();
        host.ledger.read(|client, row| dialer.on_ended(node, client, None, row.0.into()))
    }

    fn running(&self) -> impl Iterator<Item = (usize, &Host)> {
        self.hosts.iter().enumerate().filter_map(|(index, host)| Some((index, host.as_ref()?)))
    }
}

fn listen(
    host: usize,
    stream: UnixStream,
    dialer: Arc<Mutex<Dialer>>,
) -> io::Result<watch::Receiver<Reported>> {
    let (reported, receiver) = watch::channel(Reported::default());
    link::receive(stream, move |event| match event {
        Event::Opened { client, return_path } => dialer.lock().on_opened(host, client, return_path),
        Event::Ended { client, close_code, row } => {
            dialer.lock().on_ended(host, client, close_code, row);
        }
        Event::Started { ledger_address } => {
            reported.send_modify(|own| own.ledger_address = ledger_address);
        }
        Event::Longest(longest) => reported.send_modify(|own| {
            own.longest = Arc::new(longest);
            own.answers += 1;
        }),
        Event::Drained => reported.send_modify(|own| own.is_drained = true),
    })?;
    Ok(receiver)
}

fn exited(node: usize) -> io::Error {
    io::Error::other(format!("node {node} has exited"))
}
